"""Scan pages with expiry times, for backups."""

from paxoskv.client.client import Client
from paxoskv.client.requests import ScanPage
from paxoskv.wire.backup import Entry


async def read_page(kv: Client, cursor: bytes | None) -> tuple[list[Entry], bytes | None]:
    """Return one page of a scan of all keys, and the next cursor. The first and last cursors are None."""
    _, _, entries, following = await kv._send(ScanPage(b"", None, cursor, False, None), None)
    return entries, following
