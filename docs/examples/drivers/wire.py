#!/usr/bin/env python3
"""A complete network driver for Weft. It uses only Python's standard library.

    wire.py SOCKET [STATE]

It serves SOCKET: name it DIR/wire.sock and start the daemon with `weft up --plugin-dir DIR`. It forwards no packets. It shows how a
driver publishes its endpoints to other nodes and receives theirs. Each endpoint that joins gets one entry in the table
`wire_ports`. The key is the endpoint's id, the value is the address of this plugin for it.

With the file STATE it keeps the received entries over a restart and continues from that position.

The state can be read with `curl --unix-socket SOCKET http://wire/state`.
"""

import base64
import json
import os
import socketserver
import sys
import threading
from http.server import BaseHTTPRequestHandler

TABLE = "wire_ports"
CREATED, UPDATED, DELETED = 1, 2, 3


class Refused(Exception):
    """The reason why a call failed; the user sees this text."""


class NotImplementedHere(Exception):
    """This driver does not implement the call: the response is 404."""


class Network:
    """A network: the endpoints of this node, and the entries of other nodes."""

    def __init__(self):
        self.endpoints = {}
        self.stream = None
        self.revision = 0
        self.heard = {}
        self.batches = 0


class Driver:
    """The implementation of the calls. Calls may be concurrent, so each one holds the lock."""

    def __init__(self, state_path=None):
        self.lock = threading.Lock()
        self.networks = {}
        self.state_path = state_path
        self.remembered = self.load()

    # Networks

    def create_network(self, request):
        name = request["NetworkID"]
        if name not in self.networks:
            network = self.networks[name] = Network()
            kept = self.remembered.get(name)
            if kept:
                network.stream, network.revision = kept["stream"], kept["revision"]
                network.heard = kept["heard"]
        network = self.networks[name]
        answer = {"Tables": [{"Name": TABLE, "ObjectType": 1}]}
        if network.stream:
            answer["Position"] = {"Stream": network.stream, "Revision": network.revision}
        return answer

    def delete_network(self, request):
        self.networks.pop(request["NetworkID"], None)
        self.save()
        return {}

    # Endpoints. Calls may be repeated, also for endpoints that were removed or never existed.

    def create_endpoint(self, request):
        network = self.network(request)
        network.endpoints.setdefault(request["EndpointID"], {"joined": False})
        return {}

    def delete_endpoint(self, request):
        self.network(request).endpoints.pop(request["EndpointID"], None)
        return {}

    def join(self, request):
        network, endpoint = self.network(request), request["EndpointID"]
        if endpoint not in network.endpoints:
            raise Refused(f"endpoint {endpoint} does not exist")
        network.endpoints[endpoint]["joined"] = True
        where = f"{os.uname().nodename}/{os.getpid()}"
        return {"TableEntries": [{"TableName": TABLE, "Key": encoded(endpoint), "Value": encoded(where)}]}

    def leave(self, request):
        endpoint = self.network(request).endpoints.get(request["EndpointID"])
        if endpoint:
            endpoint["joined"] = False
        return {}

    # Tables

    def event_notify(self, request):
        network = self.network(request)
        if request["After"] == 0 and request["Stream"] != network.stream:
            # A new stream starts: discard all entries of the previous one.
            network.stream, network.revision, network.heard = request["Stream"], 0, {}
        if request["Stream"] != network.stream or request["After"] > network.revision:
            # Some events are missing. This response requests them, or a new stream.
            return {"Revision": network.revision}
        network.batches += 1
        for event in request["Events"]:
            if event["Revision"] <= network.revision:
                continue  # A repeated event, because our response was lost.
            key = event["Key"]
            if event["Type"] == DELETED:
                network.heard.pop(key, None)
            else:
                network.heard[key] = {"value": event["Value"], "owner": event["Owner"]}
            network.revision = event["Revision"]
        self.save()
        return {"Revision": network.revision}

    def decode_table_entry(self, request):
        if request["TableName"] != TABLE:
            return {}
        return {"EndpointID": decoded(request["Key"]), "Info": {"port": decoded(request["Value"])}}

    # State for users and tests

    def show(self):
        networks = {}
        for name, network in self.networks.items():
            heard = {decoded(key): decoded(entry["value"]) for key, entry in network.heard.items()}
            networks[name] = {
                "endpoints": network.endpoints,
                "heard": heard,
                "stream": network.stream,
                "revision": network.revision,
                "batches": network.batches,
            }
        return {"pid": os.getpid(), "networks": networks}

    # Persistent state

    def load(self):
        if self.state_path and os.path.exists(self.state_path):
            with open(self.state_path, encoding="utf-8") as file:
                return json.load(file)
        return {}

    def save(self):
        """Stores the received entries atomically, before the events are acknowledged."""
        if not self.state_path:
            return
        kept = {
            name: {"stream": network.stream, "revision": network.revision, "heard": network.heard}
            for name, network in self.networks.items()
        }
        with open(self.state_path + ".new", "w", encoding="utf-8") as file:
            json.dump(kept, file)
            file.flush()
            os.fsync(file.fileno())
        os.replace(self.state_path + ".new", self.state_path)

    def network(self, request):
        network = self.networks.get(request["NetworkID"])
        if network is None:
            raise Refused(f"network {request['NetworkID']} does not exist")
        return network

    def call(self, path, request):
        with self.lock:
            calls = {
                "/Plugin.Activate": lambda _: {"Implements": ["NetworkDriver", "weft.TableDriver/1.0"]},
                "/NetworkDriver.GetCapabilities": lambda _: {"Scope": "global"},
                "/NetworkDriver.CreateNetwork": self.create_network,
                "/NetworkDriver.DeleteNetwork": self.delete_network,
                "/NetworkDriver.CreateEndpoint": self.create_endpoint,
                "/NetworkDriver.DeleteEndpoint": self.delete_endpoint,
                "/NetworkDriver.Join": self.join,
                "/NetworkDriver.Leave": self.leave,
                "/NetworkDriver.EventNotify": self.event_notify,
                "/NetworkDriver.DecodeTableEntry": self.decode_table_entry,
            }
            if path not in calls:
                raise NotImplementedHere(path)
            return calls[path](request)


def encoded(text):
    return base64.b64encode(text.encode()).decode()


def decoded(text):
    return base64.b64decode(text).decode()


class Handler(BaseHTTPRequestHandler):
    """The HTTP interface of the driver, with JSON requests and responses. Errors are returned as `Err`."""

    driver = None

    def do_POST(self):  # noqa: N802 (the library's name)
        try:
            length = int(self.headers.get("Content-Length") or 0)
            request = json.loads(self.rfile.read(length) or "{}")
            self.answer(200, self.driver.call(self.path, request))
        except NotImplementedHere:
            self.answer(404, {"Err": f"{self.path} is not implemented"})
        except Refused as refused:
            self.answer(200, {"Err": str(refused)})
        except (KeyError, TypeError, ValueError) as wrong:
            self.answer(500, {"Err": f"the request is not understood: {wrong!r}"})

    def do_GET(self):  # noqa: N802 (the library's name)
        with self.driver.lock:
            self.answer(200, self.driver.show())

    def answer(self, status, answer):
        body = json.dumps(answer).encode()
        self.send_response(status)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(body)))
        self.send_header("Connection", "close")
        self.end_headers()
        self.wfile.write(body)

    def address_string(self):
        return "weft"  # A unix socket has no address to show.

    def log_message(self, *_):
        pass


class Server(socketserver.ThreadingMixIn, socketserver.UnixStreamServer):
    daemon_threads = True
    request_queue_size = 64


def main():
    if len(sys.argv) not in (2, 3):
        sys.exit(__doc__)
    path = sys.argv[1]
    Handler.driver = Driver(sys.argv[2] if len(sys.argv) == 3 else None)
    # Created under a temporary name and renamed: the socket accepts connections as soon as it is visible, and replaces
    # one left by a crash.
    unfinished = f"{path}.{os.getpid()}"
    with Server(unfinished, Handler) as server:
        os.rename(unfinished, path)
        server.serve_forever()


if __name__ == "__main__":
    main()
