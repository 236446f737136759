"""A plain HTTP client that sends paths and headers exactly as given."""

import contextlib
import http.client
import json
import socket
from pathlib import Path
from typing import NamedTuple

from harness.gateways import GatewayCluster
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


def open_socket(place):
    """Connect to a TCP address, or to the path of a Unix socket."""
    if not isinstance(place, Path):
        return socket.create_connection(place, TIMEOUT_S)
    with contextlib.ExitStack() as on_error:
        line = on_error.enter_context(socket.socket(socket.AF_UNIX))
        line.settimeout(TIMEOUT_S)
        line.connect(str(place))
        on_error.pop_all()
    return line


class _UnixConnection(http.client.HTTPConnection):
    def __init__(self, path):
        super().__init__("localhost")
        self._path = path

    def connect(self):
        self.sock = open_socket(self._path)


def address_of(cluster, number=1):
    """Return the API address of the gateway with this number, or in a cluster without gateways, of the node."""
    if isinstance(cluster, GatewayCluster):
        return cluster.gateways[number - 1].api
    return api_address(cluster.config.node(number))


class Api:
    """One connection to one node or gateway, which is opened again if the server closes it."""

    def __init__(self, cluster, node=1, tls=None):
        """In place of a cluster, this also takes an address or the path of a Unix socket."""
        self.address = cluster if isinstance(cluster, tuple | Path) else address_of(cluster, node)
        if isinstance(self.address, Path):
            self.connection = _UnixConnection(self.address)
        elif tls:
            self.connection = http.client.HTTPSConnection(*self.address, timeout=TIMEOUT_S, context=tls)
        else:
            self.connection = http.client.HTTPConnection(*self.address, timeout=TIMEOUT_S)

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

        with open_socket(self.address) as raw:
            raw.sendall(data)
            yield raw, receive

    def close(self):
        self.connection.close()
