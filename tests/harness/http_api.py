"""A plain HTTP client that sends paths and headers exactly as given."""

import contextlib
import http.client
import json
import socket
from typing import NamedTuple

from harness.waiting import TIMEOUT_S
from paxoskv.tools.local.launcher import api_address


class Reply(NamedTuple):
    status: int
    headers: http.client.HTTPMessage
    body: bytes

    @property
    def json(self):
        assert self.headers["Content-Type"] == "application/json"
        return json.loads(self.body)

    @property
    def error(self):
        """The status, the error's code, and whether it is definite."""
        return self.status, self.json["error"], self.json["definite"]


def read_reply(response):
    return Reply(response.status, response.headers, response.read())


class Api:
    """One connection to one node, which is opened again if the node closes it."""

    def __init__(self, cluster, node=1, tls=None):
        self.address = api_address(cluster.config.node(node))
        kind, options = (http.client.HTTPSConnection, {"context": tls}) if tls else (http.client.HTTPConnection, {})
        self.connection = kind(*self.address, timeout=TIMEOUT_S, **options)

    def send(self, line, body=None, **headers):
        """Send a request such as "GET kv/a". An underscore in a header's name stands for a hyphen."""
        method, path = line.split()
        headers = {name.replace("_", "-"): value for name, value in headers.items()}
        self.connection.request(method, f"/v1/{path}", json.dumps(body) if type(body) is list else body, headers)

    def receive(self):
        return read_reply(self.connection.getresponse())

    def __call__(self, line, body=None, **headers):
        self.send(line, body, **headers)
        return self.receive()

    @contextlib.contextmanager
    def raw(self, data):
        """Send bytes on a new connection. Yields its socket, and a function that reads a reply."""

        def receive():
            response = http.client.HTTPResponse(raw)
            response.begin()
            return read_reply(response)

        with socket.create_connection(self.address, TIMEOUT_S) as raw:
            raw.sendall(data)
            yield raw, receive

    def close(self):
        self.connection.close()
