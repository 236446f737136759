"""Reads with expiry times, for backups."""

from paxoskv.client.calls import call
from paxoskv.client.client import Client
from paxoskv.client.link import node_timeout_ms
from paxoskv.client.requests import ScanPage
from paxoskv.wire import backup as wire


async def read_page(kv: Client, cursor: bytes | None) -> tuple[list[wire.Entry], bytes | None, int | None]:
    """Return one page of a scan of all keys, the next cursor and the page's version bound.

    The first and last cursors are None, and so is the bound from a node of an older release.
    """
    _, bound, entries, following = await kv._send(ScanPage(b"", None, cursor, False, None), None)
    return entries, following, int.from_bytes(bound, "big") if bound else None


async def read_decided_page(kv: Client, start: bytes | None) -> tuple[list[wire.Entry], bytes | None, int | None]:
    """Like `read_page`, but wait for undecided transactions (X19). The cursors are keys. Older nodes refuse it."""
    page = await call(kv, wire.READ_PAGE, wire.ReadPage(start or b"", node_timeout_ms(kv._timeout)), wire.Page)
    return page.entries, page.following, page.version_bound


async def read_decided_keys(kv: Client, node: int, keys: list[bytes]) -> list[wire.KeyValue]:
    """Read at least the first key through this node, waiting for undecided transactions (X19)."""
    request = wire.ReadKeys(keys, node_timeout_ms(kv._timeout))
    return await call(kv, wire.READ_KEYS, request, list[wire.KeyValue], node=node)
