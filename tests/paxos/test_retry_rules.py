"""A schedule for each rule of retryable-writes.md. Each passes as it is, and fails with each of its mutants."""

import pytest
from harness.moves import KEY, MovingCluster
from harness.mutants import Mutant, planted

from paxoskv.core.limits import Capacity, Retention
from paxoskv.core.operations import ABSENT, CAS, DELETE, INCR, OK, PUT, SWAP, Operation
from paxoskv.core.result_table import ResultTable
from paxoskv.core.retry import ID_BYTES, REFUSED, VALUE_UNAVAILABLE, Verdict, WriteCopies, WriteIds
from paxoskv.core.scan import ScanOperation
from paxoskv.paxos import register as registers
from paxoskv.paxos.messages import Accepted, ForwardReplies

ALL = (1, 2, 3)
NOW = 1_800_000_000_000
COPIES = "core.retry:WriteCopies."
TABLE = "core.result_table:ResultTable."
APPLY = "paxos.propose.evaluate:Draft.apply"
RECOVERY = "paxos.recovery:Recovery."
MUTANTS = []


def catches(rule, where, old, new, *arguments):
    def register(schedule):
        mutant = Mutant(schedule.__name__, rule, f"paxoskv.{where}", old, new)
        MUTANTS.append(pytest.param(schedule, arguments, mutant, id=f"{rule}-{mutant.name}"))
        return schedule

    return register


class RetryCluster(MovingCluster):
    def __init__(self, entries=512, **options):
        super().__init__(capacity=Capacity(tombstones=1, retention=Retention(entries=entries)), **options)
        self.ids = WriteIds(1)
        self.set_clocks(NOW)

    def set_clocks(self, wall_ms, *nodes):
        for node in nodes or self.up:
            self.engine(node).wall(wall_ms)

    def new_write(self, timestamp=NOW):
        first = self.ids.issue(timestamp)
        return first, WriteCopies(first)

    def start(self, node, copy, kind=INCR, argument=1):
        operation = Operation(kind, KEY, argument, deadline=self.now + 5, retry=copy)
        self.submit(node, operation)
        return operation

    def finish(self, operation, nodes=None):
        self.run_among(nodes, until=lambda: operation.done and not self.packets)
        return self.result(operation)

    def send(self, *arguments):
        return self.finish(self.start(*arguments))

    def table(self):
        return ResultTable(registers.table_of(self.record(1).register))

    def collect(self):
        self.run_among(seconds=0.1)
        home = self.engine(1).context.placement.home(KEY)
        self.engine(home).tombstone_gc.offer(KEY, self.record(home).accepted)
        self.engine(home).tombstone_gc.tick()
        self.end_iteration(home)
        self.run_among()


@catches("R3", TABLE + "check", "if stored is not None:", "if False:", INCR, 1)
@catches("R3", "paxos.propose.evaluate:_table_after", "return None", "pass", PUT, b"1")
@pytest.mark.parametrize(("kind", "argument"), [(INCR, 1), (PUT, b"1"), (SWAP, b"1"), (DELETE, None)])
def test_a_resend_returns_the_original_result_after_a_write_without_an_id(kind, argument):
    cluster = RetryCluster()
    cluster.put(ALL, b"0")
    first, copies = cluster.new_write()
    original = cluster.send(1, first, kind, argument)
    cluster.put(ALL, b"7")
    assert [cluster.send(node, copies.resend(), kind, argument) for node in ALL] == [original] * 3
    assert cluster.get(ALL) == b"7"


@catches("R1", "paxos.forward.receiver:_operations_of", "entry.retry", "b''")
def test_concurrent_copies_are_forwarded_with_their_id():
    cluster = RetryCluster()
    first, copies = cluster.new_write()
    sent = [cluster.start(1, first), cluster.start(2, copies.resend()), cluster.start(3, copies.resend())]
    assert [cluster.finish(operation).value for operation in sent] == [1, 1, 1]


@catches("R1", "core.retry:as_resend", r'b"\1"', r'b"\0"')
@catches("R1", "core.retry:as_resend", "retry[:ID_BYTES]", r"retry[:5] + b'\xff' + retry[6:ID_BYTES]")
@catches("R4", TABLE + "check", "self.evicted if retry", "_ZERO if retry")
@catches("R7", TABLE + "evict", "self.evicted = timestamp", "pass")
@catches("R9", COPIES + "_verdict", "self._failed == self.sent", "self._failed")
def test_a_resend_after_eviction_is_refused_and_the_outcome_is_unknown():
    cluster = RetryCluster(entries=0)
    first, copies = cluster.new_write()
    cluster.send(1, first)
    copies.on_lost()
    assert copies.on_result(cluster.send(2, copies.resend())) is Verdict.UNKNOWN
    assert cluster.get(ALL) == b"1"


@catches("R2", APPLY, "if last is not None and", "if not operation.retry and last is not None and")
def test_an_adopted_and_evicted_first_copy_does_not_execute_again():
    cluster = RetryCluster(entries=0)
    cluster.put(ALL, b"0")
    operation = cluster.start(1, cluster.new_write()[0])
    cluster.run_among((1, 2), 0.02, drop=Accepted)
    assert cluster.call((3, 2), INCR, 1).value == 2
    assert cluster.finish(operation).value == 1
    assert cluster.get(ALL) == b"2"


@catches(
    "R2", "paxos.propose.evaluate:_duplicate_result", "return unknown  # The copy", "return Result(0, None, version)  #"
)
def test_a_forwarded_refusal_survives_the_owner():
    cluster = RetryCluster()
    cluster.put((2, 1, 3), b"old")
    cluster.run_among(seconds=0.05)
    cluster.engine(1).proposer.forwarder.forward_until[KEY] = cluster.now + 1
    operation = cluster.start(1, cluster.new_write(NOW + 60_000)[0], PUT, b"refused")
    cluster.run_among(seconds=0.01, drop=ForwardReplies)
    cluster.put((2, 1, 3), b"new", drop=ForwardReplies)
    cluster.crash(2)
    assert cluster.finish(operation).status == REFUSED


@catches("R4", TABLE + "check", "else self.evicted_resent", "else _ZERO")
@catches("R7", TABLE + "evict", "max(self.evicted_resent, timestamp)", "self.evicted_resent")
def test_a_late_first_copy_is_refused_after_its_resend_was_evicted():
    cluster = RetryCluster(entries=0)
    first, copies = cluster.new_write()
    assert cluster.send(2, copies.resend()).status == OK
    assert cluster.send(1, first).status == REFUSED


def test_a_full_table_refuses_no_first_copy_and_writes_stay_on_the_fast_path():
    cluster = RetryCluster(entries=1)
    assert [cluster.send(1, cluster.new_write()[0]).value for _ in range(5)] == [1, 2, 3, 4, 5]
    counters = cluster.engine(1).proposer.counters
    assert (counters["solo_operations"], counters["solos_given_chains"]) == (5, 0)


@catches("R5", APPLY, "table.record(retry, result)", "result.status or table.record(retry, result)")
def test_a_write_without_effect_does_not_succeed_later():
    cluster = RetryCluster()
    first, copies = cluster.new_write()
    assert cluster.send(2, copies.resend(), DELETE, None).status == ABSENT
    cluster.put(ALL, b"kept")
    assert cluster.send(1, first, DELETE, None).status == ABSENT


@catches(
    "R6",
    "paxos.propose.proposer:Proposer._propose_queued",
    "self.rounds.add_accept(",
    "self.finish([each for each in answers if each[1].version < draft.version], []); self.rounds.add_accept(",
)
def test_a_resend_is_not_answered_from_an_unchosen_table():
    cluster = RetryCluster()
    cluster.put(ALL, b"0")
    first, copies = cluster.new_write()
    cluster.start(1, first)
    resend = cluster.start(1, copies.resend())
    cluster.run_among((1,), 0.05)
    cluster.crash(1)
    assert cluster.get((2, 3)) == b"0"
    assert not resend.done


@catches("R8", COPIES + "may_acknowledge", "self.sent == 1", "True")
def test_a_write_that_was_resent_is_not_acknowledged():
    cluster = RetryCluster()
    first, copies = cluster.new_write()
    late = copies.resend()
    assert copies.on_result(cluster.send(1, first)) is Verdict.DONE
    cluster.send(1, cluster.new_write()[0] + (first[:ID_BYTES] if copies.may_acknowledge else b""))
    assert cluster.send(2, late).value == 1


def deleted():
    """Return a cluster in which a resend has executed on a key that was then deleted, and the late first copy."""
    cluster = RetryCluster()
    first, copies = cluster.new_write()
    cluster.send(2, copies.resend())
    cluster.call(ALL, DELETE)
    cluster.set_clocks(NOW + 5000)
    return cluster, first


def collected():
    cluster, first = deleted()
    cluster.collect()
    assert not any(cluster.record(node).accepted for node in ALL)
    return cluster, first


@catches("R10", "paxos.acceptor:Acceptor.forget", "highest_timestamp(record.register)", "0", 1)
@catches("R10", "paxos.propose.fast_path:FastPath._propose_prepared", "fast.time_floor", "0", 1)
@catches("R10", "paxos.propose.key_state:KeyState.become_owner", "self.time_floor", "0", 2)
@pytest.mark.parametrize("writes", [1, 2], ids=["fast path", "general path"])
def test_a_key_that_is_created_again_refuses_copies_from_before_its_collection(writes):
    cluster, first = collected()
    cluster.submit(1, *[Operation(PUT, KEY, b"0") for _ in range(writes)])
    cluster.run_among(seconds=0.1)
    assert cluster.send(1, first).status == REFUSED
    assert cluster.send(1, cluster.new_write(NOW + 5000)[0]).value == 1


@catches("R10", RECOVERY + "_replay_next", "message.time_floor", "0", False)
@catches("R10", RECOVERY + "begin_checkpoint", "self._acceptor.time_floor", "0", True)
@pytest.mark.parametrize("checkpoint", [False, True])
def test_the_time_floor_survives_a_restart(checkpoint):
    cluster, first = collected()
    for node in ALL:
        if checkpoint:
            cluster.checkpoint(node)
        cluster.crash(node)
        cluster.restart(node)
    cluster.set_clocks(NOW)
    assert cluster.send(1, first).status == REFUSED


@catches("R11", "paxos.move.sync:Sync._install", "page.time_floor", "0", False)
@catches("R11", RECOVERY + "_replay_next", "message, GcRequest | SyncPage)", "message, GcRequest)", True)
@pytest.mark.parametrize("restart", [False, True])
def test_the_time_floor_moves_with_its_slots(restart):
    cluster, first = collected()
    cluster.begin_move(ALL, (4,))
    cluster.finish_move((*ALL, 4))
    if restart:
        cluster.crash(4)
        cluster.restart(4)
    cluster.set_clocks(NOW)
    assert cluster.send(4, first).status == REFUSED


@catches("R11", "paxos.maintain.bootstrap:Bootstrap.install", "page.time_floor", "0")
def test_a_replacement_node_copies_the_time_floor():
    cluster, _ = collected()
    for node in cluster.nodes.values():
        node.disk.first_map = None
    cluster.replace(3, 4)
    cluster.run_among()
    assert cluster.engine(4).acceptor.time_floor == NOW


@pytest.mark.parametrize("is_node_wrong", [False, True])
def test_a_wrong_clock_costs_one_extra_attempt(is_node_wrong):
    cluster, future = RetryCluster(entries=0), NOW + 3_600_000
    if is_node_wrong:
        cluster.set_clocks(future, 2)
        assert cluster.send(2, cluster.new_write(future)[1].resend()).status == OK
    first, copies = cluster.new_write(NOW if is_node_wrong else future)
    assert copies.on_result(cluster.send(1, first)) is Verdict.FAILED
    assert cluster.send(1, cluster.new_write(copies.reissue_timestamp)[0]).status == OK


def test_a_tombstone_stays_untouched_while_any_replica_finds_its_results_recent():
    cluster, first = deleted()
    cluster.set_clocks(NOW + 4999, 3)
    version = cluster.record(1).accepted
    cluster.collect()
    assert {cluster.record(node).accepted for node in ALL} == {version}
    assert cluster.send(1, first).value == 1


def test_an_idle_key_is_trimmed_without_changing_its_version():
    cluster = RetryCluster(sweeps=True)
    results = [cluster.send(1, cluster.new_write()[0]) for _ in range(10)]
    cluster.run_among(seconds=6)
    assert len(cluster.table().results) == 10
    cluster.set_clocks(NOW + 5000)
    cluster.run_among(seconds=6)
    assert not cluster.table().results
    assert registers.user_view(cluster.record(3).register) == (b"10", results[-1].version, 0)


@pytest.mark.parametrize(("kind", "verdict"), [(SWAP, Verdict.DONE), (CAS, Verdict.FAILED)])
def test_a_large_returned_value_is_not_kept(kind, verdict):
    cluster = RetryCluster()
    cluster.put(ALL, bytes(65))
    first, copies = cluster.new_write()
    original = cluster.send(1, first, kind, b"new")
    again = cluster.send(2, copies.resend(), kind, b"new")
    assert original.value == bytes(65)
    assert (again.status, again.version) == (VALUE_UNAVAILABLE, original.version)
    assert copies.on_result(again) is verdict


@pytest.mark.parametrize("keys_only", [False, True])
def test_a_scan_reads_stored_registers_that_have_a_table(keys_only):
    cluster = RetryCluster()
    written = cluster.send(1, cluster.new_write()[0])
    cluster.run_among(seconds=0.1)
    cluster.checkpoint(1)
    cluster.crash(1)
    cluster.restart(1)
    scan = ScanOperation(b"", None, keys_only)
    cluster.scan(1, scan)
    cluster.finish(scan)
    assert [(item.key, item.version) for item in scan.items] == [(KEY, written.version)]
    assert keys_only or scan.items[0].value == b"1"


def test_a_key_with_one_writer_grows_by_at_most_48_bytes():
    plain, cluster = RetryCluster(), RetryCluster()
    plain.put(ALL, b"value")
    first = b""
    for _ in range(5):
        first = cluster.new_write()[0] + first[:ID_BYTES]
        cluster.send(1, first, PUT, b"value")
    assert 0 < len(cluster.record(1).register) - len(plain.record(1).register) <= 48


@pytest.mark.parametrize("fault", ["killed", "paused", "hung disk"])
def test_a_forwarded_write_completes_within_50_virtual_ms_of_a_fault_on_its_owner(fault):
    cluster = RetryCluster()
    cluster.put((2, 1, 3), b"0")
    cluster.engine(1).proposer.forwarder.forward_until[KEY] = cluster.now + 1
    began = cluster.now
    operation = cluster.start(1, cluster.new_write()[0])
    assert cluster.engine(1).proposer.counters["relays_sent"] == 1
    if fault == "killed":
        cluster.crash(2)
    cluster.commit = lambda node: node != 2 and RetryCluster.commit(cluster, node)
    assert cluster.finish(operation, ALL if fault == "hung disk" else (1, 3)).value == 1
    assert cluster.now - began < 0.05


@pytest.mark.parametrize(("schedule", "arguments", "mutant"), MUTANTS)
def test_each_mutant_fails_its_schedule(schedule, arguments, mutant):
    with planted(mutant), pytest.raises(AssertionError):
        schedule(*arguments)
