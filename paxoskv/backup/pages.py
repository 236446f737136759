"""The reads of a backup. They return expiry times, wait for a slow link, and are repeated after transient errors."""

from functools import partial

from paxoskv.backup.transfers import transfer_with_retries
from paxoskv.client.client import Client
from paxoskv.client.nodes.link import node_timeout_ms
from paxoskv.client.requests.kinds import ScanPage
from paxoskv.client.requests.rpc import call
from paxoskv.core.scan import prefix_end
from paxoskv.wire import backup as wire

Page = tuple[list[wire.Entry], bytes | None, int]
"""Entries, the next cursor and the page's version bound."""


async def read_page(kv: Client, cursor: bytes | None, prefix: bytes = b"") -> Page:
    """Return one page of a scan of the keys with a prefix. The first and last cursors are None."""
    request = ScanPage(prefix, prefix_end(prefix), cursor, False, None)
    _, bound, entries, following = await transfer_with_retries(kv, partial(kv._send, request), kv._timeout)
    return entries, following, int.from_bytes(bound, "big")


async def read_checked_page(kv: Client, start: bytes | None, end: bytes | None, awaits_decisions: bool) -> Page:
    """Like `read_page`, for a range. The cursors are keys.

    The node waits for undecided transactions (X19) if `awaits_decisions` is set. It also verifies its index.
    """
    request = wire.ReadPage(start or b"", node_timeout_ms(kv._timeout), awaits_decisions, end)
    page = await transfer_with_retries(
        kv, lambda seconds: call(kv, wire.READ_PAGE, request, wire.Page, timeout=seconds), kv._timeout
    )
    return page.entries, page.following, page.version_bound


async def find_splits(kv: Client, after: bytes) -> list[bytes]:
    """Return keys that are a few pages apart, from any node's index."""
    return await call(kv, wire.FIND_SPLITS, after, list[bytes])


async def read_decided_keys(kv: Client, node: int, keys: list[bytes]) -> list[wire.KeyValue]:
    """Read at least the first key through this node, waiting for undecided transactions (X19)."""
    request = wire.ReadKeys(keys, node_timeout_ms(kv._timeout))
    return await transfer_with_retries(
        kv,
        lambda seconds: call(kv, wire.READ_KEYS, request, list[wire.KeyValue], node=node, timeout=seconds),
        kv._timeout,
    )
