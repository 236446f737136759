"""What the transaction layer needs from both engines (docs/internals/transactions.md)."""

import pytest
from harness.guards import START_MS, PaxosCluster, RaftCluster, acquire, commit, release, reserve
from harness.moves import KEY
from harness.rules import Rules

from paxoskv.core import guard
from paxoskv.core.guard_operations import Receipt, Write
from paxoskv.core.operations import ABORTED, COMMITTED, DELETE, ID_USED, INCR, LOCKED, OK, PUT, Operation
from paxoskv.core.results import Result
from paxoskv.core.retry import REFUSED, WriteIds, as_resend
from paxoskv.core.scan import ScanOperation

EVALUATE = "paxos.propose.evaluate:"
MACHINE = "raft.machine:StateMachine."
SWEEP_TICK = "core.records.sweep:Sweep.tick"
ABSENT = Result(OK, None, 0)
rules = Rules()
catches = rules.catches
both_engines = pytest.mark.parametrize("build", [PaxosCluster, RaftCluster], ids=["paxos", "raft"])


@catches(
    "X1",
    "paxos_fast_path_writes",
    EVALUATE + "apply_single",
    "base[0] & registers.HAS_GUARD or ",
    "",
    PaxosCluster,
    also=("paxos.propose.fast_path",),
)
@catches("X1", "paxos_writes", EVALUATE + "_execute", "tail.guard or ", "", PaxosCluster)
@catches("X1", "raft_plain_put_writes", MACHINE + "_evaluate", " and record.guarded is None", "", RaftCluster)
@catches("X1", "raft_writes", MACHINE + "_evaluate", "record.guarded is not None or ", "", RaftCluster)
@both_engines
def test_a_locked_key_refuses_writes_and_locks(build):
    cluster = build()
    name = cluster.lock(1)
    for node in (1, 2):
        for operation in (Operation(PUT, KEY, b"1"), Operation(INCR, KEY, 1), Operation(DELETE, KEY), acquire()):
            assert cluster.execute(node, operation).status == LOCKED
    assert cluster.inspect(3) == (name, ABSENT)


@catches("X1", "paxos_expires_locked", EVALUATE + "Draft.expire", "guard.is_locked(tail.guard)", "False", PaxosCluster)
@catches("X1", "raft_expires_locked", "raft.machine:_expire", "guard.is_locked(cell.guard)", "False", RaftCluster)
@both_engines
def test_a_locked_value_expires_only_after_its_release(build):
    cluster = build(sweeps=True)
    version = cluster.execute(1, Operation(PUT, KEY, b"v", expiry=START_MS + 100)).version
    name = cluster.lock(1)
    cluster.set_clocks(START_MS + 1000)
    cluster.idle(0.5)
    cluster.execute(2, release(name - 1))  # Every write checks the expiry.
    assert cluster.inspect(3) == (name, Result(OK, b"v", version, START_MS + 100))
    cluster.execute(2, release(name))
    assert cluster.inspect(3) == (None, ABSENT)


@catches(
    "X1", "collect_locked", "paxos.register:is_tombstone", " | HAS_GUARD", "", PaxosCluster, also=("paxos.acceptor",)
)
@catches("X1", "purge_locked", "raft.purge:Purge._purge", " and record.guarded is None", "", RaftCluster)
@both_engines
def test_an_absent_key_is_collected_only_after_its_release(build):
    cluster = build(sweeps=build is RaftCluster)
    cluster.execute(1, Operation(PUT, KEY, b"v"))
    cluster.execute(1, Operation(DELETE, KEY))
    name = cluster.lock(1)
    cluster.collect_tombstone()
    cluster.restart_from_checkpoints()
    assert cluster.inspect(2) == (name, ABSENT)
    cluster.execute(1, release(name))
    cluster.collect_tombstone()
    cluster.restart_from_checkpoints()
    assert not [node for node in cluster.nodes.values() if KEY in node.disk.records]


@catches(
    "X10", "no_time_floor", "paxos.acceptor:Acceptor.forget", "highest_timestamp(record.register)", "0", PaxosCluster
)
@both_engines
def test_a_resent_commit_does_not_execute_after_its_anchor_was_collected(build):
    cluster = build(sweeps=build is RaftCluster)
    first = WriteIds(1).issue(START_MS)
    assert cluster.execute(1, commit(cluster.lock(1), None, retry=first)).status == COMMITTED
    cluster.set_clocks(START_MS + 60_000)
    cluster.collect_tombstone()
    name = cluster.lock(2)
    result = cluster.execute(2, commit(name, b"again", retry=as_resend(first)))
    assert result.status == (REFUSED if build is PaxosCluster else COMMITTED)
    assert cluster.inspect(3) == (name, ABSENT)


@catches(
    "X22", "lock_changes_version", MACHINE + "_apply_guarded", "Guarded(cell.version,", "Guarded(version,", RaftCluster
)
@both_engines
def test_only_a_new_value_changes_the_version_that_users_see(build):
    cluster = build()
    version = cluster.execute(1, Operation(PUT, KEY, b"old")).version
    name = cluster.lock(2)
    assert cluster.inspect(3) == (name, Result(OK, b"old", version))
    cluster.execute(2, release(name))
    cluster.restart_from_checkpoints()
    assert cluster.inspect(3) == (None, Result(OK, b"old", version))
    assert cluster.execute(1, commit(name, b"late")).status == ABORTED
    later = cluster.lock(1)
    assert cluster.execute(1, commit(later, b"new")).status == COMMITTED
    assert cluster.inspect(3) == (None, Result(OK, b"new", later))
    assert cluster.execute(2, Operation(PUT, KEY, b"plain", later)).version > later > name > version


def with_guards(build, is_on_disk, sweeps=False):
    """Return a cluster in which only the keys b, c and d have guards, and the versions of a and e."""
    cluster = build(sweeps)
    versions = {key: cluster.execute(1, Operation(PUT, key, key * 100)).version for key in (b"a", b"b", b"d", b"e")}
    cluster.lock(1, b"b")
    cluster.lock(1, b"c")  # It is absent.
    name = cluster.lock(1, b"d")
    cluster.execute(2, acquire(b"d"))
    cluster.execute(1, release(name, b"d"))  # It has a queue and no lock.
    cluster.execute(1, release(cluster.lock(1, b"e"), b"e"))
    if is_on_disk:
        cluster.restart_from_checkpoints()
    cluster.scan_records = 10
    return cluster, versions


@catches(
    "X8",
    "paxos_scan_reads_stored",
    "paxos.read.scanner:Scanner._proceed",
    "registers.has_guard(register)",
    "False",
    PaxosCluster,
    True,
    True,
)
@catches(
    "X8",
    "raft_scan_reads_stored",
    "raft.scanner:_user_view",
    "None if guarded.guard else ",
    "",
    RaftCluster,
    True,
    True,
)
@catches(
    "X22",
    "raft_scan_shows_record_version",
    "raft.scanner:_user_view",
    "guarded.modified",
    "version",
    RaftCluster,
    False,
    False,
)
@pytest.mark.parametrize("keys_only", [False, True], ids=["values", "keys"])
@pytest.mark.parametrize("is_on_disk", [False, True], ids=["cached", "stored"])
@both_engines
def test_a_scan_leaves_guarded_keys_to_the_layer(build, is_on_disk, keys_only):
    cluster, versions = with_guards(build, is_on_disk)
    scan = ScanOperation(b"a", None, keys_only, deadline=cluster.now + 5)
    assert cluster.execute(3, scan).status == LOCKED
    assert scan.guarded == [b"b", b"c", b"d"]
    expected = [(key, None if keys_only else key * 100, versions[key]) for key in (b"a", b"e")]
    assert [(item.key, item.value, item.version) for item in scan.items] == expected


@catches(
    "X16",
    "paxos_sweep_skips_guards",
    "paxos.maintain.gc_scheduler:GcScheduler.inspect_page",
    "has_guard(register)",
    "False",
    PaxosCluster,
)
@catches(
    "X16",
    "raft_sweep_skips_guards",
    "raft.cleanup:Cleanup._check_page",
    "self._context.guarded.append(key)",
    "pass",
    RaftCluster,
)
@pytest.mark.interpreted
@both_engines
def test_the_sweep_reports_guarded_keys(build):
    cluster, _ = with_guards(build, is_on_disk=True, sweeps=True)
    found = cluster.collect_guarded()
    cluster.idle(3.0)
    assert found == {b"b", b"c", b"d"}


@catches("X16", "paxos_sweep_needs_checkpoint", SWEEP_TICK, " or self._is_idle:", ":", PaxosCluster)
@catches("X16", "raft_sweep_needs_checkpoint", SWEEP_TICK, " or self._is_idle:", ":", RaftCluster)
@pytest.mark.interpreted
@both_engines
def test_the_sweep_reports_a_lock_that_no_checkpoint_has_saved(build):
    cluster = build(sweeps=True)
    cluster.lock(1)
    found = cluster.collect_guarded()
    cluster.idle(62.0)
    assert found == {KEY}
    assert not [node for node in cluster.nodes.values() if KEY in node.disk.records]


@catches(
    "X24",
    "paxos_ignores_ids",
    EVALUATE + "_use_table",
    "receipts.check_ids(table, request, result)",
    "result",
    PaxosCluster,
)
@catches(
    "X24", "raft_ignores_ids", MACHINE + "_evaluate", "retries.check_ids(key, request, result)", "result", RaftCluster
)
@catches("X25", "paxos_drops_receipts", EVALUATE + "_use_table", "receipts.store(table, request)", "pass", PaxosCluster)
@both_engines
def test_a_receipt_and_a_reserved_version_survive_a_restart(build):
    cluster, first = build(), WriteIds(0).issue(START_MS)
    granted = cluster.execute(1, acquire(ids=(first,)))
    name, version = guard.granted(granted)[0], cluster.execute(1, reserve()).version
    assert (granted.status, version > name) == (OK, True)
    cluster.execute(2, release(name, write=Write(b"v", 0, version), receipts=(Receipt(first, True, b"its own"),)))
    cluster.restart_from_checkpoints()
    assert cluster.inspect(3) == (None, Result(OK, b"v", version))
    granted = cluster.execute(2, acquire(ids=(first,)))
    assert (granted.status, guard.granted(granted)[0] > version) == (ID_USED, True)
    stored = cluster.execute(2, commit(guard.granted(granted)[0], b"twice", retry=as_resend(first)))
    assert stored == Result(COMMITTED, b"its own", 0)


test_each_mutant_is_caught = rules.mutant_test()
