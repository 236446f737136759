"""The power fails at any moment, and whatever the disk then holds, the node starts and has forgotten nothing.

A real process writes, and each of its operations on files is recorded; what the disk can hold after a cut is made
from that (`harness.power_cut`). Seeds decide after which operations the power fails and what a cut there leaves, but
not when the threads of the process get their turns, so every run records another log. Where a test has failed, that
log is in its folder, and the files are there as the cut left them.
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
from paxoskv.storage import journal, sqlite

DATA = Path("new", "folders", "data")
"""The storage makes all three, and none of them may be lost."""


@pytest.fixture(scope="module")
def shim(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return compiled_shim(power_cut.SOURCE.read_text(), tmp_path_factory.mktemp("shim"))


@pytest.fixture(autouse=True)
def small_files(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(journal, "EXTENT_BYTES", storage_life.EXTENT_BYTES)
    monkeypatch.setattr(sqlite, "WAL_EXTENT_BYTES", 1 << 18)


def live(disk: Disk, shim: Path, seed: int, rounds: int, end: str, kind: str = "synced") -> None:
    """Have a process write to the storage on this disk."""
    program = (storage_life.__file__, disk.root / DATA, disk.root / power_cut.TOLD, seed, rounds, end, kind)
    assert disk.run(shim, [sys.executable, *map(str, program)]) == (storage_life.KILLED if end == "killed" else 0)


async def complaints(disk: Disk, cuts: Iterable[int], to: Path) -> AsyncIterator[str]:
    """What is wrong after power cuts when so many operations are done."""
    for cut in sorted(cuts):
        disk.follow(cut)
        disk.cut(to / str(cut))
        if wrong := await what_is_wrong(to / str(cut) / DATA, disk.told):
            # Looking at it has changed it.
            disk.cut(to / str(cut))
            yield f"a cut after {cut} of {len(disk.log)} operations, which left {to / str(cut)}: {wrong}"


async def what_is_wrong(data: Path, told: Mapping[str, int]) -> str:
    """Nothing, if the storage starts and has all that others were told."""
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
    return ", ".join(f"{name} is {found[name]}, was {told[name]}" for name in told if found[name] < told[name])


async def test_nothing_is_lost_by_a_power_cut(shim: Path, tmp_path: Path) -> None:
    disk = Disk(tmp_path / "disk")
    for seed, end in enumerate(("killed", "closed", "killed", "closed")):
        live(disk, shim, seed, 60, end)
    cuts = random.Random(1).sample(range(len(disk.log)), 100)
    assert [wrong async for wrong in complaints(disk, cuts, tmp_path / "after")] == []


async def test_nothing_is_lost_by_a_second_cut_during_the_start_after_the_first(shim: Path, tmp_path: Path) -> None:
    disk = Disk(tmp_path / "disk")
    for seed in range(2):
        live(disk, shim, seed, 60, "killed")
    rng = random.Random(2)
    for first in sorted(rng.sample(range(len(disk.log)), 4)):
        disk.follow(first)
        disk.cut(tmp_path / f"disk-{first}")
        again = Disk(tmp_path / f"disk-{first}", disk.told)
        # Little more than the start.
        live(again, shim, 0, 2, "killed")
        cuts = rng.sample(range(len(again.log)), 15)
        assert [wrong async for wrong in complaints(again, cuts, tmp_path / f"after-{first}")] == []


def test_the_wal_of_a_killed_process_is_synced_before_an_index_is_made_of_it(shim: Path, tmp_path: Path) -> None:
    """Else a cut could leave an index with a commit that the disk never had, and the node would be refused."""
    disk = Disk(tmp_path / "disk")
    live(disk, shim, 0, 5, "killed")
    killed_at = len(disk.log)
    live(disk, shim, 1, 1, "closed")
    done = [(operation.kind, operation.path.name[-4:]) for operation in disk.log[killed_at:]]
    assert done.index(("sync", "-wal")) < done.index(("write", "-shm"))


@pytest.mark.parametrize("unsynced", ["changes", "commits"])
async def test_what_is_not_synced_is_found_out(shim: Path, tmp_path: Path, unsynced: str) -> None:
    """The mutants: `synchronous = NORMAL`, and no O_DSYNC."""
    disk = Disk(tmp_path / "disk")
    live(disk, shim, 0, 60, "killed", f"unsynced {unsynced}")
    cuts = random.Random(3).sample(range(len(disk.log)), 100)
    assert await anext(complaints(disk, cuts, tmp_path / "after"), None) is not None
