"""After a power cut at any moment, the node starts and has lost nothing.

`harness.power_cut` builds possible disk states from the recorded file operations of a real process. Seeds choose the
cuts, but thread scheduling makes each log different. A failed test keeps the log and the files in its directory.
"""

import random
import sys
from collections.abc import AsyncIterator, Iterable, Mapping
from pathlib import Path

import pytest
from harness import power_cut, storage_life
from harness.power_cut import Disk
from harness.processes import compiled_shim

from paxoskv.core.errors import StorageError
from paxoskv.storage import sqlite
from paxoskv.storage.journal import journal

DATA = Path("new", "folders", "data")
"""Storage creates all three directories, and each must be durable."""


@pytest.fixture(scope="module")
def shim(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return compiled_shim(power_cut.SOURCE.read_text(), tmp_path_factory.mktemp("shim"))


@pytest.fixture(autouse=True)
def small_files(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(journal, "EXTENT_BYTES", storage_life.EXTENT_BYTES)
    monkeypatch.setattr(sqlite, "WAL_EXTENT_BYTES", 1 << 18)


def run_writer(disk: Disk, shim: Path, seed: int, rounds: int, end: str, kind: str = "synced") -> None:
    """Run a process that writes to the storage on this disk."""
    program = (storage_life.__file__, disk.root / DATA, disk.root / power_cut.ACKNOWLEDGED, seed, rounds, end, kind)
    assert disk.run(shim, [sys.executable, *map(str, program)]) == (storage_life.KILLED if end == "killed" else 0)


async def problems_after_cuts(disk: Disk, cuts: Iterable[int], to: Path) -> AsyncIterator[str]:
    """Yield the problems found after a cut at each of these operation counts."""
    for cut in sorted(cuts):
        disk.follow(cut)
        disk.cut(to / str(cut))
        if problem := await find_problem(to / str(cut) / DATA, disk.acknowledged):
            # Inspection changed the files, so restore them.
            disk.cut(to / str(cut))
            yield f"a cut after {cut} of {len(disk.log)} operations, which left {to / str(cut)}: {problem}"


async def find_problem(data: Path, acknowledged: Mapping[str, int]) -> str:
    """Return "" if the storage opens with everything acknowledged, or else the problem."""
    try:
        storage = await storage_life.NeverSynced.open(data, storage_life.NODE)
    except StorageError as error:
        return f"refused: {error}"
    try:
        found = await storage_life.read(storage)
    except (AssertionError, StorageError) as error:
        return str(error)
    finally:
        await storage.close()
    return ", ".join(
        f"{name} is {found[name]}, was {acknowledged[name]}"
        for name in acknowledged
        if found[name] < acknowledged[name]
    )


async def test_nothing_is_lost_by_a_power_cut(shim: Path, tmp_path: Path) -> None:
    disk = Disk(tmp_path / "disk")
    for seed, end in enumerate(("killed", "closed", "killed", "closed")):
        run_writer(disk, shim, seed, 60, end)
    cuts = random.Random(1).sample(range(len(disk.log)), 100)
    assert [problem async for problem in problems_after_cuts(disk, cuts, tmp_path / "after")] == []


async def test_nothing_is_lost_by_a_second_power_cut_during_recovery(shim: Path, tmp_path: Path) -> None:
    disk = Disk(tmp_path / "disk")
    for seed in range(2):
        run_writer(disk, shim, seed, 60, "killed")
    rng = random.Random(2)
    for first in sorted(rng.sample(range(len(disk.log)), 4)):
        disk.follow(first)
        disk.cut(tmp_path / f"disk-{first}")
        again = Disk(tmp_path / f"disk-{first}", disk.acknowledged)
        # A short run, so that most cuts fall within startup.
        run_writer(again, shim, 0, 2, "killed")
        cuts = rng.sample(range(len(again.log)), 15)
        assert [problem async for problem in problems_after_cuts(again, cuts, tmp_path / f"after-{first}")] == []


async def test_nothing_is_lost_by_a_power_cut_during_compaction(shim: Path, tmp_path: Path) -> None:
    disk = Disk(tmp_path / "disk")
    run_writer(disk, shim, 0, 10, "compacted")
    shrunk = [(at, each.path.name) for at, each in enumerate(disk.log) if each.kind == "truncate"]
    start = next(at for at, name in shrunk if name == "paxoskv.journal")
    assert {"paxoskv.db", "paxoskv.db-wal"} <= {name for at, name in shrunk if at > start}
    # Data is most at risk just before a sync and just after a truncation.
    cuts = [at for at in range(start - 20, len(disk.log)) if disk.log[at].kind == "sync"]
    cuts += [at + 1 for at, _ in shrunk if at >= start]
    assert [problem async for problem in problems_after_cuts(disk, set(cuts), tmp_path / "after")] == []


def test_after_a_kill_the_wal_is_synced_before_its_index_is_rebuilt(shim: Path, tmp_path: Path) -> None:
    """Otherwise a cut could leave an index with a commit that the disk never had, and the node would be refused."""
    disk = Disk(tmp_path / "disk")
    run_writer(disk, shim, 0, 5, "killed")
    killed_at = len(disk.log)
    run_writer(disk, shim, 1, 1, "closed")
    done = [(operation.kind, operation.path.name[-4:]) for operation in disk.log[killed_at:]]
    assert done.index(("sync", "-wal")) < done.index(("write", "-shm"))


@pytest.mark.parametrize("unsynced", ["changes", "commits"])
async def test_a_missing_sync_is_detected(shim: Path, tmp_path: Path, unsynced: str) -> None:
    """The mutants: `synchronous = NORMAL`, and no O_DSYNC."""
    disk = Disk(tmp_path / "disk")
    run_writer(disk, shim, 0, 60, "killed", f"unsynced {unsynced}")
    cuts = random.Random(3).sample(range(len(disk.log)), 100)
    assert await anext(problems_after_cuts(disk, cuts, tmp_path / "after"), None) is not None
