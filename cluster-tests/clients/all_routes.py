"""Calls each route that only reads with the generated package `weft_client`: all_routes.py SOCKET.

The node has the network `app` with the endpoint `web`, the service `shop`, and the key `note` in the table `notes`.
"""

import importlib
import inspect
import json
import sys

import httpx
from weft_client import Client
from weft_client.api.default import (
    get_entry,
    get_openapi_document,
    get_status,
    list_members,
    put_entries,
)
from weft_client.models import Code, ErrorBody, KeyValue, MemberState, PutEntries

ARGUMENTS = {
    "network": "app",
    "endpoint": "web",
    "service": "shop",
    "table": "notes",
    "key": "note",
    "member": "n1",
    "driver": "overlay",
    "plugin": "absent",
    "source": "absent",
}


def connect(transport):
    return Client(base_url="http://weft", httpx_args={"transport": transport})


def as_json(parsed):
    if isinstance(parsed, list):
        return [as_json(item) for item in parsed]
    return parsed.to_dict() if hasattr(parsed, "to_dict") else parsed


def each_response_is_parsed_without_loss(client):
    for path, methods in get_openapi_document.sync_detailed(client=client).parsed["paths"].items():
        for method, operation in methods.items():
            call = importlib.import_module(f"weft_client.api.default.{operation['operationId']}").sync_detailed
            if method != "get" or path.startswith("/v1/watch"):
                continue
            parameters = inspect.signature(call).parameters.values()
            required = {p.name for p in parameters if p.default is p.empty} - {"client"}
            response = call(client=client, **{name: ARGUMENTS[name] for name in required})
            if response.headers.get("content-type") == "application/json":
                assert as_json(response.parsed) == json.loads(response.content), (path, response)


def errors_have_their_codes(client):
    missing = get_entry.sync("app", "notes", client=client, key="absent")
    assert missing.error.code is Code.NO_SUCH_ENTRY, missing

    batch = PutEntries([KeyValue(key=str(number), value="v" * 8000) for number in range(1000)])
    refused = put_entries.sync("app", "notes", client=client, body=batch)
    assert refused.error.code is Code.TOO_LARGE, refused


def values_of_a_newer_version_are_accepted(client):
    error = {"error": {"code": "moon_phase", "message": "wait for the new moon"}}
    refused = get_status.sync(client=connect(httpx.MockTransport(lambda _: httpx.Response(409, json=error))))
    assert isinstance(refused, ErrorBody) and refused.error.code == "moon_phase", refused

    members = client.get_httpx_client().get("/v1/members").json()
    members.append(members[0] | {"state": "asleep"})
    listed = list_members.sync(client=connect(httpx.MockTransport(lambda _: httpx.Response(200, json=members))))
    assert listed[0].state is MemberState.ALIVE and listed[-1].state == "asleep", listed


node = connect(httpx.HTTPTransport(uds=sys.argv[1]))
each_response_is_parsed_without_loss(node)
errors_have_their_codes(node)
values_of_a_newer_version_are_accepted(node)
