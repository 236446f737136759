"""Salvage of unfinished transactions. The disks of simulated nodes are written out as real data directories."""

import asyncio
import copy
import json
from types import SimpleNamespace

import pytest
from harness.backups import read_backup, run
from harness.mutants import Mutant, planted
from sim.system import scripted

from paxoskv.backup.decisions import Decided, Decisions
from paxoskv.backup.merge import Merge
from paxoskv.backup.rescue import Damage
from paxoskv.backup.survivor import Record
from paxoskv.core import guard
from paxoskv.core.cluster.map import ClusterMap, Member
from paxoskv.core.guard_operations import Change, Receipt, Write
from paxoskv.core.slots import SLOTS, key_slot
from paxoskv.storage.journal import journal
from paxoskv.storage.sqlite import SqliteStorage
from paxoskv.transactions.attempt import TransactionAttempt

OLD = {b"anchor": b"old", b"changed": b"old", b"deleted": b"old", b"read": b"old"}
NEW = {b"anchor": b"new", b"changed": b"new", b"inserted": b"new", b"read": b"old"}


async def write_directory(directory, disk):
    storage = await SqliteStorage.open(directory, disk.identity)
    await storage.remember(lambda _: disk.membership)
    await storage.write_records(list(disk.records.items()))
    committed = asyncio.Queue()
    storage.on_committed = committed.put_nowait
    for sequence, row in enumerate(disk.journal, 1):
        storage.append(sequence, row)
    while await committed.get() < len(disk.journal):
        pass
    await storage.close()


@pytest.fixture
def salvage(tmp_path, monkeypatch):
    monkeypatch.setattr(journal, "EXTENT_BYTES", 1 << 18)

    def stop_and_salvage(mode, step, replicas=0):
        """Stop a transaction before this step of its attempt. Salvage only the first node that stores the anchor."""
        stopped, disks, versions = [], [], {}

        def hang(attempt, *arguments):
            stopped.append({key: state.next_version for key, state in attempt.states.items()})
            yield from attempt._services.scheduler.sleep(1000)

        async def script(stage, kv):
            for key, value in OLD.items():
                versions[key] = await kv.put(key, value)
            for index in (0, 1, 2, 0):  # Each change of owner raises a Paxos key's round.
                async with stage.connect(prefer=index) as pinned:
                    versions[b"changed"] = await pinned.put("changed", "old")
            monkeypatch.setattr(TransactionAttempt, step, hang)
            change = kv.atomic().put("anchor", "new").put("changed", "new", ttl=3600).delete("deleted").get("read")
            task = asyncio.create_task(change.put("inserted", "new").commit())
            assert await stage.world.wait_until(lambda: stopped, 5, poll_s=0.001)
            await asyncio.sleep(0.008)
            node = stage.cluster.servers[0].node.driver.engine.cluster_map.range_of(key_slot(b"anchor")).old[0]
            disks.append(copy.copy(stage.cluster.servers[node - 1].drive.database))
            disks[0].journal, disks[0].records = list(disks[0].journal), dict(disks[0].records)
            task.cancel()
            await asyncio.gather(task, return_exceptions=True)

        scripted.run(script, mode, replicas=replicas)
        asyncio.run(write_directory(tmp_path / "node", disks[0]))
        result = run(None, "salvage", tmp_path / "node", "-o", tmp_path / "out", "--json")
        assert "part of a transaction" in result.stderr
        assert json.loads(result.stdout)["atomic"] is False
        saved, highest = read_backup(tmp_path / "out")
        assert highest >= max(stopped[0].values())
        return saved, versions, stopped[0]

    return stop_and_salvage


def values_of(saved):
    return {key: value for key, (value, _, _) in saved.items()}


@pytest.mark.interpreted
@pytest.mark.parametrize("mode", ["paxos", "raft"])
def test_locked_keys_keep_their_values_and_versions_without_a_commit(salvage, mode):
    saved, versions, _ = salvage(mode, "commit")
    assert saved == {key: (value, versions[key], 0) for key, value in OLD.items()}


@pytest.mark.interpreted
@pytest.mark.parametrize("mode", ["paxos", "raft"])
def test_a_decision_is_applied_to_keys_that_were_not_released(salvage, mode):
    saved, versions, names = salvage(mode, "finish")
    assert values_of(saved) == NEW
    assert {key: saved[key][1] for key in NEW} == {key: names[key] for key in NEW} | {b"read": versions[b"read"]}
    assert [key for key in saved if saved[key][2]] == [b"changed"]


@pytest.mark.interpreted
def test_a_decision_supplies_the_keys_of_lost_shards(salvage):
    saved, _, _ = salvage("paxos", "finish", replicas=1)
    assert values_of(saved) | {b"read": b"old"} == NEW


@pytest.mark.interpreted
def test_a_salvage_that_ignores_decisions_saves_half_a_transaction(salvage):
    with planted(
        Mutant("salvage_no_decision", "X7", "paxoskv.backup.merge:Merge._decide", "if is_missing:", "if False:")
    ):
        saved, _, _ = salvage("paxos", "finish")
    assert values_of(saved) == OLD | {b"anchor": b"new"}


def lock(name, decision=None):
    return guard.Lock(name, 1, 0, b"", 0, guard.encode_decision(decision or {}))


@pytest.mark.parametrize(
    ("stored", "is_missing"),
    [
        (Record(b"k", 5, b"before the lock", 5, 0), True),
        (Record(b"k", 5, None, 0, 0), True),
        (Record(b"k", 7, b"an earlier lock", 5, 0, lock(7)), True),
        (Record(b"k", 12, b"locked, with a queue", 5, 0, lock(10)), True),
        (Record(b"k", 12, None, 0, 0, lock(10)), True),
        (Record(b"k", 12, b"released", 10, 0), False),
        (Record(b"k", 14, b"overwritten and locked again", 13, 0, lock(14)), False),
        (Record(b"k", 13, None, 0, 0), False),
    ],
)
def test_a_decided_write_replaces_only_earlier_records(stored, is_missing):
    assert Decided(Record(b"k", 10, b"decided", 10, 0), None, 10).is_missing_from(stored) == is_missing


@pytest.mark.parametrize(("version", "is_applied"), [(3, False), (8, True)], ids=["aborted", "released"])
def test_a_superseded_copy_of_a_decision_counts_only_if_its_commit_is_proved(version, is_applied):
    older = Record(b"a", 9, b"new", 8, 0, lock(8, {b"k": Change(70, Write(b"new"))}))
    newer, decisions = Record(b"a", 20, b"", version, 0), Decisions()
    decisions.collect({"one": older, "other": newer}, newer)
    assert (decisions.take(b"k") is not None, decisions.highest_version) == (is_applied, 70)


@pytest.mark.parametrize("is_released", [False, True])
def test_the_decision_of_a_group_brings_its_reserved_versions_and_nothing_for_a_receipt(is_released):
    receipts = (Receipt(bytes(17), False, b""),)
    decision = {
        b"a": Change(8, None, receipts),
        b"k": Change(70, Write(b"new", 0, 72)),
        b"l": Change(5, None, receipts),
    }
    decided, decisions = Record(b"a", 11, b"new", 10, 0, lock(8, decision)), Decisions()
    newest = Record(b"a", 12, b"new", 10, 0) if is_released else decided
    decisions.collect({"one": decided, "other": newest}, newest)
    write = decisions.take(b"k")
    assert (write.record.version, decisions.highest_version, decisions.first_key()) == (72, 72, None)
    assert write.is_missing_from(Record(b"k", 72, None, 0, 0, lock(70)))
    assert not write.is_missing_from(Record(b"k", 73, b"new", 72, 0))


class Replica:
    """An undamaged survivor of three nodes."""

    def __init__(self, node, mode, records):
        self.node, self.recency, self._records = node, (1, node), records
        self.storage = SimpleNamespace(identity=SimpleNamespace(mode=mode), membership=SimpleNamespace(joining=False))
        self.lost_votes = ""
        self.damage = Damage()
        self.cluster_map = ClusterMap.initial([Member(number) for number in (1, 2, 3)])

    def usable_slots(self, newest, needs_spares):
        return range(SLOTS)

    def has_synced(self, slot):
        return True

    async def records(self, slots):
        for record in self._records:
            yield record


@pytest.mark.parametrize("others", [[], [Record(b"k", 0, None, 0, 0)]], ids=["no record", "a promise"])
@pytest.mark.parametrize(
    ("mode", "survivors", "saved"), [("paxos", 1, [b"a", b"k"]), ("paxos", 2, [b"a"]), ("raft", 1, [b"a"])]
)
async def test_a_decision_does_not_revive_a_key_that_was_deleted_and_collected(mode, survivors, saved, others):
    """One Paxos node of three may have missed the key's lock, so its lack of a record proves nothing."""
    anchor = Record(b"a", 9, b"new", 8, 0, lock(8, {b"k": Change(70, Write(b"new"))}))
    merge = Merge([Replica(node + 1, mode, [anchor, *others]) for node in range(survivors)], False)
    assert [record.key async for record in merge.records() if record.value is not None] == saved


@pytest.mark.parametrize(("is_staged", "saved"), [(True, [b"a"]), (False, [b"a", b"k"])])
async def test_the_new_replicas_of_a_staged_move_are_not_needed_to_prove_a_deletion(is_staged, saved):
    anchor = Record(b"a", 9, b"new", 8, 0, lock(8, {b"k": Change(70, Write(b"new"))}))
    survivors = [Replica(node, "paxos", [anchor]) for node in (1, 3)]
    for each in survivors:
        staged = each.cluster_map.begin_move(map(Member, (1, 2, 4)), 0).stage_move()
        each.cluster_map = staged if is_staged else staged.activate_move()
    assert [record.key async for record in Merge(survivors, False).records() if record.value is not None] == saved
