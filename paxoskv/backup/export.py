"""Takes a backup of a serving cluster with a scan. Nodes of every release support that.

Transactions may commit during the scan. `catch_up` reads their keys again, and the file is then written a second time,
with those values. If that is not enough to hold each transaction wholly or not at all, the header says so.

The file must also bound the versions of deleted keys. Each page of the scan bounds those of the tombstones in its
range. A tombstone that a node collected before its page was read is covered by that node's floor, so the floors of a
quorum are read afterwards. Any node does that for the command. With nodes of 0.2.0 or earlier, the command asks each.
"""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable
from functools import partial
from itertools import chain, islice
from pathlib import Path

from msgspec.structs import replace

from paxoskv.backup import file, versions
from paxoskv.backup.catch_up import CatchUp
from paxoskv.backup.changes import Changes, temporary_changes
from paxoskv.backup.pages import find_splits, read_checked_page, read_page
from paxoskv.backup.read_ahead import ReadAhead
from paxoskv.backup.replacement import Finished
from paxoskv.backup.retrying import TRANSIENT, with_retries
from paxoskv.backup.users import read_users
from paxoskv.client.client import Client
from paxoskv.client.nodes.connection import CallsUnsupported
from paxoskv.client.requests.rpc import call
from paxoskv.core.cluster.quorum import is_majority
from paxoskv.core.errors import BadRequest, NotReached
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
    source = await _check_source(kv)
    if source.collected is None:
        # Fail now rather than after the scan.
        await _ask_nodes(source, partial(_reach, kv))
    header = await with_retries(partial(_make_header, kv))
    with contextlib.ExitStack() as files:
        draft, changes = files.enter_context(file.draft_of(path)), files.enter_context(temporary_changes(path))
        catch_up = CatchUp(kv, changes, report, on_doubt)
        try:
            await catch_up.begin()
            header = _with_doubt(header, catch_up.doubt)
            writer = file.Writer(draft.stream, header)
            scanned, is_complete = await _copy_keys(kv, source, writer, catch_up, report)
            await catch_up.finish()
        finally:
            await catch_up.close()
        users = await with_retries(partial(read_users, kv, omits_users))
        # Check again: a scan silently omits keys once the read right for them is revoked.
        source = await _check_source(kv)
        collected = source.collected
        if collected is None or not is_complete:
            read_bound = partial(_highest_version, kv, not is_complete, report)
            collected = max(await with_retries(partial(_ask_nodes, source, read_bound)), default=0)
        trailer = writer.finish(max(scanned, collected, source.version_floor, catch_up.highest_version), users)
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


async def _copy_keys(
    kv: Client, source: wire.Source, writer: file.Writer, catch_up: CatchUp, report: Callable[[str], None]
) -> tuple[int, bool]:
    """Scan into the file. Return the highest version bound of the pages, and whether every page had one."""
    highest, is_complete = 0, True
    if catch_up.is_tracking or source.checks_index:
        read = partial(read_checked_page, kv, awaits_decisions=catch_up.is_tracking)
        scan = ReadAhead(read, partial(find_splits, kv))
    else:
        scan = ReadAhead(lambda cursor, _: read_page(kv, cursor), None)
    async with contextlib.aclosing(scan.pages(catch_up.poll)) as pages:
        async for entries, _, bound in pages:
            highest, is_complete = max(highest, bound or 0), is_complete and bound is not None
            writer.add(entries)
            report(f"saved {writer.keys:,} keys")
    return highest, is_complete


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
    try:
        return await call(kv, wire.SOURCE, None, wire.Source)
    except CallsUnsupported:
        # A cluster with a node of version 0.1 has no users and has never been restored.
        return wire.Source((), 0)


async def _ask_nodes[T](source: wire.Source, question: Callable[[int], Awaitable[T]]) -> list[T]:
    """Return the answers of enough nodes to meet every quorum. Raises NotReached."""
    answers: dict[int, T] = {}

    async def ask(node: int) -> None:
        with contextlib.suppress(*TRANSIENT):
            answers[node] = await question(node)

    def unreached() -> list[tuple[int, ...]]:
        return [nodes for nodes in source.replica_sets if is_majority(nodes, set(nodes).difference(answers))]

    tasks = [asyncio.create_task(ask(node)) for node in {node for nodes in source.replica_sets for node in nodes}]
    try:
        pending = set(tasks)
        while pending and unreached():
            done, pending = await asyncio.wait(pending, return_when=asyncio.FIRST_COMPLETED)
            for task in done:
                task.result()
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
    for nodes in unreached():
        silent = [node for node in nodes if node not in answers]
        raise NotReached(
            f"with nodes of release 0.2.0 or earlier, a backup must reach at least half of nodes {list(nodes)}, but "
            f"{silent} did not answer; run it where their client ports can be reached, or upgrade the cluster"
        )
    return list(answers.values())


async def _reach(kv: Client, node: int) -> None:
    with contextlib.suppress(CallsUnsupported):  # A node of 0.1.0 has answered, too.
        await call(kv, "map", None, bytes, node=node)


async def _highest_version(kv: Client, reads_records: bool, report: Callable[[str], None], node: int) -> int:
    """Bound the versions of the node's collected tombstones and, with `reads_records`, of all its stored records."""
    highest = 0
    start: bytes | None = b"" if reads_records else None
    with contextlib.suppress(CallsUnsupported):
        try:
            highest = await call(kv, wire.FLOOR, None, int, node=node)
        except BadRequest:
            start = b""  # An older release reports its floor only after its records.
        while start is not None:
            report("reading the versions of deleted keys")
            part: wire.Versions = await call(kv, wire.VERSIONS, start, wire.Versions, node=node)
            highest, start = max(highest, part.highest), part.next_key
    return highest
