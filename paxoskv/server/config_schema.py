"""The syntax and schema of cluster.toml. Every ValueError raised here names the setting and the remedy."""

import reprlib
import tomllib
from typing import Annotated, Any

import msgspec
from msgspec import Meta, Struct

from paxoskv.core.engine import MODE_NAMES
from paxoskv.core.limits import Limits
from paxoskv.wire.members import Zone

NODE_MAX = 255
EPOCH_MAX = 2**63 - 1


class FileTable(Struct, forbid_unknown_fields=True):
    """The top level. Nested tables are converted separately, so that errors can name them."""

    cluster: str
    nodes: Annotated[list[dict[str, Any]], Meta(min_length=1)]
    mode: str = "paxos"
    epoch: Annotated[int, Meta(ge=1, le=EPOCH_MAX)] = 1
    replicas: Annotated[int, Meta(ge=1, le=NODE_MAX)] | None = None
    election_timeout: float | str | None = None
    insecure: bool = False
    limits: dict[str, Any] = msgspec.field(default_factory=dict)


class LimitsTable(Struct, forbid_unknown_fields=True):
    """The [limits] table."""

    key_bytes_max: int | str = Limits().key_bytes_max
    value_bytes_max: int | str = Limits().value_bytes_max


class NodeTable(Struct, forbid_unknown_fields=True):
    """One [[nodes]] table."""

    id: Annotated[int, Meta(ge=1, le=NODE_MAX)]
    client: str
    peer: str
    zone: Zone = ""
    listen_client: str | None = None
    listen_peer: str | None = None
    listen_http: str | None = None
    listen_api: str | None = None
    cache_bytes: int | str | None = None
    tls_dir: Annotated[str, Meta(pattern=r"\A[^\x00]+\Z")] | None = None
    data: Annotated[str, Meta(pattern=r"\A[^\x00]+\Z")] | None = None


_EXPECTED = {
    "cluster": 'a name in quotes, such as cluster = "orders"',
    "nodes": "a [[nodes]] table for each node",
    "mode": f"one of {', '.join(MODE_NAMES)}, in quotes",
    "epoch": f"an integer from 1 to {EPOCH_MAX}",
    "replicas": f"an integer from 1 to {NODE_MAX}, such as replicas = 3",
    "election_timeout": 'a duration, such as election_timeout = "100ms"',
    "insecure": "true or false, without quotes",
    "zone": 'a name of up to 64 letters, digits and . : / _ -, such as zone = "eu-west-1a"',
    "limits": "a table",
    "key_bytes_max": 'a size, such as 1024 or "1Ki"',
    "value_bytes_max": 'a size, such as 65536 or "1.5Mi"',
    "id": f"an integer from 1 to {NODE_MAX}, such as id = 1",
    "client": 'an address, such as client = "10.0.0.1:7401"',
    "peer": 'an address, such as peer = "10.0.0.1:7501"',
    "listen_client": 'an address, such as listen_client = "0.0.0.0:7401"',
    "listen_peer": 'an address, such as listen_peer = "0.0.0.0:7501"',
    "listen_http": 'an address, such as listen_http = "127.0.0.1:7601"',
    "listen_api": 'an address, such as listen_api = "10.0.0.1:7701"',
    "cache_bytes": 'a size, such as "512m" or "1.5Gi"',
    "tls_dir": 'a directory, such as tls_dir = "/etc/paxoskv/tls"',
    "data": 'a directory, such as data = "/var/lib/paxoskv"',
}


def convert_table[Table: Struct](table: dict[str, Any], schema: type[Table], where: str) -> Table:
    """Validate a table. `where` names it in errors."""
    try:
        return msgspec.convert(table, schema)
    except msgspec.ValidationError as error:
        raise ValueError(_explain_table(table, schema, where) or f"{where}: {error}") from None


def _explain_table(table: dict[str, Any], schema: type[Struct], where: str) -> str | None:
    """Describe the first invalid setting in TOML's terms; msgspec's messages speak of objects and JSON paths."""
    known = sorted(schema.__struct_fields__)
    if unknown := [name for name in table if name not in known]:
        if unknown[0] in FileTable.__struct_fields__:
            return f"{where} has the setting {unknown[0]!r}, which belongs at the top of the file, before any table"
        return f"{where} has an unknown setting {unknown[0]!r}; it takes {', '.join(known)}"
    for field in msgspec.structs.fields(schema):
        name = field.name
        if name in table:
            try:
                msgspec.convert(table[name], field.type)
            except msgspec.ValidationError:
                return f"{name!r} in {where} is {reprlib.repr(table[name])}; it must be {_EXPECTED[name]}"
        elif field.required:
            return f"{where} lacks {name!r}; add {_EXPECTED[name]}"
    return None


def parse_toml(data: bytes) -> dict[str, Any]:
    """Parse UTF-8 TOML, with or without a byte order mark."""
    try:
        return tomllib.loads(data.decode("utf-8-sig"))
    except UnicodeDecodeError as error:
        raise ValueError(f"the file is not valid UTF-8 ({error}); save it as UTF-8") from None
    except (ValueError, RecursionError) as error:
        # UTF-16 without a byte order mark passes the decoder.
        advice = "; the file has NUL bytes, so save it as UTF-8" if b"\0" in data else ""
        raise ValueError(f"invalid TOML: {error}{advice}") from None
