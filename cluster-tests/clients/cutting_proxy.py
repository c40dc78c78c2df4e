"""A proxy from a loopback port to a Unix socket, which cuts each connection after a number of bytes."""

import contextlib
import select
import socket
import threading


class CuttingProxy:
    def __init__(self, path, budgets):
        """`budgets` yields, for each connection, how many bytes pass in both directions together."""
        self.cuts = 0
        self._path = path
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.url = f"http://127.0.0.1:{self._listener.getsockname()[1]}"
        threading.Thread(target=self._accept, args=[budgets], daemon=True).start()

    def _accept(self, budgets):
        for budget in budgets:
            client, _ = self._listener.accept()
            threading.Thread(target=self._forward, args=[client, budget], daemon=True).start()

    def _forward(self, client, budget):
        # The daemon is absent while it restarts.
        with client, socket.socket(socket.AF_UNIX) as daemon, contextlib.suppress(ConnectionError, FileNotFoundError):
            client.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            daemon.connect(self._path)
            while True:
                source = select.select([client, daemon], [], [])[0][0]
                data = source.recv(65536)
                (daemon if source is client else client).sendall(data[:budget])
                budget -= len(data)
                if budget < 0:
                    self.cuts += 1
                if budget < 0 or not data:
                    return
