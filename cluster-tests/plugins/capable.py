"""The routed example with all capabilities of table drivers: capable.py SOCKET. It writes what it knows to SOCKET.json."""

import base64
import json
import os
import sys
from pathlib import Path

sys.path.append(str(Path(__file__).parents[2] / "docs/examples/drivers"))

from routed import Driver, serve

CLUSTER = "0" * 64


def options(request):
    return request["Options"]["com.docker.network.generic"]


def decode(text):
    return base64.b64decode(text).decode()


class Capable(Driver):
    def __init__(self):
        super().__init__()
        self.colour = "none"
        self.cluster = {}

    def GetCapabilities(self, request):
        return super().GetCapabilities(request) | {"UpdateNetwork": True, "ClusterTables": ["nodes", "labels", "underlays"]}

    def CheckUpdate(self, request):
        return {"Err": "pink is not supported"} if options(request).get("colour") == "pink" else {}

    def UpdateNetwork(self, request):
        self.colour = options(request).get("colour", "none")

    def Join(self, request):
        if self.colour == "grey":
            return {"Err": "grey is not available"}
        joined = super().Join(request)
        entry = joined["TableEntries"][0] | {"TableName": "colours", "Value": base64.b64encode(self.colour.encode()).decode()}
        return joined | {"TableEntries": [*joined["TableEntries"], entry]}

    def EventNotify(self, request):
        if request["NetworkID"] != CLUSTER:
            super().EventNotify(request)
            return
        for event in request["Events"]:
            self.cluster[f"{event['TableName']} {decode(event['Key'])}"] = event["Value"] and json.loads(decode(event["Value"]))
        Path(sys.argv[1] + ".new").write_text(json.dumps(self.cluster))
        os.rename(sys.argv[1] + ".new", sys.argv[1] + ".json")


serve(Capable(), sys.argv[1])
