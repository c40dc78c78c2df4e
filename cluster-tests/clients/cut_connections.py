"""Writes a table with the generated package `weft_client`, and copies it with requests-sse: cut_connections.py SOCKET.

Proxies cut the connections of both at random bytes. The table changes after each cut of the watch. To restart the daemon, this
program prints a line, and waits for one.
"""

import collections
import itertools
import json
import random
import sys
import time
from datetime import timedelta

import httpx
from cutting_proxy import CuttingProxy
from requests_sse import EventSource
from weft_client import Client
from weft_client.api.default import list_entries, put_entries, put_entry, remove_entry
from weft_client.models import Code, KeyValue, PutEntries, PutEntry

ROUNDS = 60
RESTART_IN_ROUND = 30
KEYS = [f"k{number:02}" for number in range(30)]
# The last write of each step, so a copy with its newest value must be complete.
MARKER = "marker"


def budgets(seed, most):
    generator = random.Random(seed)
    while True:
        yield generator.randrange(most)


class Writer:
    """Changes the table, and knows its content."""

    def __init__(self, path):
        self.proxy = CuttingProxy(path, budgets(1, 3000))
        self.table = dict.fromkeys(KEYS, "first")
        self._client = Client(base_url=self.proxy.url, httpx_args={"trust_env": False})
        self._random = random.Random(2)
        self._steps = itertools.count()
        self._unanswered = 0
        # A duration that Python has computed is a float.
        batch = PutEntries([KeyValue(*entry) for entry in self.table.items()], ttl_ms=timedelta(hours=1).total_seconds() * 1000)
        assert self._call(put_entries, body=batch) is None

    def step(self):
        """Removes the first key, which an interrupted list has delivered, and writes others."""
        key = min(self.table)
        unanswered = self._unanswered
        removed = self._call(remove_entry, key=key)
        if removed is not None:
            # An attempt without a response has removed it.
            assert self._unanswered > unanswered and removed.error.code is Code.NO_SUCH_ENTRY, removed
        del self.table[key]
        value = f"step {next(self._steps)}"
        for key in [*self._random.sample(KEYS[1:], 2), MARKER]:
            assert self._call(put_entry, key=key, body=PutEntry(value)) is None
            self.table[key] = value

    def read(self):
        entries = {}
        while page := self._call(list_entries, after=max(entries, default=""), limit=5):
            entries |= {entry.key: entry.value for entry in page}
        return entries

    def _call(self, route, **arguments):
        while True:
            try:
                response = route.sync_detailed("app", "t", client=self._client, **arguments)
                if response.status_code != 503:
                    return response.parsed
            except httpx.TransportError:
                self._unanswered += 1
            time.sleep(0.005)


class Copy:
    """Handles the events as the manual describes."""

    def __init__(self):
        self.table = {}
        self.is_in_list = True
        self.events = collections.Counter()

    def handle(self, event):
        data = json.loads(event.data)
        self.events[event.type] += 1
        if event.type == "lagged":
            self.table.clear()
            self.is_in_list = True
        elif event.type == "synced":
            self.is_in_list = False
        elif event.type == "change" and data["value"] is None:
            del self.table[data["key"]]
        elif event.type in ("entry", "change"):
            self.table[data["key"]] = data["value"]


def main(path):
    writer, copy = Writer(path), Copy()
    # The first connection ends in the list.
    proxy = CuttingProxy(path, itertools.chain([1500], budgets(3, 12000)))
    handled_cuts = 0

    def write_after_cut():
        nonlocal handled_cuts
        if handled_cuts < proxy.cuts:
            handled_cuts = proxy.cuts
            writer.step()

    source = EventSource(
        f"{proxy.url}/v1/watch?network=app&table=t&eventsource=true",
        reconnection_time=timedelta(milliseconds=1),
        max_connect_retry=15,
        timeout=60,
        on_error=write_after_cut,
        proxies={"no_proxy": "127.0.0.1"},
    )
    with source:
        for number in range(ROUNDS):
            if number > 0:
                writer.step()
            if number == RESTART_IN_ROUND:
                print("restart", flush=True)
                input()
            while copy.is_in_list or copy.table.get(MARKER) != writer.table.get(MARKER):
                copy.handle(next(source))
            assert copy.table == writer.table, (number, copy.table, writer.table)

    assert writer.read() == writer.table
    counts = (writer.proxy.cuts, proxy.cuts, copy.events)
    assert writer.proxy.cuts > 10 and proxy.cuts > 5 and copy.events["lagged"] >= 2, counts


main(sys.argv[1])
