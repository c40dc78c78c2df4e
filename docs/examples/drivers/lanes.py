#!/usr/bin/env python3
"""A network driver with an allocator. It uses only Python's standard library.

    lanes.py SOCKET [OPTIONS]

Each network gets a lane, a number that is unique in the cluster. The leader's node requests it from its plugin
(`/NetworkDriver.AllocateNetwork`), and all nodes receive it with the network (`/NetworkDriver.CreateNetwork`). Lanes are kept in
memory only: a new leader first sends its plugin the lanes in use, and then requests new ones.

OPTIONS is JSON for tests: {"answer": TEXT} responds to AllocateNetwork with this text, {"hang": true} does not respond to it,
{"free": TEXT} responds to FreeNetwork with this text, {"silent": true} responds to both with 404.

The state can be read with `curl --unix-socket SOCKET http://lanes/state`.
"""

import json
import os
import socketserver
import sys
import threading
import time
from http.server import BaseHTTPRequestHandler

FIRST = 100


class Refused(Exception):
    """The reason why a call failed; the user sees this text."""


class Lanes:
    """The known lanes of the cluster, and the networks that exist on this node."""

    def __init__(self, options):
        self.lock = threading.Lock()
        self.options = options
        self.lanes = {}
        self.networks = {}
        self.calls = []

    def allocate_network(self, request):
        network, options = request["NetworkID"], request["Options"] or {}
        if network in self.lanes:
            return {"Options": {"lane": str(self.lanes[network])}}
        if "lane" in options:
            lane = int(options["lane"])
            if lane in self.lanes.values():
                raise Refused(f"lane {lane} is in use")
        else:
            taken = set(self.lanes.values())
            lane = next(lane for lane in range(FIRST, FIRST + len(taken) + 1) if lane not in taken)
        self.lanes[network] = lane
        return {"Options": {"lane": str(lane)}}

    def free_network(self, request):
        if self.lanes.pop(request["NetworkID"], None) is None:
            raise Refused(f"network {request['NetworkID']} has no lane")
        return {}

    def create_network(self, request):
        options = request["Options"]["com.docker.network.generic"]
        self.networks[request["NetworkID"]] = options
        return {}

    def delete_network(self, request):
        self.networks.pop(request["NetworkID"], None)
        return {}

    def call(self, path, request):
        calls = {
            "/Plugin.Activate": lambda _: {"Implements": ["NetworkDriver"]},
            "/NetworkDriver.GetCapabilities": lambda _: {"Scope": "global"},
            "/NetworkDriver.AllocateNetwork": self.allocate_network,
            "/NetworkDriver.FreeNetwork": self.free_network,
            "/NetworkDriver.CreateNetwork": self.create_network,
            "/NetworkDriver.DeleteNetwork": self.delete_network,
            "/NetworkDriver.CreateEndpoint": lambda _: {},
            "/NetworkDriver.DeleteEndpoint": lambda _: {},
            "/NetworkDriver.Join": lambda _: {},
            "/NetworkDriver.Leave": lambda _: {},
        }
        with self.lock:
            self.calls.append(path.rsplit(".", 1)[-1])
            return calls[path](request) if path in calls else None


class Handler(BaseHTTPRequestHandler):
    lanes = None

    def do_POST(self):  # noqa: N802 (the library's name)
        length = int(self.headers.get("Content-Length") or 0)
        request = json.loads(self.rfile.read(length) or "{}")
        options = self.lanes.options
        try:
            answer = self.lanes.call(self.path, request)
            status = 404 if answer is None else 200
        except Refused as refused:
            status, answer = 200, {"Err": str(refused)}
        text = json.dumps(answer)
        if self.path == "/NetworkDriver.AllocateNetwork":
            if options.get("hang"):
                time.sleep(3600)
            text = options.get("answer", text)
        if self.path == "/NetworkDriver.FreeNetwork":
            text = options.get("free", text)
        if options.get("silent") and self.path in ("/NetworkDriver.AllocateNetwork", "/NetworkDriver.FreeNetwork"):
            status, text = 404, "404 page not found"
        self.answer(status, text)

    def do_GET(self):  # noqa: N802 (the library's name)
        lanes = self.lanes
        with lanes.lock:
            known = {"lanes": lanes.lanes, "networks": lanes.networks, "calls": lanes.calls}
            self.answer(200, json.dumps({"pid": os.getpid(), **known}))

    def answer(self, status, text):
        body = text.encode()
        self.send_response(status)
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
    Handler.lanes = Lanes(json.loads(sys.argv[2]) if len(sys.argv) == 3 else {})
    unfinished = f"{path}.{os.getpid()}"
    with Server(unfinished, Handler) as server:
        os.rename(unfinished, path)
        server.serve_forever()


if __name__ == "__main__":
    main()
