"""Builds a backup from the data directories of a cluster that has lost its quorum. The directories are only read.

A node that rejoins after damage moves its files into a subdirectory, and only then copies the keys. If the cluster
fails in between, the subdirectory may hold the last copy of a write, even if its node is no member any more. So
`--skip-damaged` reads the subdirectories too, unless the directory itself shows that the rejoin has finished.
"""

import contextlib
import os
import shutil
import tempfile
import time
from collections.abc import Callable, Collection, Iterator, Sequence
from itertools import combinations, groupby, permutations, product
from pathlib import Path
from typing import Final, NamedTuple

import msgspec

from paxoskv.backup import file
from paxoskv.backup.log_pieces import LogPieces, Position
from paxoskv.backup.merge import DamagedKey, Merge
from paxoskv.backup.survivor import RaftSurvivor, Survivor, open_copy
from paxoskv.core.errors import ConfigurationError, StorageError
from paxoskv.core.slots import SLOTS
from paxoskv.core.system_keys import RESTORE_KEY, USERS_KEY
from paxoskv.server.auth.user_store import has_seen_users
from paxoskv.storage import errors
from paxoskv.storage.directory import damaged_files, datafile, locking
from paxoskv.wire.backup import RestoreProgress
from paxoskv.wire.security.users import UserTable

SKIP_DAMAGED: Final = "Add --skip-damaged to use what is readable and get a report of the rest."
_SCRATCH_PREFIX: Final = ".paxoskv-salvage-"


class DamagedDirectory(NamedTuple):
    """A directory that was used only in part, or not at all."""

    directory: Path
    problems: list[str]
    is_skipped: bool
    has_unnamed: bool
    """Whether the damage may extend to keys that cannot be named."""


class OutdatedDirectory(NamedTuple):
    """A directory that has lost votes."""

    directory: Path
    evidence: str
    used_slots: tuple[tuple[int, int], ...]
    """Inclusive ranges of the slots for which it was used, because no other directory has them."""


class JoinedLog(NamedTuple):
    """How far the Raft log reaches after gaps in journals were filled."""

    last_index: int
    is_newest: bool
    """Whether no directory shows a more recent entry or snapshot."""
    discarded_entries: int
    """Readable entries that are more recent, but that no readable entries link to the log."""
    discarded_operations: int


class Salvaged(NamedTuple):
    """The outcome of a salvage."""

    header: file.Header
    keys: int
    nodes: list[int]
    missing_nodes: list[int]
    last_restore: RestoreProgress | None
    is_restore_known: bool
    """False if `last_restore` may be missing or outdated. No other system record decides which keys are saved."""
    damaged_directories: list[DamagedDirectory]
    damaged_keys: list[DamagedKey]
    uncertain_slots: tuple[tuple[int, int], ...]
    """Inclusive ranges of slots in which unnamed keys may be missing, stale or resurrected."""
    joined_log: JoinedLog | None
    """None unless a Raft journal is damaged."""
    outdated_directories: list[OutdatedDirectory]
    unverified_directories: list[Path]
    """Those in which a stale row would have gone unnoticed."""
    users: file.Users


async def salvage(
    directories: Sequence[Path], path: Path, report: Callable[[str], None], skips_damage: bool = False
) -> Salvaged:
    """Write the newest surviving value of every key to the new file `path`. Temporary copies are made beside it."""
    _check_unused(path)
    parents = [each for each in directories if skips_damage and _list_kept(each)]
    # A crash may have come before the successor had any files.
    directories = [each for each in directories if not (each in parents and _is_vacated(each))]
    _check_paths(directories, path, skips_damage)
    unfinished = [each for each in parents if not await _has_finished_rejoin(each, path, report)]
    kept = {each.resolve(): each for parent in unfinished for each in _list_kept(parent)}
    directories = [*[each for each in directories if each.resolve() not in kept], *kept.values()]
    _check_paths(directories, path, skips_damage)
    try:
        return await _salvage(directories, list(kept.values()), path, report, skips_damage)
    except StorageError as error:
        raise StorageError(str(error).replace(errors.RESTORE_OR_REPLACE, SKIP_DAMAGED)) from error


def _list_kept(directory: Path) -> list[Path]:
    """Return the subdirectories that hold a database from before a rejoin."""
    with contextlib.suppress(OSError):  # Reading the directory itself reports this.
        return [each for each in damaged_files.list_complete(directory) if not _is_vacated(each)]
    return []


async def _has_finished_rejoin(directory: Path, path: Path, report: Callable[[str], None]) -> bool:
    """Whether the directory's node has copied all its keys. If damage leaves that in doubt, it has not."""
    if _is_vacated(directory):
        return False
    report(f"checking the rejoin of {directory}")
    with (
        contextlib.suppress(OSError, StorageError, AssertionError),  # Salvage itself reports these.
        locking.lock_for_reading(directory),
        tempfile.TemporaryDirectory(prefix=_SCRATCH_PREFIX, dir=path.parent) as scratch,
    ):
        async with open_copy(directory, Path(scratch), skips_damage=True, report=report) as survivor:
            await survivor.recover()
            return survivor.has_finished_joining and not survivor.damage.has_unnamed
    return False


def _is_vacated(directory: Path) -> bool:
    return not any([damaged_files.locate(directory, name).exists() for name in (datafile.FILE, datafile.JOURNAL)])


async def _salvage(
    directories: Sequence[Path], kept: Sequence[Path], path: Path, report: Callable[[str], None], skips_damage: bool
) -> Salvaged:
    skipped: list[DamagedDirectory] = []

    @contextlib.contextmanager
    def skipping(directory: Path, *kinds: type[Exception]) -> Iterator[None]:
        try:
            yield
        except kinds as error:
            if not skips_damage or isinstance(error, errors.NeedsNewerRelease):
                raise
            problem = errors.without_remedy(error) if isinstance(error, StorageError) else f"{directory}: {error!r}"
            skipped.append(DamagedDirectory(directory, [problem], is_skipped=True, has_unnamed=True))

    async with contextlib.AsyncExitStack() as stack:
        locked, opened, survivors = [], [], []
        for directory in directories:
            with skipping(directory, OSError):
                stack.enter_context(locking.lock_for_reading(directory))
                locked.append(directory)
        scratch = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix=_SCRATCH_PREFIX, dir=path.parent)))
        for index, directory in enumerate(locked):
            report(f"copying {directory}")
            with skipping(directory, StorageError):
                copy = open_copy(directory, scratch / str(index), skips_damage, report)
                opened.append(await stack.enter_async_context(copy))
        for first, second in combinations(opened, 2):
            _check_same_cluster(first, second)
        _find_lost_votes(opened)
        # An outdated log may have other entries under the same term and index.
        sharing = [each for each in opened if not each.lost_votes] or opened
        pieces = None
        if any(isinstance(each, RaftSurvivor) and each.damage.has_lost_changes for each in sharing):
            pieces, opened = LogPieces(), [each for each in opened if each not in sharing]
            for survivor in sharing:
                assert isinstance(survivor, RaftSurvivor)
                report(f"reading the log of {survivor.directory}")
                with skipping(survivor.directory, StorageError):
                    await survivor.share_log(pieces)
                    opened.append(survivor)
        for survivor in opened:
            report(f"replaying the journal of {survivor.directory}")
            # The engine's invariants need not hold once records are missing.
            kinds = (StorageError, AssertionError) if survivor.damage.problems else (StorageError,)
            with skipping(survivor.directory, *kinds):
                await survivor.recover()
                survivors.append(survivor)
        if not survivors:
            raise StorageError(f"no directory is readable: {'; '.join(each.problems[0] for each in skipped)}")
        newest = Merge(survivors, has_unreadable=False).newest.cluster_map
        former = [each for each in survivors if each.directory in kept and each.node not in newest.ids]
        survivors = [each for each in survivors if each not in former]
        for each in survivors:
            if not skips_damage and not each.has_finished_joining and _list_kept(each.directory):
                raise StorageError(f"{each.directory} has not finished its rejoin after damage. {SKIP_DAMAGED}")
        return await _write_backup(survivors, former, skipped, pieces, path, report)


def _check_unused(path: Path) -> None:
    if path.exists():
        raise ConfigurationError(f"{path} exists and may be the better backup; give another --out")


def _check_paths(directories: Sequence[Path], path: Path, skips_damage: bool) -> None:
    size = 0
    for directory in directories:
        if path.resolve().is_relative_to(directory.resolve()):
            raise ConfigurationError(f"{path} is inside {directory}, which must stay unchanged; write it elsewhere")
        try:
            names = [name for name in os.listdir(directory) if "paxoskv." in name]
            paths = [damaged_files.locate(directory, name) for name in (*names, datafile.FILE, datafile.JOURNAL)]
            sizes = {each.name: each.stat().st_size for each in paths if each.name in names or each.exists()}
        except OSError as error:
            if skips_damage:
                continue
            raise ConfigurationError(f"{directory} cannot be read ({error.strerror}). {SKIP_DAMAGED}") from None
        if datafile.FILE not in sizes and datafile.JOURNAL not in sizes and not _list_kept(directory):
            raise ConfigurationError(f"{directory} is not a node's data directory: it has no {datafile.FILE}")
        if datafile.FILE not in sizes and not skips_damage:
            raise ConfigurationError(f"{directory} has lost its {datafile.FILE}. {SKIP_DAMAGED}")
        size += sum(sizes.values())
    # Storage waits on a full disk instead of failing. The copies grow by their journals, and the backup needs room too.
    if shutil.disk_usage(path.parent).free < 2 * size:
        raise StorageError(f"salvage needs {2 * size / 1e6:,.0f} MB of free space beside {path}; write it elsewhere")


def _check_same_cluster(first: Survivor, second: Survivor) -> None:
    ours, theirs = _cluster_facts(first), _cluster_facts(second)
    for name, value in ours.items():
        if value and theirs.get(name) and value != theirs[name]:
            raise ConfigurationError(
                f"{first.directory} and {second.directory} belong to different clusters: the {name} differs"
            )
    if first.node == second.node:
        raise ConfigurationError(
            f"{first.directory} and {second.directory} are both node {first.node}; give only the newer one"
        )


def _find_lost_votes(survivors: Sequence[Survivor]) -> None:
    """Judge the unmarked directories as their nodes would have, had they met (V3)."""
    for witness, other in permutations([each for each in survivors if not each.lost_votes], 2):
        if (loss := witness.find_loss(other)) and not other.find_loss(witness):
            other.lost_votes = f"according to node {witness.node}, {loss}"
    # A node that joined the restored ones, or returned to them without knowing better, has their history.
    outdated = [each for each in survivors if each.lost_votes]
    witnesses = [each for each in survivors if not each.lost_votes and any(map(each.find_loss, outdated))]
    for each, restored, witness in product(survivors, outdated, witnesses):
        if not each.lost_votes and each not in witnesses and each.has_followed(restored, witness):
            each.lost_votes = f"it ran with node {restored.node} after that was restored"


def _cluster_facts(survivor: Survivor) -> dict[str, str]:
    """Return what all members agree on. Version 0.1 has no cluster id, but its nodes know each other's disks."""
    storage = survivor.storage
    disks = {**storage.peers, survivor.node: storage.uuid}
    return {
        "cluster name": storage.identity.cluster,
        "mode": storage.identity.mode,
        "cluster id": storage.metadata.get("cluster_id", ""),
        **{f"disk of node {node}": uuid for node, uuid in disks.items()},
    }


async def _write_backup(
    survivors: Sequence[Survivor],
    former: Sequence[Survivor],
    skipped: list[DamagedDirectory],
    pieces: LogPieces | None,
    path: Path,
    report: Callable[[str], None],
) -> Salvaged:
    merge = Merge(survivors, has_unreadable=bool(skipped), former=former)
    damaged = skipped + [
        DamagedDirectory(each.directory, each.damage.problems, is_skipped=False, has_unnamed=each.damage.has_unnamed)
        for each in survivors
        if each.damage.problems
    ]
    for each in former:
        use = (
            f"{each.directory} is from before an unfinished rejoin, and is used only where no complete replica is left"
        )
        damaged.append(DamagedDirectory(each.directory, [*each.damage.problems, use], False, each.damage.has_unnamed))
    identity, now_ms = merge.newest.storage.identity, time.time_ns() // 1_000_000
    missing_slots = _ranges(set(range(SLOTS)) - merge.covered_slots())
    header = file.Header(
        identity.cluster,
        identity.mode,
        now_ms,
        salvaged=True,
        missing_slots=missing_slots,
        damaged=bool(damaged),
        atomic=False,
        not_atomic_reason="a salvage cannot tell which writes reached only lost nodes",
        cluster_id=merge.newest.storage.metadata.get("cluster_id", ""),
    )
    last_restore, users = None, _explain_absent_users(survivors, merge)
    with file.replace_atomically(path) as stream:
        writer = file.Writer(stream, header)
        async for key, _, value, version, expires_at, _ in merge.records():
            # Expired values are kept: the restoring cluster's clock decides, not this machine's.
            if value is not None:
                if key == RESTORE_KEY:
                    last_restore = msgspec.msgpack.decode(value, type=RestoreProgress)
                elif key == USERS_KEY:
                    users = file.Users.of(UserTable.decode(value))
                writer.add([(key, value, version, expires_at)])
                report(f"saved {writer.keys:,} keys")
        highest = [await survivor.highest_version() for survivor in (*survivors, *former)]
        writer.finish(max(merge.decisions.highest_version, *highest), users)
        _check_unused(path)  # A salvage can take hours.
    nodes = sorted(survivor.node for survivor in survivors)
    missing_nodes = [node for node in merge.newest.cluster_map.ids if node not in nodes]
    uncertain = _ranges(merge.uncertain_slots())
    is_known = merge.is_unaffected(RESTORE_KEY)
    end = Position(*merge.newest.recency)
    log = JoinedLog(end.number, end >= pieces.highest, *pieces.count_after(end)) if pieces else None
    outdated = [
        OutdatedDirectory(each.directory, each.lost_votes, _ranges(merge.slots_of(each)))
        for each in survivors
        if each.lost_votes
    ]
    return Salvaged(
        header,
        writer.keys,
        nodes,
        missing_nodes,
        last_restore,
        is_known,
        damaged,
        merge.damaged_keys,
        uncertain,
        log,
        outdated,
        [each.directory for each in survivors if each.damage.is_unverified],
        users,
    )


def _explain_absent_users(survivors: Sequence[Survivor], merge: Merge) -> file.Users:
    """Return what the backup says if no record of the users survives."""
    # A node's own copy of the users has no version, so the newest one cannot be chosen.
    had_users = any(has_seen_users(each.storage) for each in survivors)
    if not had_users and merge.is_unaffected(USERS_KEY):
        return file.Users(exist=False)
    return file.Users(exist=had_users or None, omitted_reason="the data that would hold them is damaged or lost")


def _ranges(slots: Collection[int]) -> tuple[tuple[int, int], ...]:
    """Return the slots as inclusive ranges."""
    runs = [list(run) for is_included, run in groupby(range(SLOTS), slots.__contains__) if is_included]
    return tuple((run[0], run[-1]) for run in runs)
