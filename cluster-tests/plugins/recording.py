"""A network and IPAM plugin that appends each call to a file, as a line of JSON.

usage: recording.py SOCKET FILE
"""

import http.server
import ipaddress
import itertools
import json
import socketserver
import subprocess
import sys

used = set()
numbers = itertools.count()
gateways = {}


def create_network(request):
    gateways[request["NetworkID"]] = request["IPv4Data"][0]["Gateway"].split("/")[0]
    return {}


def create_endpoint(request):
    """Chooses a MAC address for the endpoints of one subnet."""
    is_chosen = request["Interface"]["Address"].startswith("10.89.")
    return {"Interface": {"MacAddress": "ee:ee:ee:ee:ee:ee"}} if is_chosen else {}


def join(request):
    """Creates a link in each call. It ends with the namespace of the test."""
    number = next(numbers)
    inner, outer = f"rec{number}", f"out{number}"
    subprocess.run(["ip", "link", "add", inner, "type", "veth", "peer", "name", outer], check=True)
    subprocess.run(["ip", "link", "set", outer, "up"], check=True)
    reply = {"InterfaceName": {"SrcName": inner, "DstPrefix": "eth"}}
    return reply | {"Gateway": gateways[request["NetworkID"]]}


def request_pool(request):
    pool = request["Pool"] or "0.0.0.0/0"
    return {"PoolID": pool, "Pool": pool}


def request_address(request):
    """Returns host routes in one subnet."""
    pool = ipaddress.ip_network(request["PoolID"])
    address = request["Address"] or next(host for host in map(str, pool.hosts()) if host not in used)
    used.add(address)
    length = 32 if address.startswith("10.90.") else pool.prefixlen
    return {"Address": f"{address}/{length}"}


def release_address(request):
    used.discard(request["Address"])
    return {}


HANDLERS = {
    "Plugin.Activate": lambda _: {"Implements": ["NetworkDriver", "IpamDriver"]},
    "NetworkDriver.GetCapabilities": lambda _: {"Scope": "local", "GwAllocChecker": True},
    "NetworkDriver.CreateNetwork": create_network,
    "NetworkDriver.CreateEndpoint": create_endpoint,
    "NetworkDriver.Join": join,
    "IpamDriver.GetCapabilities": lambda _: {"RequiresMACAddress": True},
    "IpamDriver.GetDefaultAddressSpaces": lambda _: {"LocalDefaultAddressSpace": "l", "GlobalDefaultAddressSpace": "g"},
    "IpamDriver.RequestPool": request_pool,
    "IpamDriver.RequestAddress": request_address,
    "IpamDriver.ReleaseAddress": release_address,
}


class Handler(http.server.BaseHTTPRequestHandler):
    def do_POST(self):
        method = self.path.lstrip("/")
        text = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        request = json.loads(text or "null")
        headers = {name: self.headers.get(name) for name in ("Accept", "Content-Type")}
        with open(sys.argv[2], "a") as calls:
            calls.write(json.dumps({"method": method, "request": {"headers": headers, "body": request}}) + "\n")
        body = json.dumps(HANDLERS.get(method, lambda _: {})(request)).encode()
        self.send_response(200)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_):
        pass


socketserver.ThreadingUnixStreamServer(sys.argv[1], Handler).serve_forever()
