#!/usr/bin/env python3
"""A routed network driver for hosts on one link: routed.py SOCKET. docs/guides/driver-tutorial.md explains it."""

import base64
import errno
import json
import os
import socket
import socketserver
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from http.server import BaseHTTPRequestHandler
from pathlib import Path
from typing import Any

Json = dict[str, Any]


def ip(line: str) -> str:
    return subprocess.run(["ip", *line.split()], capture_output=True, text=True, check=True).stdout


def answers(endpoint: Json) -> bool:
    """A kernel that refuses a connection is alive, too."""
    with socket.socket() as probe:
        probe.settimeout(1)
        return probe.connect_ex((endpoint["Interface"]["Address"].split("/")[0], 9)) in (0, errno.ECONNREFUSED)


class Driver:
    """Each method is a call of the protocol."""

    def __init__(self) -> None:
        self.host, self.knows_host = "", threading.Event()
        self.subnets: dict[str, Json] = {}  # by network
        self.addresses: dict[str, str] = {}  # by endpoint
        self.peers: dict[str, dict[str, Json]] = {}  # by network and key

    def Activate(self, _: Json) -> Json:
        return {"Implements": ["NetworkDriver", "weft.TableDriver/1.0"]}

    def GetCapabilities(self, _: Json) -> Json:
        return {"Scope": "global", "StaleEntries": True}

    def DiscoverNew(self, request: Json) -> None:
        if request["DiscoveryData"]["Self"]:
            self.host = request["DiscoveryData"]["Address"]
            self.knows_host.set()

    def CreateNetwork(self, request: Json) -> Json:
        if request["IPv6Data"] or request["IPv4Data"][0]["AddressSpace"] == "null":
            return {"Err": "this driver needs an IPv4 subnet, and has no IPv6"}
        Path("/proc/sys/net/ipv4/ip_forward").write_text("1")
        self.subnets[request["NetworkID"]] = request["IPv4Data"][0]
        return {"Tables": [{"Name": "routed_hosts"}]}

    def DeleteNetwork(self, request: Json) -> None:
        if subnet := self.subnets.pop(request["NetworkID"], None):
            ip(f"route flush proto 99 root {subnet['Pool']}")
        self.peers.pop(request["NetworkID"], None)

    def CreateEndpoint(self, request: Json) -> None:
        self.addresses[request["EndpointID"]] = request["Interface"]["Address"].split("/")[0]

    def DeleteEndpoint(self, request: Json) -> None:
        self.addresses.pop(request["EndpointID"], None)

    def Join(self, request: Json) -> Json:
        if not self.knows_host.wait(10):
            return {"Err": "the address of this host is not known yet"}
        endpoint, gateway = request["EndpointID"], self.subnets[request["NetworkID"]]["Gateway"].split("/")[0]
        link, address = "r" + endpoint[:12], self.addresses[endpoint]
        if link not in ip("-brief link"):
            ip(f"link add {link} up type veth peer name c{link}")
        Path(f"/proc/sys/net/ipv4/conf/{link}/proxy_arp").write_text("1")
        Path(f"/proc/sys/net/ipv4/neigh/{link}/proxy_delay").write_text("0")
        ip(f"address replace {gateway}/32 dev {link}")
        ip(f"route replace {address} dev {link}")
        value = json.dumps({"address": address, "host": self.host})
        key, value = (base64.b64encode(text.encode()).decode() for text in (endpoint, value))
        return {
            "InterfaceName": {"SrcName": f"c{link}", "DstPrefix": "eth"},
            "Gateway": gateway,
            "TableEntries": [{"TableName": "routed_hosts", "Key": key, "Value": value}],
        }

    def Leave(self, request: Json) -> None:
        if (link := "r" + request["EndpointID"][:12]) in ip("-brief link"):
            ip(f"link delete {link}")

    def EventNotify(self, request: Json) -> None:
        network = request["NetworkID"]
        if request["After"] == 0:
            self.peers[network] = {}
        for event in request["Events"]:
            self.peers[network].pop(event["Key"], None)
            if event["Value"] is not None:
                self.peers[network][event["Key"]] = json.loads(base64.b64decode(event["Value"]))
        wanted = {(peer["address"], peer["host"]) for peer in self.peers[network].values()}
        listed = json.loads(ip(f"-json route show proto 99 root {self.subnets[network]['Pool']}"))
        actual = {(route["dst"], route["gateway"]) for route in listed}
        for address, _ in actual - wanted:
            ip(f"route delete {address} proto 99")
        for address, host in wanted - actual:
            ip(f"route replace {address} via {host} proto 99")

    def CheckEndpoints(self, request: Json) -> Json:
        with ThreadPoolExecutor(256) as threads:
            results = zip(request["Endpoints"], threads.map(answers, request["Endpoints"]), strict=True)
            return {"Alive": [endpoint["EndpointID"] for endpoint, is_alive in results if is_alive]}


def serve(driver: Driver, path: str) -> None:
    class Handler(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            request = json.loads(self.rfile.read(int(self.headers.get("Content-Length", 0))) or "{}")
            method = getattr(driver, self.path.rpartition(".")[2], None)
            try:
                response = method and method(request)
            except (KeyError, OSError, subprocess.CalledProcessError) as error:
                response = {"Err": getattr(error, "stderr", repr(error))}
            self.send_response_only(200 if method else 404)
            self.end_headers()
            self.wfile.write(json.dumps(response or {}).encode())

    with socketserver.ThreadingUnixStreamServer(f"{path}.{os.getpid()}", Handler) as server:
        os.rename(f"{path}.{os.getpid()}", path)
        server.serve_forever()


if __name__ == "__main__":
    serve(Driver(), sys.argv[1])
