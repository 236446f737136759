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
from paxoskv.backup.file import Header, Users
from paxoskv.backup.replacement import Finished, choose_partial, describe_loss, remove_partials
from paxoskv.backup.restore import Restore, Restored
from paxoskv.backup.users import require_users, restore_users, should_restore_users, wait_until_protected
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
_PARTIAL: Final = "partial-backup"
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


def _refuse_together(first: str, second: str) -> None:
    if is_given(first) and is_given(second):
        raise click.UsageError(f"give either --{first} or --{second}".replace("_", "-"))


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


def _check_acceptable(header: Header, name: str, allows_non_atomic: bool, allows_incomplete: bool) -> None:
    """Raise unless the operator has accepted each weakness that the file is marked with."""
    needed = {}
    if (header.atomic is False or header.salvaged) and not allows_non_atomic:
        needed["--allow-non-atomic"] = "may hold part of a transaction"
    if (header.missing_slots or header.damaged) and not allows_incomplete:
        needed["--allow-incomplete"] = "may lack keys or have stale values"
    if needed:
        raise StorageError(
            f"{name} is intact, but {' and '.join(needed.values())}; add {' '.join(needed)} to accept it"
        )


@click.command(short_help="Save every key to a file.")
@click.argument("file", type=_FILE, callback=_output_file)
@click.option("--allow-non-atomic", is_flag=True, help="Accept a backup that may hold part of a transaction.")
@click.option("--require-atomic", is_flag=True, help="Do not save such a backup even as FILE.partial.")
@click.option("--without-users", is_flag=True, help="Leave out the cluster's users. This needs no admin right.")
@click.option("-y", "--yes", is_flag=True, help="Replace a FILE that may have data which the cluster lacks.")
@endpoints_option
@timeout_option
@_json_option
def backup(
    file: Path,
    allow_non_atomic: bool,
    require_atomic: bool,
    without_users: bool,
    yes: bool,
    endpoints: str,
    timeout: float,
    as_json: bool,
) -> None:
    """Save every key, with its value, expiry and version, and the users to FILE. The cluster keeps serving.

    The backup holds each transaction wholly or not at all, but is not a snapshot of one moment. You need the read
    right for all keys, and the admin right to save the users with their rights and password hashes. Only its owner can
    read FILE. An existing FILE is replaced only once the new backup is complete.

    A weaker backup is saved as FILE.partial, FILE is left as it is, and the command exits with 3. That happens if the
    backup may hold part of a transaction, for example because a node is down, or if it lacks the cluster's users. It
    also happens if FILE has keys or users and the cluster has none, or if FILE is of another cluster or cannot be
    read; on a terminal, the command asks in those cases.

    \b
    Examples:
        paxoskv backup monday.backup
        paxoskv backup monday.backup --allow-non-atomic
    """
    _refuse_together("allow_non_atomic", "require_atomic")
    name = click.format_filename(file)
    saved: Finished | None = None
    target, objection = file, ""

    def record_doubt(reason: str) -> None:
        if require_atomic:
            raise Unavailable(f"the backup could hold part of a transaction, because {reason}; nothing was saved")
        warn(f"{_NOT_ATOMIC}: {reason}")

    def choose_target(new: Finished) -> Path:
        nonlocal saved, target, objection
        needed = {}
        if not new.header.atomic and not allow_non_atomic:
            needed["--allow-non-atomic"] = "the new backup may hold part of a transaction"
        if new.trailer.users.omitted_reason and not without_users:
            needed["--without-users"] = "the new backup lacks the cluster's users"
        if not yes and (loss := describe_loss(file, new)):
            if needed or as_json or not can_ask():
                needed["--yes"] = loss
            else:
                require_consent(f"{name}: {loss}. Replace it?", f"{name} is unchanged")
        saved = new
        if needed:
            target = choose_partial(file, new)
            reasons = ", and ".join(needed.values())
            remedy = "use another name" if list(needed) == ["--yes"] else "remove the cause"
            objection = f"{name} was not written, because {reasons}; {remedy}, or add {' '.join(needed)}"
        return target

    async def run() -> None:
        async with connect(endpoints, timeout=timeout) as kv:
            await export(kv, file, _Progress(), record_doubt, choose_target, without_users)

    run_until_sigterm(run())
    assert saved is not None
    doubt = saved.header.not_atomic_reason
    remark = " (consistent per key only)" if doubt else ""
    # With --json, the one object describes both the error and the partial file.
    error = {"error": _PARTIAL, "definite": True, "message": objection} if objection else {}
    _print_saved(target, saved.trailer.keys, saved.trailer.users, doubt, as_json, remark, **error)
    if objection:
        say(f"{_PARTIAL}: {objection}", err=True)
        raise SystemExit(DEFINITE_ERROR)
    remove_partials(file, saved)


@click.command(short_help="Load a backup into an empty cluster.")
@click.argument("file", required=False, type=FilePath(exists=True, dir_okay=False), callback=_regular_file)
@click.option("--with-users", is_flag=True, help="Restore the users even if the cluster has its own.")
@click.option("--without-users", is_flag=True, help="Restore only the keys, even if anyone can then use them.")
@click.option("--abandon", is_flag=True, help="End an unfinished restore, and keep its keys. Takes no FILE.")
@click.option("--dry-run", is_flag=True, help="Only verify the file. Needs no cluster.")
@click.option("--allow-non-atomic", is_flag=True, help="Accept a FILE that may hold part of a transaction.")
@click.option("--require-atomic", is_flag=True, help="Also refuse a FILE that is too old to say whether it does.")
@click.option("--allow-incomplete", is_flag=True, help="Accept a salvaged FILE that lacks slots or skipped damage.")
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
    without_users: bool,
    abandon: bool,
    dry_run: bool,
    allow_non_atomic: bool,
    require_atomic: bool,
    allow_incomplete: bool,
    version_floor: int,
    endpoints: str,
    timeout: float,
    as_json: bool,
) -> None:
    """Load the backup FILE into a running, empty cluster of any mode and size. You need the admin right.

    The whole file is verified before anything is written. After an interruption, run the command again to continue,
    or give up with --abandon. New versions are above those of the old cluster, so fencing tokens stay valid. Exits
    with 3 if FILE is damaged or needs an --allow option, and with 4 if the restore is incomplete.

    A cluster without users gets those of FILE before any key. That needs the login of one of FILE's admins in
    PAXOSKV_USER and PAXOSKV_PASSWORD. The command writes nothing if it would leave out one of FILE's users, or open
    keys that may have needed a login.

    \b
    Examples:
        paxoskv restore monday.backup
        paxoskv restore monday.backup --dry-run
        paxoskv restore salvaged.backup --allow-non-atomic
        paxoskv restore --abandon
    """
    _refuse_together("with_users", "without_users")
    _refuse_together("allow_non_atomic", "require_atomic")
    if abandon:
        has_options = with_users or without_users or dry_run or allow_non_atomic or require_atomic or allow_incomplete
        if file is not None or has_options or is_given("version_floor"):
            raise click.UsageError("--abandon takes no FILE, and no option that concerns one")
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
                raise StorageError(f"{doubt}; --require-atomic therefore refuses {name}")
            warn(doubt)
        _warn_if_salvaged(header)
        if header.damaged:
            warn("the salvage skipped damaged data; its report says whether keys are stale or lost")
        _check_acceptable(header, name, allow_non_atomic, allow_incomplete)
        if with_users:
            require_users(trailer.users)
        if header.salvaged and trailer.users.count and not without_users:
            warn(backup_users.SALVAGED)
        if dry_run:
            fields = msgspec.to_builtins(header) | {"keys": trailer.keys, "highest_version": trailer.highest_version}
            fields |= backup_users.json_fields(trailer.users)
            click.echo(json.dumps(fields) if as_json else f"{name} is intact and has {count_keys(trailer.keys)}")
            backup_users.print_contents(trailer.users, as_json)
            return
        try:
            loading = _load(verified, with_users, without_users, version_floor, endpoints, timeout)
            result, users = run_until_sigterm(loading)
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
    verified: Restore, with_users: bool, without_users: bool, version_floor: int, endpoints: str, timeout: float
) -> tuple[Restored, wire.RestoredUsers | None]:
    """Restore the users, if they are needed, and then the keys. Warnings come first, in case of an interruption."""
    trailer, users = verified.contents.trailer, None
    connect_as = partial(connect, endpoints, timeout=timeout)
    if with_users or (not without_users and await should_restore_users(connect_as, trailer.users)):
        choose_version_floor(trailer.highest_version, 0, version_floor)  # Refuse before any user is added.
        users = await restore_users(connect_as, verified.contents)
        backup_users.warn_after_merge(users)
    async with connect_as() as kv:
        if not without_users and trailer.users.needed_login:
            members = ClusterMap.decode(await call(kv, "map", None, bytes)).ids
            async with connect_as(user="") as anonymous:
                await wait_until_protected(anonymous, members)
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
    and so may hold part of a transaction. Load it into a new cluster with `paxoskv restore --allow-non-atomic`. Exits
    with 3 if a directory is damaged or has blank keys, unless you add --skip-damaged, and always if a later release
    wrote it. A directory that has lost votes is used only for keys that no other one covers.

    \b
    Examples:
        paxoskv salvage data/node-1 data/node-4 --out salvaged.backup
    """
    # Imported here because it loads both engines.
    from paxoskv.backup.salvage import SKIP_DAMAGED
    from paxoskv.backup.salvage import salvage as salvage_directories
    from paxoskv.server.monitoring.view import name_nodes

    try:
        result = run_until_sigterm(salvage_directories(directories, out, _Progress(), skip_damaged))
    except OSError as error:
        if not skip_damaged and Path(error.filename or "").parent in directories:
            error.strerror = f"{error.strerror} ({SKIP_DAMAGED})"
        raise
    print_outdated(result)
    print_damage(result)
    if result.missing_nodes:
        warn(f"no usable data directory was given for {name_nodes(result.missing_nodes)}")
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
