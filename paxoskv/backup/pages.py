"""The reads of a backup. They return expiry times, wait for a slow link, and are repeated after transient errors."""

from functools import partial

from paxoskv.backup.transfers import transfer_with_retries
from paxoskv.client.client import Client
from paxoskv.client.nodes.link import node_timeout_ms
from paxoskv.client.requests.kinds import ScanPage
from paxoskv.client.requests.rpc import call
from paxoskv.core.scan import prefix_end
from paxoskv.wire import backup as wire

Page = tuple[list[wire.Entry], bytes | None, int | None]
"""Entries, the next cursor and the page's version bound."""


async def read_page(kv: Client, cursor: bytes | None, prefix: bytes = b"") -> Page:
    """Return one page of a scan of the keys with a prefix.

    The first and last cursors are None, and so is the bound from a node of an older release.
    """
    request = ScanPage(prefix, prefix_end(prefix), cursor, False, None)
    _, bound, entries, following = await transfer_with_retries(kv, partial(kv._send, request), kv._timeout)
    return entries, following, int.from_bytes(bound, "big") if bound else None


async def read_decided_page(kv: Client, start: bytes | None) -> Page:
    """Like `read_page`, but wait for undecided transactions (X19). The cursors are keys. Older nodes refuse it."""
    return await read_checked_page(kv, start, awaits_decisions=True)


async def read_checked_page(kv: Client, start: bytes | None, awaits_decisions: bool = False) -> Page:
    """Read a page for which the node verifies its index, if `Source.checks_index` says so. The cursors are keys."""
    request = wire.ReadPage(start or b"", node_timeout_ms(kv._timeout), awaits_decisions)
    page = await transfer_with_retries(
        kv, lambda seconds: call(kv, wire.READ_PAGE, request, wire.Page, timeout=seconds), kv._timeout
    )
    return page.entries, page.following, page.version_bound


async def read_decided_keys(kv: Client, node: int, keys: list[bytes]) -> list[wire.KeyValue]:
    """Read at least the first key through this node, waiting for undecided transactions (X19)."""
    request = wire.ReadKeys(keys, node_timeout_ms(kv._timeout))
    return await transfer_with_retries(
        kv,
        lambda seconds: call(kv, wire.READ_KEYS, request, list[wire.KeyValue], node=node, timeout=seconds),
        kv._timeout,
    )
