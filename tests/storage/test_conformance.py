"""Checks both implementations against `paxoskv.storage.contract`."""

import asyncio
import json
import random
from typing import Any

import pytest
from harness.waiting import eventually_async

from paxoskv.core.cluster.membership import Identity
from paxoskv.core.errors import StorageError
from paxoskv.core.limits import HEAD_BYTES
from paxoskv.storage.contract import Storage

BIG = bytes(range(256)) * 64  # Needs new pages, so that writing it fails on a full disk.


async def until_full(storage: Storage) -> None:
    await eventually_async(lambda: storage.disk_full, interval_s=0)


# Identity


async def test_every_open_increments_the_incarnation(kit: Any) -> None:
    for expected in (1, 2, 3):
        storage = await kit.open()
        assert storage.incarnation == expected
        await storage.close()


async def test_the_incarnation_survives_a_crash_right_after_open(kit: Any) -> None:
    """A repeated incarnation would let one ballot carry two different values."""
    await kit.crash(await kit.open())
    assert (await kit.open()).incarnation == 2


@pytest.mark.parametrize("crashes", [False, True])
async def test_a_reserved_incarnation_is_skipped(kit: Any, crashes: bool) -> None:
    storage = await kit.open()
    await storage.reserve(2)
    assert storage.incarnation == 1
    await (kit.crash(storage) if crashes else storage.close())
    assert (await kit.open()).incarnation == 3


async def test_the_uuid_is_stable_and_unique(kit: Any) -> None:
    storage = await kit.open()
    other = await kit.open_another()
    first, second = storage.uuid, other.uuid
    await other.close()
    await storage.close()
    assert first != second
    assert (await kit.open()).uuid == first


@pytest.mark.parametrize(
    "other",
    [
        Identity("cluster-2", 1, "paxos", (1, 2, 3)),
        Identity("cluster-1", 2, "paxos", (1, 2, 3)),
        Identity("cluster-1", 1, "raft", (1, 2, 3)),
    ],
    ids=["cluster", "node", "mode"],
)
async def test_another_identity_is_refused_without_side_effects(kit: Any, other: Identity) -> None:
    storage = await kit.open()
    await storage.remember(lambda membership: membership.joined(founding=True))
    await storage.close()
    with pytest.raises(StorageError):
        await kit.open(other)
    assert (await kit.open()).incarnation == 2


async def test_a_disk_keeps_its_nodes_and_its_highest_applied_file_epoch(kit: Any) -> None:
    """This covers persistence. test_membership.py covers which changes are allowed."""
    storage = await kit.open()
    assert (storage.membership.founding, storage.membership.joining) == (True, True)
    await storage.remember(lambda membership: membership.joined(founding=True))
    await asyncio.gather(*[storage.remember(lambda m, voter=voter: m.with_voter(voter)) for voter in (2, 3)])
    await storage.close()
    later = Identity("cluster-1", 1, "paxos", (1, 2, 4), file_epoch=2)
    storage = await kit.open(later)
    stored = storage.membership
    assert (stored.file_epoch, stored.nodes, stored.voters) == (1, (1, 2, 3), (2, 3))
    await storage.remember(lambda membership: membership.with_file_epoch(2))
    await kit.crash(storage)
    with pytest.raises(StorageError):
        await kit.open(Identity("cluster-1", 1, "paxos", (1, 2, 3)))
    assert (await kit.open(later)).membership.nodes == (1, 2, 3)


async def test_the_commit_count_never_resets(kit: Any, record_callbacks: Any) -> None:
    """Peers use the count to detect a disk that was rolled back."""
    storage = await kit.open()
    callbacks = record_callbacks(storage)
    for sequence in (1, 2, 3):
        storage.append(sequence, b"row")
        await callbacks.until_committed(sequence)
    last = storage.boundary()
    assert last >= 3
    await storage.trim(last)
    await kit.crash(storage)
    assert (await kit.open()).boundary() == last


async def test_a_journal_is_old_from_a_start_of_an_earlier_release_until_its_rows_are_trimmed(
    kit: Any, record_callbacks: Any
) -> None:
    async def restart(storage: Storage) -> Storage:
        """Commit a row, crash and open the disk again."""
        callbacks = record_callbacks(storage)
        storage.append(1, b"row")
        await callbacks.until_committed(1)
        await kit.crash(storage)
        return await kit.open()

    storage = await kit.open()
    assert not storage.has_old_journal
    await storage.reserve(5)
    storage = await restart(await restart(storage))
    assert not storage.has_old_journal

    old_end = storage.boundary()
    await kit.run_earlier_release(storage)
    storage = await restart(await kit.open())
    await storage.trim(old_end - 1)
    assert storage.has_old_journal
    await storage.trim(old_end)
    assert not storage.has_old_journal
    assert not (await restart(storage)).has_old_journal


async def test_a_new_disk_joins_an_existing_cluster_once(kit: Any) -> None:
    newcomer = Identity("cluster-1", 4, "paxos", (1, 2, 4), file_epoch=2)
    storage = await kit.open(newcomer)
    await kit.crash(storage)
    storage = await kit.open(newcomer)
    assert storage.membership.joining, "the copy may be incomplete"
    await storage.remember(lambda membership: membership.joined(founding=False))
    assert not storage.membership.joining
    await kit.crash(storage)
    membership = (await kit.open(newcomer)).membership
    assert (membership.founding, membership.joining) == (False, False)


async def test_a_disk_cannot_be_opened_twice(kit: Any) -> None:
    storage = await kit.open()
    with pytest.raises(StorageError, match="in use"):
        await kit.open()
    await storage.close()
    assert (await kit.open()).incarnation == 2


async def test_peers_survive_a_crash(kit: Any) -> None:
    storage = await kit.open()
    assert dict(storage.peers) == {}
    await storage.remember_peer(2, "uuid-2")
    await storage.remember_peer(3, "uuid-3")
    await storage.remember_peer(2, "uuid-2b")
    assert dict(storage.peers) == {2: "uuid-2b", 3: "uuid-3"}
    await kit.crash(storage)
    assert dict((await kit.open()).peers) == {2: "uuid-2b", 3: "uuid-3"}


async def test_forgotten_peers_stay_forgotten_after_a_crash(kit: Any) -> None:
    storage = await kit.open()
    await storage.forget_peers()
    await storage.remember_peer(2, "uuid-2")
    await storage.remember_peer(3, "uuid-3")
    await storage.save_metadata({"other": "kept"})
    await storage.forget_peers()
    assert dict(storage.peers) == {}
    await storage.remember_peer(3, "uuid-3b")
    await kit.crash(storage)
    storage = await kit.open()
    assert (dict(storage.peers), storage.metadata["other"]) == ({3: "uuid-3b"}, "kept")


# The journal


async def test_a_long_replay_lets_the_event_loop_run(sqlite_kit: Any, record_callbacks: Any, monkeypatch: Any) -> None:
    """The supervisor would otherwise take it for a hang."""
    monkeypatch.setattr("paxoskv.storage.sqlite.REPLAY_BYTES", 1)
    storage = await sqlite_kit.open()
    callbacks = record_callbacks(storage)
    for sequence in (1, 2, 3):
        storage.append(sequence, b"row")
        await callbacks.until_committed(sequence)
    await sqlite_kit.crash(storage)
    events: list[str] = []
    async for _ in (await sqlite_kit.open()).replay():
        events.append("chunk")
        asyncio.get_running_loop().call_soon(events.append, "other work")
    assert events[:5] == ["chunk", "other work"] * 2 + ["chunk"]


async def test_rows_come_back_exactly_and_oldest_first(kit: Any, record_callbacks: Any, read_journal: Any) -> None:
    rows = [b"", b"\x00", b"\xc1\xff,:", bytes(range(256)), b"x" * 3_000_000, b"last"]
    storage = await kit.open()
    callbacks = record_callbacks(storage)
    for sequence, row in enumerate(rows, 1):
        storage.append(sequence, row)
    await callbacks.until_committed(len(rows))
    await kit.crash(storage)
    assert await read_journal(await kit.open()) == rows


async def test_commits_are_reported_in_order_with_the_highest_sequence(kit: Any, record_callbacks: Any) -> None:
    storage = await kit.open()
    callbacks = record_callbacks(storage)
    for sequence in range(10, 2000, 10):
        storage.append(sequence, b"row")
        if sequence % 70 == 0:
            await asyncio.sleep(0)
    await callbacks.until_committed(1990)
    assert callbacks.committed == sorted(set(callbacks.committed))
    assert callbacks.committed[-1] == 1990
    assert set(callbacks.committed) <= set(range(10, 2000, 10))


async def test_a_row_is_on_disk_when_it_is_reported(kit: Any, record_callbacks: Any, read_journal: Any) -> None:
    """Each acknowledgement is checked against the state that a crash at that moment would leave."""
    storage = await kit.open()
    callbacks = record_callbacks(storage)
    for sequence in (1, 2, 3):
        storage.append(sequence, b"row %d" % sequence)
        await callbacks.until_committed(sequence)
    await kit.crash(storage)
    assert await read_journal(await kit.open()) == [b"row 1", b"row 2", b"row 3"]


async def test_rows_appended_during_a_commit_share_the_next(kit: Any, record_callbacks: Any, run_loop: Any) -> None:
    storage = await kit.open()
    callbacks = record_callbacks(storage)
    storage.stall(True)
    storage.append(1, b"one")
    await run_loop()  # Row 1's commit is in flight and hangs.
    for sequence in (2, 3, 4):
        storage.append(sequence, b"row")
        await run_loop()
    storage.stall(False)
    await callbacks.until_committed(4)
    assert callbacks.committed == [1, 4]
    assert storage.status()["commits"] == 2


async def test_callbacks_are_optional(kit: Any, read_journal: Any) -> None:
    storage = await kit.open()
    storage.append(1, b"row")
    await storage.close()
    assert await read_journal(await kit.open()) == [b"row"]


async def test_close_commits_queued_rows(kit: Any, record_callbacks: Any, read_journal: Any) -> None:
    storage = await kit.open()
    callbacks = record_callbacks(storage)
    for sequence in range(1, 101):
        storage.append(sequence, b"%d" % sequence)
    await storage.close()
    assert callbacks.committed[-1] == 100
    assert await read_journal(await kit.open()) == [b"%d" % n for n in range(1, 101)]
    with pytest.raises(StorageError):
        storage.append(101, b"late")


async def test_after_a_crash_the_journal_is_a_prefix(kit: Any, record_callbacks: Any, read_journal: Any) -> None:
    storage = await kit.open()
    callbacks = record_callbacks(storage)
    for sequence in range(1, 51):
        storage.append(sequence, b"%d" % sequence)
    await callbacks.until_committed(50)
    storage.stall(True)
    for sequence in range(51, 61):
        storage.append(sequence, b"%d" % sequence)
    await kit.crash(storage)
    assert await read_journal(await kit.open()) == [b"%d" % n for n in range(1, 51)]


# Trimming


async def test_trim_discards_exactly_the_rows_up_to_the_boundary(
    kit: Any, record_callbacks: Any, read_journal: Any
) -> None:
    storage = await kit.open()
    callbacks = record_callbacks(storage)
    for sequence in (1, 2, 3):
        storage.append(sequence, b"old %d" % sequence)
        await callbacks.until_committed(sequence)
    boundary = storage.boundary()
    assert storage.journal_bytes >= 3 * len(b"old 1")
    storage.append(4, b"new 4")
    await callbacks.until_committed(4)
    storage.append(5, b"new 5")  # In flight during the trim.
    await storage.trim(boundary)
    await callbacks.until_committed(5)
    await storage.trim(boundary)  # Trimming is idempotent.
    await kit.crash(storage)
    storage = await kit.open()
    assert await read_journal(storage) == [b"new 4", b"new 5"]
    await storage.trim(storage.boundary())
    assert storage.journal_bytes == 0
    assert storage.status()["journal_rows"] == 0
    await storage.close()
    assert await read_journal(await kit.open()) == []


async def test_trimming_to_an_older_boundary_restores_no_rows(
    kit: Any, record_callbacks: Any, read_journal: Any
) -> None:
    storage = await kit.open()
    callbacks = record_callbacks(storage)
    boundaries = []
    for sequence in (1, 2, 3):
        storage.append(sequence, b"%d" % sequence)
        await callbacks.until_committed(sequence)
        boundaries.append(storage.boundary())
    await storage.trim(boundaries[1])
    await storage.trim(boundaries[0])
    await kit.crash(storage)
    assert await read_journal(await kit.open()) == [b"3"]


async def test_the_boundary_excludes_uncommitted_rows(kit: Any, record_callbacks: Any, run_loop: Any) -> None:
    storage = await kit.open()
    callbacks = record_callbacks(storage)
    storage.append(1, b"one")
    await callbacks.until_committed(1)
    before = storage.boundary()
    storage.stall(True)
    storage.append(2, b"two")
    await run_loop()
    assert storage.boundary() == before
    storage.stall(False)
    await callbacks.until_committed(2)
    assert storage.boundary() > before


async def test_a_fully_trimmed_journal_accepts_new_rows(kit: Any, record_callbacks: Any, read_journal: Any) -> None:
    expected: list[bytes] = []
    for turn in range(3):
        storage = await kit.open()
        callbacks = record_callbacks(storage)
        assert await read_journal(storage) == expected
        await storage.trim(storage.boundary())
        storage.append(1, b"turn %d" % turn)
        await callbacks.until_committed(1)
        expected = [b"turn %d" % turn]
        await kit.crash(storage)


# Records


async def test_load_returns_written_records_and_none_for_other_keys(kit: Any) -> None:
    storage = await kit.open()
    assert await storage.load([]) == {}
    records = {b"\x00,:\xff%d" % n: bytes([n % 256]) * n for n in range(1200)}
    records[b"empty"] = b""
    records[b"long"] = b"\x00\xff" * 40_000
    await storage.write_records(list(records.items()))
    assert storage.record_count == len(records)
    wanted = [*records, b"unknown", b"long", b"also unknown"]
    loaded = await storage.load(wanted)
    assert loaded == {**records, b"unknown": None, b"also unknown": None}


async def test_a_blocking_load_returns_only_stored_records(kit: Any) -> None:
    storage = await kit.open()
    records = {b"a": b"", b"b": b"\0,;" * 100}
    await storage.write_records(list(records.items()))
    assert storage.load_within([b"b", b"unknown", b"a", b"b"], 60.0) == records
    assert storage.load_within([b"unknown"], 60.0) == {}


async def test_a_blocking_load_gives_up_on_a_hung_disk(kit: Any) -> None:
    storage = await kit.open()
    await storage.write_records([(b"k", b"v")])
    storage.stall(True)
    assert storage.load_within([b"k"], 0.001) is None
    assert storage.load_within([b"k"], 3600.0) is None  # It does not wait behind the late read.
    storage.stall(False)
    await storage.write_records([(b"k", b"w")])
    assert await storage.load([b"k"]) == {b"k": b"w"}
    assert storage.load_within([b"k"], 60.0) == {b"k": b"w"}


async def test_sampled_keys_are_evenly_spaced(kit: Any) -> None:
    storage = await kit.open()
    await storage.write_records([(bytes([number]), b"v") for number in range(1, 11)])
    assert await storage.sample_keys(b"\1", 3, 2) == [b"\4", b"\7"]
    assert await storage.sample_keys(b"", 4, 5) == [b"\4", b"\x08"]
    assert await storage.sample_keys(b"\x08", 3, 5) == []


async def test_records_are_counted_through_overwrites_and_deletes(kit: Any) -> None:
    storage = await kit.open()
    for records, count in (
        ([(b"a", b"1"), (b"b", b"1"), (b"c", b"1")], 3),
        ([(b"c", None), (b"a", b"2"), (b"unknown", None)], 2),
        ([(b"d", b"1"), (b"b", b"2"), (b"c", b"2")], 4),
    ):
        await storage.write_records(records)
        assert storage.record_count == count


async def test_all_keys_are_listed_in_their_order(kit: Any) -> None:
    storage = await kit.open()
    assert [key async for keys in storage.list_keys() for key in keys] == []
    records = [(b"\x00,:\xff%d" % n, b"v") for n in range(3000)]
    await storage.write_records(records)
    await storage.write_records([(records[5][0], None), (b"long", bytes(40_000)), (b"", b"the engine's own")])
    expected = sorted({key for key, _ in records} - {records[5][0]} | {b"long"})
    assert [key async for keys in storage.list_keys() for key in keys] == expected


async def test_an_overwritten_record_survives_a_crash(kit: Any) -> None:
    storage = await kit.open()
    await storage.write_records([(b"a", b"1"), (b"b", b"1")])
    await storage.write_records([(b"b", b"2"), (b"c", b"1"), (b"c", b"2")])
    await storage.write_records([])
    assert storage.record_count == 3
    await kit.crash(storage)
    storage = await kit.open()
    assert storage.record_count == 3
    assert await storage.load([b"a", b"b", b"c"]) == {b"a": b"1", b"b": b"2", b"c": b"2"}


async def test_concurrent_record_writes_count_a_new_key_once(kit: Any) -> None:
    storage = await kit.open()
    await asyncio.gather(*[storage.write_records([(b"k", b"%d" % number)]) for number in range(3)])
    assert storage.record_count == 1


async def test_record_writes_and_commits_do_not_starve_each_other(kit: Any, record_callbacks: Any) -> None:
    storage = await kit.open()
    callbacks = record_callbacks(storage)
    appended = 0
    writing = asyncio.create_task(storage.write_records([(b"%d" % n, b"x" * 100) for n in range(6000)]))
    while not writing.done():
        appended += 1
        storage.append(appended, b"row")
        await callbacks.until_committed(appended)
    await writing
    assert storage.record_count == 6000
    assert callbacks.committed == list(range(1, appended + 1))


# Faults


async def test_a_hung_disk_acknowledges_nothing_until_it_resumes(
    kit: Any, record_callbacks: Any, run_loop: Any
) -> None:
    storage = await kit.open()
    callbacks = record_callbacks(storage)
    await storage.write_records([(b"k", b"v")])
    storage.stall(True)
    storage.append(1, b"row")
    waiting = [
        asyncio.create_task(storage.write_records([(b"k", b"w")])),
        asyncio.create_task(storage.load([b"k"])),
    ]
    await run_loop()
    assert callbacks.committed == []
    assert not any(task.done() for task in waiting)
    storage.stall(False)
    await callbacks.until_committed(1)
    await asyncio.gather(*waiting)
    assert await storage.load([b"k"]) == {b"k": b"w"}


async def test_closing_a_hung_disk_can_be_cancelled(kit: Any, run_loop: Any) -> None:
    storage = await kit.open()
    storage.stall(True)
    storage.append(1, b"row")
    closing = asyncio.create_task(storage.close())
    await run_loop()
    assert not closing.done()
    connections = list(getattr(storage, "_connections", []))
    closing.cancel()
    with pytest.raises(asyncio.CancelledError):
        await closing
    storage.stall(False)
    for connection in connections:
        connection._async.stop()  # They would otherwise run until the process exits.
        await asyncio.to_thread(connection._async._thread.join)


async def test_a_full_disk_keeps_rows_queued_until_there_is_space(
    kit: Any, record_callbacks: Any, read_journal: Any, run_loop: Any
) -> None:
    storage = await kit.open()
    callbacks = record_callbacks(storage)
    storage.append(1, b"before")
    await callbacks.until_committed(1)
    await storage.write_records([(b"k", b"v")])
    await kit.fill(storage, True)
    storage.stall(True)
    storage.append(2, BIG)
    await run_loop()
    storage.append(3, b"meanwhile")  # Must not overtake row 2, whose commit finds the disk full.
    storage.stall(False)
    await until_full(storage)
    await run_loop()
    assert callbacks.committed == [1]
    assert callbacks.failures == []
    assert storage.status()["disk_full"] is True
    assert await storage.load([b"k"]) == {b"k": b"v"}
    await kit.fill(storage, False)
    await callbacks.until_committed(3)
    assert storage.disk_full is False
    await kit.crash(storage)
    assert await read_journal(await kit.open()) == [b"before", BIG, b"meanwhile"]


async def test_a_record_write_waits_for_disk_space(kit: Any, run_loop: Any) -> None:
    storage = await kit.open()
    await kit.fill(storage, True)
    records = [(b"%d" % n, BIG) for n in range(3)]
    writing = asyncio.create_task(storage.write_records(records))
    await until_full(storage)
    await run_loop()
    assert not writing.done()
    await kit.fill(storage, False)
    await writing
    assert storage.disk_full is False
    await kit.crash(storage)
    storage = await kit.open()
    assert await storage.load([key for key, _ in records]) == dict(records)


async def test_a_failed_commit_is_reported_once_and_nothing_is_written_after_it(
    kit: Any, record_callbacks: Any, read_journal: Any, run_loop: Any
) -> None:
    """The disk's contents are unknown after a failed commit."""
    storage = await kit.open()
    callbacks = record_callbacks(storage)
    storage.append(1, b"good")
    await callbacks.until_committed(1)
    await kit.inject_failure(storage)
    storage.append(2, b"bad")
    await callbacks.until_failed()
    storage.append(3, b"late")
    for write in (storage.write_records([(b"k", b"v")]), storage.remember_peer(2, "uuid")):
        with pytest.raises(StorageError):
            await write
    await run_loop()
    assert callbacks.committed == [1]
    assert len(callbacks.failures) == 1
    await kit.crash(storage)
    storage = await kit.open()
    assert await read_journal(storage) == [b"good"]
    assert await storage.load([b"k"]) == {b"k": None}


async def test_a_failed_record_write_fails_the_disk(kit: Any, record_callbacks: Any) -> None:
    storage = await kit.open()
    callbacks = record_callbacks(storage)
    await kit.inject_failure(storage)
    with pytest.raises(StorageError):
        await storage.write_records([(b"k", b"v")])
    await callbacks.until_failed()
    storage.append(1, b"late")
    with pytest.raises(StorageError):
        await storage.trim(storage.boundary()) if storage.boundary() else await storage.write_records([(b"k", b"v")])
    assert callbacks.committed == []
    assert len(callbacks.failures) == 1


async def test_an_unhandled_failure_raises(kit: Any) -> None:
    storage: Storage = await kit.open()
    raised: asyncio.Future[BaseException] = asyncio.get_running_loop().create_future()
    asyncio.get_running_loop().set_exception_handler(lambda _, what: raised.set_result(what["exception"]))
    await kit.inject_failure(storage)
    storage.append(1, b"row")
    assert isinstance(await raised, StorageError)


async def test_the_status_is_json(kit: Any, record_callbacks: Any) -> None:
    storage = await kit.open()
    callbacks = record_callbacks(storage)
    storage.append(1, b"row")
    await callbacks.until_committed(1)
    status = json.loads(json.dumps(storage.status()))
    assert status.items() >= {"journal_rows": 1, "commits": 1, "disk_full": False, "record_count": 0}.items()
    assert {"journal_bytes", "wal_bytes", "commit_p50_ms", "commit_p99_ms", "folds"} <= set(status)
    assert {"rows_per_commit", "bytes_per_commit"} <= set(status)


# Model-based test


@pytest.mark.parametrize("seed", range(6))
async def test_random_operations_match_the_model(kit: Any, record_callbacks: Any, read_journal: Any, seed: int) -> None:
    """Appends, writes, trims, closes and crashes in random order, against lists and dicts."""
    rng = random.Random(seed)
    journal: list[bytes] = []
    records: dict[bytes, bytes] = {}
    storage = await kit.open()
    callbacks = record_callbacks(storage)
    sequence = 0
    for _ in range(60):
        match rng.choice(["append", "append", "append", "write", "trim", "close", "crash"]):
            case "append":
                for _ in range(rng.randint(1, 5)):
                    sequence += 1
                    row = rng.randbytes(rng.choice([0, 10, 5000]))
                    storage.append(sequence, row)
                    journal.append(row)
                if rng.random() < 0.5:
                    await callbacks.until_committed(sequence)
            case "write":
                pairs = [
                    (b"key %d" % rng.randrange(50), rng.randbytes(rng.choice([0, 20, 9000])))
                    for _ in range(rng.randint(1, 300))
                ]
                await storage.write_records(pairs)
                records.update(pairs)
            case "trim":
                if journal:
                    # Everything is committed first, so that the model knows where the boundary lies.
                    await callbacks.until_committed(sequence)
                    boundary = storage.boundary()
                    sequence += 1
                    storage.append(sequence, b"beyond")
                    await storage.trim(boundary)
                    journal = [b"beyond"]
            case how:
                if how == "close":
                    await storage.close()
                else:
                    if journal:
                        await callbacks.until_committed(sequence)
                    await kit.crash(storage)
                storage = await kit.open()
                callbacks = record_callbacks(storage)
                callbacks.committed.append(sequence)
                assert await read_journal(storage) == journal
                assert storage.record_count == len(records)
                keys = [b"key %d" % n for n in range(50)]
                assert await storage.load(keys) == {key: records.get(key) for key in keys}


# Scans


async def test_a_scan_has_every_record_of_its_range_once_and_in_order(kit: Any) -> None:
    storage = await kit.open()
    rng = random.Random(5)
    records = {b"": b"base", b"\0": b"least", b"\xff\xff": b"last"}
    records |= {rng.randbytes(rng.randint(1, 4)): rng.randbytes(rng.choice([3, 300, 40_000])) for _ in range(700)}
    for begin in range(0, len(records), 100):
        await storage.write_records(list(records.items())[begin : begin + 100])
    bounds = [
        (b"", None),
        (b"\x40", b"\x80"),
        (b"\0", b"\0\0"),
        (b"\xfe", None),
        (b"\x80", b"\x80"),
        (b"\x90", b"\x10"),
    ]
    for start, end in bounds:
        found: list[tuple[bytes, bytes]] = []
        at = start
        while True:
            part, last = await storage.scan(at, end, b"")
            found += sorted(part)
            assert sum(len(record) for _, record in part) < 400_000
            if last is None:
                break
            assert last >= at
            at = last + b"\0"
        expected = {key: value for key, value in records.items() if key and start <= key and (end is None or key < end)}
        assert found == sorted(expected.items()), (start, end)


async def test_deleted_records_stay_deleted_after_a_crash(kit: Any) -> None:
    storage = await kit.open()
    await storage.write_records([(b"%d" % n, b"x") for n in range(2000)])
    await storage.write_records([(b"%d" % n, None if n % 2 else b"y") for n in range(2000)])
    await storage.write_records([(b"1", None), (b"unknown", None), (b"3", b"again"), (b"0", b"z"), (b"0", None)])
    await kit.crash(storage)
    storage = await kit.open()
    assert storage.record_count == 1000
    assert await storage.load([b"0", b"1", b"2", b"3"]) == {b"0": None, b"1": None, b"2": b"y", b"3": b"again"}


async def test_a_delete_during_a_scan_is_not_corruption(kit: Any) -> None:
    storage = await kit.open()
    await storage.write_records([(b"%04d" % n, bytes(20)) for n in range(200)])

    for n in range(200):
        scanning = asyncio.create_task(storage.scan(b"", None, b""))
        await storage.write_records([(b"%04d" % n, None)])
        await scanning


async def test_key_bytes_count_towards_the_page_size(kit: Any) -> None:
    """Rows beyond the limit would be read again for the next page."""
    storage = await kit.open()
    await storage.write_records([((b"%03d" % number).ljust(16_384, b"k"), b"v") for number in range(100)])
    records, last = await storage.scan(b"", None, b"")
    assert 8 <= len(records) <= 32
    assert last == max(records)[0]
    assert sum([len(keys) async for keys in storage.list_keys()]) == 100


async def test_a_scan_omits_records_below_its_minimum(kit: Any) -> None:
    storage = await kit.open()
    await storage.write_records([(b"a", b"1"), (b"b", b"3"), (b"c", b"2x")])
    assert await storage.scan(b"", None, b"2") == ([(b"b", b"3"), (b"c", b"2x")], None)


async def test_a_scan_can_return_only_record_heads(kit: Any) -> None:
    storage = await kit.open()
    rng = random.Random(6)
    records = {b"%03d" % number: rng.randbytes(rng.choice([3, 300, 1024, 1025, 40_000])) for number in range(100)}
    await storage.write_records(list(records.items()))
    heads, last = await storage.scan(b"", None, b"", None, True)
    if last is not None:
        heads += (await storage.scan(last + b"\0", None, b"", None, True))[0]
    assert [(key, head[:HEAD_BYTES]) for key, head in sorted(heads)] == [
        (key, record[:HEAD_BYTES]) for key, record in records.items()
    ]
    assert all(records[key].startswith(head) for key, head in heads)


async def test_a_scan_respects_its_limit(kit: Any) -> None:
    storage = await kit.open()
    await storage.write_records([(b"a", b"1"), (b"b", b"3"), (b"c", b"2x")])
    assert await storage.scan(b"", None, b"", 1) == ([(b"a", b"1")], b"a")
    assert await storage.scan(b"", None, b"2", 2) == ([(b"b", b"3")], b"b"), "omitted records count too"
    assert await storage.scan(b"b", b"c", b"", 2) == ([(b"b", b"3")], None)
    assert await storage.scan(b"", None, b"", 10**6) == ([(b"a", b"1"), (b"b", b"3"), (b"c", b"2x")], None)
