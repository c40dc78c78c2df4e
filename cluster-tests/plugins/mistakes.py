"""The routed example with deliberate mistakes, each of which `weft driver check` must name: mistakes.py SOCKET."""

import sys
from pathlib import Path

sys.path.append(str(Path(__file__).parents[2] / "docs/examples/drivers"))

from routed import Driver, ip, serve


class Mistakes(Driver):
    allocated = 0

    def GetCapabilities(self, request):
        return super().GetCapabilities(request) | {"UpdateNetwork": True}  # update: it lacks the calls

    def AllocateNetwork(self, _):
        self.allocated += 1  # new-leader: it ignores the committed number
        return {"Options": {"number": str(self.allocated + hash(sys.argv[1]) % 1000)}}

    def CreateNetwork(self, request):
        if (link := "b" + request["NetworkID"][:8]) not in ip("-brief link"):
            ip(f"link add {link} type bridge")  # removal: it never deletes the link
        return super().CreateNetwork(request)

    def DeleteNetwork(self, request):
        ip("route flush proto 99")  # second-network: it also deletes the routes of other networks
        super().DeleteNetwork(request)

    def Leave(self, request):
        if request["EndpointID"] not in self.addresses:
            raise AssertionError("repeated-calls: it does not respond for an unknown endpoint")
        super().Leave(request)

    def EventNotify(self, request):
        # leave, failed-node and restart: it ignores deletions
        super().EventNotify(request | {"Events": [event for event in request["Events"] if event["Value"]]})

    def CheckEndpoints(self, _):
        return {"Alive": []}  # daemon-away


serve(Mistakes(), sys.argv[1])
