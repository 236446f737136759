"""A native client that takes its layouts and numbers from the wire format page, and nothing from paxoskv."""

import contextlib
import itertools
import re
import socket
from types import SimpleNamespace
from typing import NamedTuple

import msgpack

from harness.manual import code_blocks, read_page

PAGE = "docs/reference/wire-format.md"

_SCALARS = {"int": int, "float": float, "bool": bool, "str": str, "bin": bytes, "nil": type(None)}


class Layout(NamedTuple):
    frame_type: int | None
    types: dict[str, str]
    optional: set[str]
    is_extensible: bool


def table(*header):
    """Return the rows of all tables whose first columns have these titles, without backticks."""
    rows = []
    for text in re.findall(r"(?:^\|.*\n)+", read_page(PAGE), re.M):
        titles, _, *body = [line[2:-2].replace("`", "").split(" | ") for line in text.splitlines()]
        if tuple(titles[: len(header)]) == header:
            rows += body
    assert rows, header
    return rows


def _numbers(title):
    return {name: int(number) for number, name, *_ in table(title, "Name")}


def _parse_layout(text):
    first = text.split(",")[0]
    fields = re.findall(r"(\w+)(\??): ([\w|<>]+)", text)
    types, optional = {name: kind for name, _, kind in fields}, {name for name, mark, _ in fields if mark}
    return Layout(int(first) if first.isdigit() else None, types, optional, text.endswith("..."))


FRAME_TYPES, KINDS, POLL_ACTIONS = _numbers("Type"), _numbers("Kind"), _numbers("Action")
CAPABILITIES = [name for name, _ in table("Capability")]
LAYOUTS = {
    name: _parse_layout(fields)
    for name, fields in re.findall(r"^(\w+(?: reply)?) += \[(.*?)\]", "".join(code_blocks(PAGE, "text")), re.M | re.S)
}


def build(layout_name, /, **fields):
    """Arrange fields as the page says. Nullable fields default to nil, and optional ones at the end are left out."""
    layout = LAYOUTS[layout_name]
    names = list(layout.types)
    assert set(fields) <= set(names)
    while names and names[-1] in layout.optional and names[-1] not in fields:
        names.pop()
    array = ([] if layout.frame_type is None else [layout.frame_type]) + [fields.get(name) for name in names]
    parse(layout_name, array)
    return array


def parse(kind, value):
    """Assert that a value has the documented type, and give the elements of layouts their names."""
    if kind.startswith("list<"):
        assert type(value) is list
        return [parse(kind[5:-1], element) for element in value]
    if kind not in LAYOUTS:
        assert type(value) in [_SCALARS[name] for name in kind.split("|")], (kind, value)
        return value
    layout = LAYOUTS[kind]
    if layout.frame_type is not None:
        assert value[0] == layout.frame_type, (kind, value)
        value = value[1:]
    assert len(value) >= len(layout.types) - len(layout.optional), (kind, value)
    assert layout.is_extensible or len(value) <= len(layout.types), (kind, value)
    fields = zip(layout.types.items(), value, strict=False)
    return SimpleNamespace(**{name: parse(field_type, field) for (name, field_type), field in fields})


def request(kind, key, argument=None, **fields):
    return build("Request", **{"id": 0, "timeout_ms": 30_000, **fields}, kind=KINDS[kind], key=key, argument=argument)


class PageClient(contextlib.ExitStack):
    def __init__(self, endpoint, tls=None):
        super().__init__()
        host, port = endpoint.rsplit(":", 1)
        self.socket = socket.create_connection((host, int(port)), timeout=60)
        if tls is not None:
            self.socket = tls.wrap_socket(self.socket, server_hostname=host)
        self.enter_context(self.socket)
        self.input = self.enter_context(self.socket.makefile("rb"))
        self.ids = itertools.count(1)
        self._unclaimed = []

    def send_array(self, array):
        body = msgpack.packb(array)
        self.socket.sendall(len(body).to_bytes(4, "big") + body)

    def send(self, layout_name, /, **fields):
        self.send_array(build(layout_name, **fields))

    def read_body(self):
        length = self.input.read(4)
        assert length, f"the node closed the connection after {self._unclaimed}"
        return self.input.read(int.from_bytes(length, "big"))

    def receive(self, layout_name):
        """Return the next frame of this layout, and keep the others for later."""
        while True:
            for frame in self._unclaimed:
                if frame[0] == LAYOUTS[layout_name].frame_type:
                    self._unclaimed.remove(frame)
                    return parse(layout_name, frame)
            self._unclaimed.append(msgpack.unpackb(self.read_body()))

    def ask(self, layout_name, reply_name, /, **fields):
        identifier = next(self.ids)
        self.send(layout_name, id=identifier, **fields)
        reply = self.receive(reply_name)
        assert reply.id == identifier
        return reply

    def shake_hands(self, **fields):
        self.send("HELLO", **{"newest_version": 4, "oldest_version": 4, "capabilities": CAPABILITIES, **fields})
        return self.receive("HELLO reply")

    def run(self, kind, key, argument=None, **fields):
        identifier = next(self.ids)
        self.send("REQUESTS", requests=[request(kind, key, argument, id=identifier, **fields)])
        (answer,) = self.receive("ANSWERS").answers
        assert answer.id == identifier
        return answer

    def start_call(self, name, payload):
        identifier = next(self.ids)
        self.send("CALL", id=identifier, name=name, payload=msgpack.packb(payload))
        return identifier

    def call(self, name, payload=None):
        """Return the status, and the result or the error message."""
        reply = self.ask("CALL", "REPLY", name=name, payload=msgpack.packb(payload))
        return reply.status, reply.payload.decode() if reply.status else msgpack.unpackb(reply.payload)
