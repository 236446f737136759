"""Scan pages with expiry times, for backups."""

from paxoskv.client.client import Client
from paxoskv.client.requests import ScanPage
from paxoskv.wire.backup import Entry


async def read_page(kv: Client, cursor: bytes | None) -> tuple[list[Entry], bytes | None, int | None]:
    """Return one page of a scan of all keys, the next cursor and the page's version bound.

    The first and last cursors are None, and so is the bound from a node of an older release.
    """
    _, bound, entries, following = await kv._send(ScanPage(b"", None, cursor, False, None), None)
    return entries, following, int.from_bytes(bound, "big") if bound else None
