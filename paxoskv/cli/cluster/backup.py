"""`paxoskv backup`, `restore`, `salvage` and `compact`."""

import asyncio
import json
import time
from functools import partial
from pathlib import Path
from typing import Final

import click
import msgspec

from paxoskv import Client, connect
from paxoskv.backup.abandon import abandon_restore
from paxoskv.backup.export import export
from paxoskv.backup.file import Header, Users, keep_previous, may_have_keys
from paxoskv.backup.restore import Restore, Restored
from paxoskv.backup.users import is_open, require_users, restore_users
from paxoskv.backup.versions import EXACT_DOUBLE_MAX, choose_version_floor
from paxoskv.cli import DEFINITE_ERROR, check_writable, is_given, json_option
from paxoskv.cli.cluster import backup_users
from paxoskv.cli.cluster.salvage_report import damage_fields, describe_slots, print_damage, print_outdated
from paxoskv.cli.data.keys import endpoints_option, escaped, timeout_option
from paxoskv.cli.data.progress import count_keys
from paxoskv.cli.ending import interrupt_on_sigterm, run_until_sigterm
from paxoskv.cli.params import FilePath
from paxoskv.cli.questions import can_ask, require_consent
from paxoskv.cli.streams import say, warn
from paxoskv.client.requests.rpc import call
from paxoskv.core.cluster.map import ClusterMap
from paxoskv.core.errors import BadRequest, PaxosKVError, PermissionDenied, StorageError, Unavailable
from paxoskv.wire import backup as wire

_PROGRESS_INTERVAL_S: Final = 2.0
_COMPACT_TIMEOUT_S: Final = 3600.0
_NOT_ATOMIC: Final = "the backup is consistent per key only, and may hold part of a transaction"
_FILE: Final = FilePath(dir_okay=False)
_json_option: Final = json_option("Print the result or error as JSON.")


class _Progress:
    """Prints a line to standard error at intervals, so quick commands stay silent."""

    def __init__(self) -> None:
        self._printed_at = time.monotonic()

    def __call__(self, text: str) -> None:
        if time.monotonic() - self._printed_at >= _PROGRESS_INTERVAL_S:
            self._printed_at = time.monotonic()
            say(f"{text} ...", err=True)


def _regular_file(context: click.Context, parameter: click.Parameter, path: Path | None) -> Path | None:
    """Refuse pipes and devices: a backup is renamed into place, and a restore reads it twice."""
    if path is not None and path.exists() and not path.is_file():
        raise click.BadParameter(f"{path} is not a regular file")
    return path


def _output_file(context: click.Context, parameter: click.Parameter, path: Path) -> Path | None:
    check_writable(context, parameter, path)
    return _regular_file(context, parameter, path)


def _print_saved(
    path: Path, keys: int, users: Users, doubt: str, as_json: bool, remark: str = "", **details: object
) -> None:
    """`doubt` says why the file may hold part of a transaction."""
    fields = {"file": str(path), "keys": keys, "bytes": path.stat().st_size}
    fields |= {"atomic": not doubt, "not_atomic_reason": doubt, **backup_users.json_fields(users), **details}
    click.echo(json.dumps(fields) if as_json else f"saved {count_keys(keys)} to {click.format_filename(path)}{remark}")
    backup_users.print_contents(users, as_json)


def _describe_doubt(header: Header) -> str:
    """Say why a file may hold part of a transaction, or return nothing."""
    if header.atomic is None:
        return "an older release wrote the backup; if its cluster ran transactions, it may hold parts of them"
    return "" if header.atomic else f"{_NOT_ATOMIC}: {escaped(header.not_atomic_reason.encode())}"


def _warn_if_salvaged(header: Header) -> None:
    if header.salvaged:
        warn("salvaged data may lack writes and deletes that reached only lost nodes, or include unacknowledged ones")
    if header.missing_slots:
        warn(f"keys are missing: no complete replica survives for {describe_slots(header.missing_slots)}")


@click.command(short_help="Save every key to a file.")
@click.argument("file", type=_FILE, callback=_output_file)
@click.option("-y", "--yes", is_flag=True, help="Replace a FILE that has keys even if the cluster has none.")
@click.option(
    "--require-atomic", is_flag=True, help="Fail rather than save a file that may hold part of a transaction."
)
@endpoints_option
@timeout_option
@_json_option
def backup(file: Path, yes: bool, require_atomic: bool, endpoints: str, timeout: float, as_json: bool) -> None:
    """Save every key, with its value, expiry and version, to FILE. The cluster keeps serving.

    The backup holds each transaction wholly or not at all, but is not a snapshot of one moment. If that cannot be
    ensured, for example because a node is down, the command warns and marks FILE as consistent per key only.

    You need the read right for all keys. An admin's backup also has the users, with their rights and password hashes.
    Only its owner can read FILE. An existing FILE is replaced only once the new backup is complete.

    If the cluster is empty and FILE has keys, the command asks first on a terminal. Otherwise, and with --json, it
    warns and keeps the old file as FILE.previous.

    \b
    Examples:
        paxoskv backup monday.backup
        paxoskv backup monday.backup --require-atomic
    """
    doubt, users = "", Users(exist=None)

    def record_users(found: Users) -> None:
        nonlocal users
        users = found

    def record_doubt(reason: str) -> None:
        nonlocal doubt
        if require_atomic:
            raise Unavailable(f"the backup could hold part of a transaction, because {reason}; nothing was saved")
        doubt = reason
        warn(f"{_NOT_ATOMIC}: {reason}")

    def protect_previous() -> None:
        if yes or not may_have_keys(file):
            return
        name = click.format_filename(file)
        problem = f"the cluster is empty, but the backup in {name} is not"
        if can_ask() and not as_json:
            require_consent(f"{problem}. Replace it?", f"{name} is unchanged")
        else:
            warn(f"{problem}; it is kept as {click.format_filename(keep_previous(file))}")

    async def run() -> int:
        async with connect(endpoints, timeout=timeout) as kv:
            return await export(kv, file, _Progress(), protect_previous, record_doubt, record_users)

    keys = run_until_sigterm(run())
    _print_saved(file, keys, users, doubt, as_json, " (consistent per key only)" if doubt else "")


@click.command(short_help="Load a backup into an empty cluster.")
@click.argument("file", required=False, type=FilePath(exists=True, dir_okay=False), callback=_regular_file)
@click.option("--with-users", is_flag=True, help="Also restore the users and their rights, before any key.")
@click.option("--abandon", is_flag=True, help="End an unfinished restore, and keep its keys. Takes no FILE.")
@click.option("--dry-run", is_flag=True, help="Only verify the file. Needs no cluster.")
@click.option("--require-atomic", is_flag=True, help="Refuse a FILE that may hold part of a transaction.")
@click.option(
    "--version-floor",
    type=click.IntRange(0, wire.VERSION_FLOOR_MAX),
    default=0,
    metavar="VERSION",
    help="Also keep all new versions above this one.",
)
@endpoints_option
@timeout_option
@_json_option
def restore(
    file: Path | None,
    with_users: bool,
    abandon: bool,
    dry_run: bool,
    require_atomic: bool,
    version_floor: int,
    endpoints: str,
    timeout: float,
    as_json: bool,
) -> None:
    """Load the backup FILE into a running, empty cluster of any mode and size. You need the admin right.

    The whole file is verified before anything is written. After an interruption, run the command again to continue,
    or give up with --abandon. New versions are above those of the old cluster, so fencing tokens stay valid. Exits
    with 3 if FILE is damaged, and with 4 if the restore is incomplete.

    The cluster keeps its own users, and --with-users adds the others from FILE. If it has none yet, that option needs
    the login of one of FILE's admins in PAXOSKV_USER and PAXOSKV_PASSWORD.

    \b
    Examples:
        paxoskv restore monday.backup
        paxoskv restore monday.backup --with-users
        paxoskv restore monday.backup --dry-run
        paxoskv restore --abandon
    """
    if abandon:
        if file is not None or with_users or dry_run or require_atomic or is_given("version_floor"):
            raise click.UsageError(
                "--abandon takes no FILE, --with-users, --dry-run, --require-atomic or --version-floor"
            )
        _abandon_restore(endpoints, timeout, as_json)
        return
    if file is None:
        raise click.UsageError("Missing argument 'FILE'.")
    name = click.format_filename(file)

    with file.open("rb") as stream, interrupt_on_sigterm():
        verified = Restore(stream, name, _Progress())
        header, trailer = verified.contents.header, verified.contents.trailer
        if doubt := _describe_doubt(header):
            if require_atomic:
                raise StorageError(f"{doubt}; omit --require-atomic to accept {name}")
            warn(doubt)
        _warn_if_salvaged(header)
        if header.damaged:
            warn("the salvage skipped damaged data; its report says whether keys are stale or lost")
        if with_users:
            require_users(trailer.users)
            if header.salvaged:
                warn(backup_users.SALVAGED)
        if dry_run:
            fields = msgspec.to_builtins(header) | {"keys": trailer.keys, "highest_version": trailer.highest_version}
            fields |= backup_users.json_fields(trailer.users)
            click.echo(json.dumps(fields) if as_json else f"{name} is intact and has {count_keys(trailer.keys)}")
            if backup_users.may_have_existed(verified.contents):
                backup_users.print_contents(trailer.users, as_json)
            return
        try:
            result, users = run_until_sigterm(_load(verified, with_users, version_floor, endpoints, timeout))
        except KeyboardInterrupt:
            warn("the restore is incomplete; run it again to continue, or run `paxoskv restore --abandon`")
            raise
    if result.version_floor >= EXACT_DOUBLE_MAX:
        warn("versions now exceed 2^53; do not store them as floating-point numbers")
    skipped = f"; skipped {result.expired:,} that had expired" if result.expired else ""
    fields = result._asdict() | {"atomic": header.atomic, "not_atomic_reason": header.not_atomic_reason}
    text = f"restored {count_keys(result.keys - result.expired)}{skipped}"
    fields |= backup_users.json_fields(trailer.users) | {"restored_users": 0, "kept_users": []}
    if users is not None:
        count = trailer.users.count - len(users.kept)
        fields |= {"restored_users": count, "kept_users": users.kept}
        text = "the keys were already restored" if users.keys_already_restored else text
        text += f"\nrestored {backup_users.count_users(count)}"
    click.echo(json.dumps(fields) if as_json else text)


async def _load(
    verified: Restore, with_users: bool, version_floor: int, endpoints: str, timeout: float
) -> tuple[Restored, wire.RestoredUsers | None]:
    """Restore the users, if they are wanted, and then the keys. Warnings come first, in case of an interruption."""
    trailer, users = verified.contents.trailer, None
    if with_users:
        choose_version_floor(trailer.highest_version, 0, version_floor)  # Refuse before any user is added.
        users = await restore_users(partial(connect, endpoints, timeout=timeout), verified.contents)
        backup_users.warn_after_merge(users)
    async with connect(endpoints, timeout=timeout) as kv:
        if users is None and backup_users.may_have_existed(verified.contents) and await is_open(kv):
            backup_users.warn_of_open_cluster(trailer.users)
        if users is not None and users.keys_already_restored:
            floor = ClusterMap.decode(await call(kv, "map", None, bytes)).version_floor
            if floor < version_floor:
                warn("--version-floor was not applied, because the keys were already restored")
            return Restored(trailer.keys, expired=0, resumed_at=trailer.keys, version_floor=floor), users
        return await verified.run(kv, version_floor), users


def _abandon_restore(endpoints: str, timeout: float, as_json: bool) -> None:
    async def run() -> wire.RestoreProgress:
        async with connect(endpoints, timeout=timeout) as kv:
            return await abandon_restore(kv, _Progress())

    try:
        last = run_until_sigterm(run())
    except KeyboardInterrupt:
        warn("the restore may still be writing; run `paxoskv restore --abandon` again")
        raise
    if as_json:
        click.echo(json.dumps({"abandoned": last.abandoned, "keys": last.keys if last.abandoned else 0}))
    elif last.abandoned:
        click.echo("the restore was abandoned; the keys restored so far are kept")
        click.echo(f"to restore again, first remove every key of the cluster: {wire.DELETE_ALL_KEYS}")
    else:
        click.echo("no restore is unfinished")


@click.command(short_help="Make a backup from surviving data directories.")
@click.argument(
    "directories",
    metavar="DIR...",
    nargs=-1,
    required=True,
    type=FilePath(exists=True, file_okay=False, readable=False),
)
@click.option(
    "-o",
    "--out",
    type=_FILE,
    default="salvaged.backup",
    show_default=True,
    callback=_output_file,
    help="Backup file to create. It must not exist.",
)
@click.option("--skip-damaged", is_flag=True, help="Skip damaged data, use other copies, and report the affected keys.")
@_json_option
def salvage(directories: tuple[Path, ...], out: Path, skip_damaged: bool, as_json: bool) -> None:
    """Make a backup from the data directories of stopped nodes, when the quorum is lost for good.

    Give every directory that survives; none is changed. The backup may lack writes that reached only the lost nodes,
    and so may hold part of a transaction. Load it into a new cluster with `paxoskv restore`. Exits with 3 if a
    directory is damaged, unless you add --skip-damaged, and always if a later release wrote it. A directory that has
    lost votes is used only for keys that no other one covers.

    \b
    Examples:
        paxoskv salvage data/node-1 data/node-4 --out salvaged.backup
    """
    # Imported here because it loads both engines.
    from paxoskv.backup.salvage import SKIP_DAMAGED
    from paxoskv.backup.salvage import salvage as salvage_directories

    if out.exists():
        raise click.UsageError(f"{out} exists and may be the better backup; give another --out")
    try:
        result = run_until_sigterm(salvage_directories(directories, out, _Progress(), skip_damaged))
    except OSError as error:
        if not skip_damaged and Path(error.filename or "").parent in directories:
            error.strerror = f"{error.strerror} ({SKIP_DAMAGED})"
        raise
    print_outdated(result)
    print_damage(result)
    if result.missing_nodes:
        warn(f"no usable data directory was given for these nodes: {', '.join(map(str, result.missing_nodes))}")
    is_unfinished = result.last_restore is not None and not result.last_restore.finished
    is_abandoned = result.last_restore is not None and result.last_restore.abandoned
    if is_abandoned:
        warn("the last restore into this cluster was abandoned, so it may have had only part of that backup")
    if is_unfinished:
        warn("keys may be missing: a restore into this cluster had not finished; prefer the original backup")
    if not result.is_restore_known:
        warn(
            "it is unknown whether a restore into this cluster was unfinished, because the record of restores is "
            "damaged or lost; if one was, keys are missing, so prefer the original backup"
        )
    warn(_describe_doubt(result.header))
    _warn_if_salvaged(result.header)
    _print_saved(
        out,
        result.keys,
        result.users,
        result.header.not_atomic_reason,
        as_json,
        remark="",
        nodes=result.nodes,
        missing_nodes=result.missing_nodes,
        unfinished_restore=is_unfinished,
        abandoned_restore=is_abandoned,
        unknown_restore=not result.is_restore_known,
        missing_slots=result.header.missing_slots,
        **damage_fields(result),
    )


@click.command(short_help="Return free disk space to the file system.")
@click.option("--node", "nodes", type=int, metavar="ID", multiple=True, help="Compact only this node. May be repeated.")
@endpoints_option
@timeout_option
@_json_option
def compact(nodes: tuple[int, ...], endpoints: str, timeout: float, as_json: bool) -> None:
    """Return the space of deleted keys to the file system, one node at a time. You need the admin right.

    Nodes keep serving, but their writes may stall. Each needs free space for twice its live data. Exits with 3 if some
    node could not be compacted.

    \b
    Examples:
        paxoskv compact
        paxoskv compact --node 2
    """
    results = run_until_sigterm(_compact_nodes(nodes, endpoints, timeout, as_json))
    if as_json:
        click.echo(json.dumps({"nodes": results}))
    if any("error" in result for result in results):
        raise SystemExit(DEFINITE_ERROR)


async def _compact_nodes(
    nodes: tuple[int, ...], endpoints: str, timeout: float, quiet: bool
) -> list[dict[str, object]]:
    results: list[dict[str, object]] = []
    async with connect(endpoints, timeout=timeout) as kv:
        members = ClusterMap.decode(await call(kv, "map", None, bytes)).ids
        if unknown := set(nodes).difference(members):
            raise BadRequest(f"node {min(unknown)} is not a member; see `paxoskv member list`")
        for node in nodes or members:
            try:
                done = await _compact_node(kv, node)
            except PermissionDenied:
                raise
            except PaxosKVError as error:
                warn(f"node {node} was not compacted: {error}")
                results.append({"node": node, "error": error.code, "message": str(error)})
            else:
                results.append(msgspec.to_builtins(done))
                if not quiet:
                    say(f"node {node}: {done.bytes_before / 1e6:,.1f} MB -> {done.bytes_after / 1e6:,.1f} MB")
    return results


async def _compact_node(kv: Client, node: int) -> wire.Compacted:
    """Wait for a compaction as long as the node keeps answering other calls within the normal timeout."""
    task = asyncio.create_task(call(kv, wire.COMPACT, None, wire.Compacted, node=node, timeout=_COMPACT_TIMEOUT_S))
    report = _Progress()
    try:
        while not task.done():
            await call(kv, "map", None, bytes, node=node)
            report(f"compacting node {node}")
            await asyncio.wait([task], timeout=_PROGRESS_INTERVAL_S)
        return task.result()
    finally:
        task.cancel()
