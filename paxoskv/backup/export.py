"""Takes a backup of a serving cluster with a scan.

Transactions may commit during the scan. `catch_up` reads their keys again, and the file is then written a second time,
with those values. If that is not enough to hold each transaction wholly or not at all, the header says so.

The file must also bound the versions of deleted keys. Each page of the scan bounds those of the tombstones in its
range. A tombstone that a node collected before its page was read is covered by that node's floor, so the floors of a
quorum are read afterwards. Any node does that for the command.
"""

import asyncio
import contextlib
from collections.abc import Callable
from functools import partial
from itertools import chain, islice
from pathlib import Path

from msgspec.structs import replace

from paxoskv.backup import file, versions
from paxoskv.backup.catch_up import CatchUp
from paxoskv.backup.changes import Changes, temporary_changes
from paxoskv.backup.pages import find_splits, read_checked_page
from paxoskv.backup.read_ahead import ReadAhead
from paxoskv.backup.replacement import Finished
from paxoskv.backup.retrying import with_retries
from paxoskv.backup.users import read_users
from paxoskv.client.client import Client
from paxoskv.client.requests.rpc import call
from paxoskv.core.errors import NotReached
from paxoskv.wire import backup as wire


async def export(
    kv: Client,
    path: Path,
    report: Callable[[str], None],
    on_doubt: Callable[[str], None] = lambda reason: None,
    choose_target: Callable[[Finished], Path] | None = None,
    omits_users: bool = False,
) -> int:
    """Write every key to `path` and return their number. On any error, `path` is unchanged.

    `on_doubt` is called, with the reason, once it is clear that the backup may hold part of a transaction.
    `choose_target` is called last, and may name another file beside `path`. Either may raise to end the backup.
    """
    await _check_source(kv)
    header = await with_retries(partial(_make_header, kv))
    with contextlib.ExitStack() as files:
        draft, changes = files.enter_context(file.draft_of(path)), files.enter_context(temporary_changes(path))
        catch_up = CatchUp(kv, changes, report, on_doubt)
        try:
            await catch_up.begin()
            header = _with_doubt(header, catch_up.doubt)
            writer = file.Writer(draft.stream, header)
            scanned = await _copy_keys(kv, writer, catch_up, report)
            await catch_up.finish()
        finally:
            await catch_up.close()
        users = await with_retries(partial(read_users, kv, omits_users))
        # Check again: a scan silently omits keys once the read right for them is revoked.
        source = await _check_source(kv)
        trailer = writer.finish(max(scanned, source.collected, source.version_floor, catch_up.highest_version), users)
        if changes.has_values or catch_up.doubt != header.not_atomic_reason:
            reader = file.Reader(draft.stream, draft.path.name)
            draft = files.enter_context(file.draft_of(path))
            header = _with_doubt(header, catch_up.doubt)
            trailer = await _copy_with_changes(reader, file.Writer(draft.stream, header), changes, report)
        if choose_target is not None:
            draft = draft._replace(target=choose_target(Finished(header, trailer, source.version_floor)).resolve())
        draft.publish()
    return trailer.keys


def _with_doubt(header: file.Header, doubt: str) -> file.Header:
    return replace(header, atomic=not doubt, not_atomic_reason=doubt)


async def _copy_keys(kv: Client, writer: file.Writer, catch_up: CatchUp, report: Callable[[str], None]) -> int:
    """Scan into the file, and return the highest version bound of the pages."""
    highest = 0
    scan = ReadAhead(partial(read_checked_page, kv, awaits_decisions=catch_up.is_tracking), partial(find_splits, kv))
    async with contextlib.aclosing(scan.pages(catch_up.poll)) as pages:
        async for entries, _, bound in pages:
            highest = max(highest, bound)
            writer.add(entries)
            report(f"saved {writer.keys:,} keys")
    return highest


async def _copy_with_changes(
    scanned: file.Reader, writer: file.Writer, changes: Changes, report: Callable[[str], None]
) -> file.Trailer:
    entries = changes.apply(chain.from_iterable(scanned.blocks()))
    for first in entries:
        writer.add(chain([first], islice(entries, wire.BLOCK_KEYS_MAX)))
        report(f"wrote {writer.keys:,} keys to the final file")
        await asyncio.sleep(0)  # Lets Ctrl-C through.
    return writer.finish(scanned.trailer.highest_version, scanned.trailer.users)


async def _make_header(kv: Client) -> file.Header:
    statuses = await kv.status()
    # A node that is joining may not know the id yet.
    for status in sorted(statuses, key=lambda status: not status.get("cluster_id")):
        if "mode" in status:
            now_ms, cluster_id = versions.current_time_ms(statuses), status.get("cluster_id") or ""
            return file.Header(status["cluster"], status["mode"], now_ms, cluster_id=cluster_id)
    raise NotReached("no node reported its status; check the endpoints")


async def _check_source(kv: Client) -> wire.Source:
    """Raise unless the user may read every key and no restore is in progress."""
    return await call(kv, wire.SOURCE, None, wire.Source)
