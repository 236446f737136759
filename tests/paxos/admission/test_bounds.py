"""The engine's memory use and message sizes stay bounded under any client load."""

import random
from typing import Any

import pytest
from harness.cluster import Cluster

from paxoskv.core import operations
from paxoskv.core.cluster.map import ClusterMap
from paxoskv.core.errors import Unavailable
from paxoskv.core.limits import Capacity
from paxoskv.core.operations import Operation
from paxoskv.core.results import Result
from paxoskv.paxos import ballot as ballots
from paxoskv.paxos.engine import PaxosEngine
from paxoskv.paxos.forward.outbox import count_fitting, exceeds_frame, split_by_size
from paxoskv.paxos.messages import Fetch, Fetches, ForwardReplies, Forwards, Message, Proposals, Refusal, Refused
from paxoskv.paxos.propose import fast_path, proposer, rounds
from paxoskv.paxos.propose.batch import ProposalBatch
from paxoskv.paxos.propose.key_state import Phase
from paxoskv.paxos.register import Register, encode
from paxoskv.wire import paxos

KEY = b"k"
MEGABYTE = 1 << 20
# The frame limit at the default value size limit.
FRAME_BYTES_MAX = 3 * MEGABYTE


def sizes(messages: list[Message], kind: type) -> list[int]:
    return [len(paxos.CODEC.encode(message)) for message in messages if type(message) is kind]


def test_pending_accepts_per_key_are_bounded() -> None:
    """Each holds the whole value, and without a quorum they would accumulate."""
    cluster = Cluster()
    cluster.run(1, Operation(operations.PUT, KEY, b"v" * 1000))
    appends = [Operation(operations.APPEND, KEY, b"x") for _ in range(60)]
    for append in appends:
        cluster.submit(1, append)
    state = cluster.engine(1).proposer.states[KEY]
    assert len(state.accepts) == 8
    assert len(state.waiting) == 52
    cluster.settle()
    assert [cluster.result(append).value for append in appends] == list(range(1001, 1061))  # type: ignore[union-attr]
    assert KEY not in cluster.engine(1).proposer.states


def test_queued_writes_proceed_when_a_pending_accept_is_chosen() -> None:
    cluster = Cluster()
    cluster.run(1, Operation(operations.PUT, KEY, b""))
    appends = [Operation(operations.APPEND, KEY, b"x") for _ in range(10)]
    for append in appends:
        cluster.submit(1, append)
    assert len(cluster.of(1, 2, Proposals)) == 8
    # Node 2 completes a quorum for the first Accept.
    cluster.commit(1)
    cluster.deliver(cluster.of(1, 2, Proposals)[0])
    cluster.commit(2)
    cluster.deliver(cluster.of(2, 1)[0])
    assert cluster.result(appends[0]) is not None
    assert not cluster.engine(1).proposer.states[KEY].waiting
    cluster.settle()
    assert all(cluster.result(append) is not None for append in appends)


def test_proposals_beyond_the_byte_budget_go_in_the_next_iteration() -> None:
    """An iteration's votes form one journal row, whose size is limited."""
    cluster = Cluster(capacity=Capacity(window_bytes=1 << 40))
    keys = [b"%d" % number for number in range(40)]
    for key in keys:
        cluster.run(1, Operation(operations.PUT, key, b"v" * (MEGABYTE - 10)))
    appends = [Operation(operations.APPEND, key, b"x") for key in keys]
    cluster.submit(1, *appends)
    [(_, row)] = cluster.nodes[1].disk.queued
    assert 32 * MEGABYTE < sum(map(len, row)) < 35 * MEGABYTE
    assert cluster.engine(1).deadline() == cluster.now
    cluster.settle()
    assert {cluster.result(append).value for append in appends} == {MEGABYTE - 9}  # type: ignore[union-attr]
    assert all(sum(map(len, row)) < 35 * MEGABYTE for row in cluster.nodes[1].disk.rows)


def test_forwarded_requests_and_replies_are_split_to_fit_frames() -> None:
    cluster = Cluster()
    engine = cluster.engine(1)
    outbox = engine.proposer.forward_outbox
    value = b"v" * MEGABYTE
    for number in range(1, 5):
        put = Operation(operations.PUT, b"%d" % number, value)
        outbox.forward(2, number, put.key, ballots.make_ballot(1, 2), [put])
        outbox.answer(3, number, 0, [Result(operations.OK, value, 1, 0)] * 2)
    sends = engine.take_effects().sends
    relays, answers = sizes(sends[2], Forwards), sizes(sends[3], ForwardReplies)
    assert max(relays + answers) < FRAME_BYTES_MAX
    assert sum(relays) > 4 * MEGABYTE
    assert sum(answers) > 8 * MEGABYTE


def test_a_request_filled_by_in_doubt_operations_takes_no_new_ones() -> None:
    value = b"v" * MEGABYTE
    cas = Operation(operations.CAS, KEY, value, value)
    put = Operation(operations.PUT, KEY, value)
    small = Operation(operations.PUT, KEY, b"v")
    assert count_fitting([cas], [put], MEGABYTE // 4) == 0
    assert count_fitting([], [cas, put], MEGABYTE // 4) == 1
    assert count_fitting([small], [small, small, put], MEGABYTE // 4) == 2
    assert not exceeds_frame([cas], MEGABYTE)
    assert exceeds_frame([cas, put], MEGABYTE)


def test_two_nodes_whose_clients_put_large_values_on_one_key_both_make_progress() -> None:
    """In-doubt operations are forwarded if they fit a frame. Constant takeovers would starve one node."""
    cluster = Cluster(seed=1)
    value = b"v" * 150_000
    cluster.run(1, Operation(operations.PUT, KEY, value))
    under_way: dict[int, list[Operation]] = {1: [], 2: []}
    done = {1: 0, 2: 0}
    for _ in range(150):
        cluster.now += 0.001
        for number in cluster.nodes:
            deadline = cluster.engine(number).deadline()
            if deadline is not None and deadline <= cluster.now:
                cluster.engine(number).tick(cluster.now)
                cluster.end_iteration(number)
        for packet in cluster.packets[:]:
            cluster.deliver(packet)
        for number in cluster.nodes:
            while cluster.commit(number):
                pass
        for number, puts in under_way.items():
            results = {put: cluster.result(put) for put in puts}
            done[number] += sum(result is not None and result.status == operations.OK for result in results.values())
            under_way[number] = [put for put, result in results.items() if result is None]
            new = [
                Operation(operations.PUT, KEY, value, deadline=cluster.now + 0.5)
                for _ in range(2 - len(under_way[number]))
            ]
            under_way[number] += new
            cluster.submit(number, *new)
        cluster.answers = cluster.answers[-8:]
    assert min(done.values()) > 10, done


def test_retransmissions_to_the_local_acceptor_are_bounded() -> None:
    """After a stall, the backlog is journaled in several rows."""
    cluster = Cluster(capacity=Capacity(window_bytes=1 << 40))
    keys = [b"%d" % number for number in range(60)]
    for key in keys:
        cluster.run(1, Operation(operations.PUT, key, b"v" * (MEGABYTE - 10)))
    engine = cluster.engine(1)
    engine.durability.is_cache_full = True
    puts = [Operation(operations.PUT, key, b"w" * (MEGABYTE - 10)) for key in keys]
    for put in puts:
        engine.submit([put], cluster.now)
        engine.proposer.advance()
        engine.proposer.end_iteration()
    engine.take_effects()
    cluster.tick(10.0, 1)
    [(_, row)] = cluster.nodes[1].disk.queued
    assert sum(map(len, row)) < 35 * MEGABYTE


def test_in_doubt_operations_too_large_to_forward_cause_a_takeover() -> None:
    cluster = Cluster()
    cluster.run(1, Operation(operations.PUT, KEY, b"v"))
    puts = [Operation(operations.PUT, KEY, b"%d" % number + b"v" * (MEGABYTE - 1)) for number in range(8)]
    for put in puts:
        cluster.submit(1, put)
    other = Operation(operations.PUT, KEY, b"other's")
    cluster.submit(2, other)
    for packet in cluster.of(2, 1, Proposals) + cluster.of(2, 3, Proposals):
        cluster.deliver(packet)
    while cluster.packets or any(node.disk.queued for node in cluster.nodes.values()):
        assert all(len(packet.frame) < FRAME_BYTES_MAX for packet in cluster.packets)
        if cluster.packets:
            cluster.deliver(cluster.packets[0])
        for number in cluster.nodes:
            cluster.commit(number)
    cluster.settle()
    assert cluster.engine(1).proposer.counters["preemptions"]
    assert all(cluster.result(put) is not None for put in [*puts, other])


@pytest.mark.parametrize(
    ("sizes", "parts"),
    [([], [[]]), ([9], [[9]]), ([9 << 20, 1], [[9 << 20], [1]]), ([100_000] * 3, [[100_000] * 2, [100_000]])],
)
def test_a_message_carries_as_many_items_as_fit_and_at_least_one(sizes: list[int], parts: list[list[int]]) -> None:
    assert [list(part) for part in split_by_size(sizes, lambda size: size, MEGABYTE // 4)] == parts


def test_fetches_of_many_long_keys_are_split() -> None:
    cluster = Cluster()
    engine = cluster.engine(1)
    engine.reader.repair.fetch_items[2] = [Fetch(number, b"%04d" % number + b"k" * 1020) for number in range(3200)]
    sent = sizes(engine.take_effects().sends[2], Fetches)
    assert max(sent) < FRAME_BYTES_MAX
    assert sum(sent) > 3200 * 1024


def accept(number: int, key: bytes, value: bytes) -> Proposals:
    register = Register()
    register.value = value
    version = ballots.make_ballot(1, 2) << ballots.STEP_BITS | number
    return Proposals(number, (), (), (), (key,), (version,), (encode(register),))


def engine_with_one_peer(**more: Any) -> PaxosEngine:
    """Node 1 of three, connected to node 2."""
    engine = PaxosEngine(1, 1, ClusterMap.of((1, 2, 3)), random.Random(0), **more)
    engine.recover([])
    engine.take_effects()
    engine.peer_up(2, 1, 1.0)
    return engine


def test_messages_waiting_for_one_record_fit_a_journal_row() -> None:
    """They are all voted on when the record arrives."""
    engine = engine_with_one_peer()
    for number in range(1, 101):
        engine.receive(2, [accept(number, b"cold", b"v" * MEGABYTE)], 1.0)
        engine.take_effects()
    assert engine.pending_loads.counters["parked_dropped"] > 60
    engine.loaded({b"cold": None}, 2.0)
    journal = engine.take_effects().journal
    assert 20 < len(journal) < 34
    engine.receive(2, [accept(101, b"another", b"v")], 3.0)
    assert engine.counters["ignored_while_disk_hangs"] == 0, "the row stays just within the commit backlog limit"
    engine.loaded({b"another": None}, 4.0)
    assert engine.take_effects().journal


@pytest.mark.parametrize("kind", ["accept", "prepare"])
def test_the_commit_backlog_includes_record_overhead(kind: str) -> None:
    """For promises and small values, the record is much larger than the register."""
    engine = engine_with_one_peer(stored=0)
    count = 0
    while not engine.durability.is_stalled:
        keys = tuple([b"%08d" % (count + number) for number in range(100)])
        if kind == "accept":
            versions = (ballots.make_ballot(1, 2) << ballots.STEP_BITS | 1,) * 100
            message = Proposals(count, (), (), (), keys, versions, (encode(Register()),) * 100)
        else:
            message = Proposals(count, keys, (ballots.make_ballot(1, 2),) * 100, (0,) * 100, (), (), ())
        engine.receive(2, [message], 1.0)
        engine.take_effects()
        count += 100
    assert 20_000 < count < 100_000


def test_exhausting_a_keys_rounds_fails_only_that_key() -> None:
    """A higher round could be neither decoded by peers nor replayed."""
    cluster = Cluster(watched=False)
    operation = Operation(operations.PUT, KEY, b"v", deadline=cluster.now + 1)
    cluster.submit(1, operation)
    [prepare] = cluster.of(1, 2, Proposals)
    last = ballots.make_ballot(ballots.ROUND_MAX, 2)
    engine = cluster.engine(1)
    engine.receive(2, [Refused(prepare.message.number, (Refusal(KEY, last, False),))], cluster.now)
    cluster.end_iteration(1)
    cluster.settle(3)
    result = cluster.result(operation)
    assert result is not None
    assert result.status >= operations.ERROR_STATUS_MIN
    assert cluster.run(1, Operation(operations.PUT, b"other", b"v")).status == operations.OK


def test_outstanding_loads_are_bounded() -> None:
    """A node with a hanging disk keeps serving new keys through its peers."""
    engine = engine_with_one_peer(capacity=Capacity(loads=10))
    loads: list[bytes] = []
    for number in range(100):
        now = 1.0 + number
        operation = Operation(operations.GET, b"%d" % number, deadline=now + 0.5)
        engine.submit([operation], now)
        engine.receive(2, [accept(number + 1, b"other %d" % number, b"v")], now)
        loads += engine.take_effects().loads
        engine.tick(now + 0.9)
        loads += engine.take_effects().loads
    assert len(loads) == 10
    engine.tick(150.0)
    engine.take_effects()
    assert engine.context.in_flight == 0
    engine.loaded(dict.fromkeys(loads), 200.0)
    engine.submit([Operation(operations.GET, b"99", deadline=300.0)], 200.0)
    assert engine.take_effects().loads == [b"99"]


def test_replayed_entries_do_not_count_as_backlog() -> None:
    engine = PaxosEngine(1, 2, ClusterMap.of((1, 2, 3)), random.Random(0), stored=0)
    for number in range(1, 41):
        engine.recover([accept(number, b"k", b"v" * MEGABYTE)])
    engine.take_effects()
    engine.peer_up(2, 1, 1.0)
    for number in (100, 101):
        engine.receive(2, [accept(number, b"k", b"v")], 1.0)
        assert engine.take_effects().journal


def test_the_readers_set_of_expired_keys_is_bounded_under_continuous_reads() -> None:
    cluster = Cluster()
    engine = cluster.engine(1)
    for number in range(20):
        cluster.run(1, Operation(operations.PUT, b"%d" % number, b"v", expiry=1000 * number + 1000))
        engine.wall(1000 * number + 1000)
        read = Operation(operations.GET, b"%d" % number)
        cluster.submit(1, read)
        while cluster.result(read) is None:
            # At least one read is always in flight.
            cluster.submit(1, Operation(operations.GET, b"other"))
            cluster.deliver(cluster.packets[0])
            for node in cluster.nodes:
                cluster.commit(node)
        cluster.tick(10.0)
    assert len(engine.reader.expiry._expired) < 3


def test_few_large_records_are_prepared_at_a_time(monkeypatch: pytest.MonkeyPatch) -> None:
    """Every acceptor must load the records in order to promise."""
    cluster = Cluster()
    keys = [b"%03d" % number for number in range(80)]
    for key in keys:
        cluster.run(1, Operation(operations.PUT, key, bytes(MEGABYTE)))
    engine = cluster.engine(2)
    end_turn = engine.take_effects
    preparing: list[int] = []

    def counted() -> Any:
        preparing.append(sum([state.phase is Phase.PREPARING for state in engine.proposer.states.values()]))
        return end_turn()

    monkeypatch.setattr(engine, "take_effects", counted)
    deletes = [Operation(operations.DELETE, key) for key in keys]
    cluster.submit(2, *deletes)
    cluster.settle()
    assert 0 < max(preparing) <= 34
    for delete in deletes:
        result = cluster.result(delete)
        assert result is not None
        assert result.status == operations.OK


def test_the_load_timeout_is_extended_while_the_disk_makes_progress() -> None:
    """Giving up on a busy disk would make peers send the same records."""
    engine = engine_with_one_peer()
    wanted = [Operation(operations.GET, b"%d" % number) for number in range(3)]
    engine.submit(wanted, 0.0)
    engine.take_effects()
    engine.loaded({b"0": None}, 0.025)
    engine.tick(0.050)
    assert len(engine.intake.parked) == 2
    engine.tick(0.056)
    assert not engine.intake.parked


def test_a_write_whose_deadline_passes_while_its_record_loads_is_refused() -> None:
    engine = engine_with_one_peer()
    late = Operation(operations.PUT, KEY, b"late", deadline=0.005)
    engine.submit([late], 0.0)
    engine.take_effects()
    engine.tick(0.056)
    effects = engine.take_effects()
    assert [(operation, result.status) for operation, result in effects.answers] == [(late, Unavailable.status)]
    assert not effects.sends


def test_throttling_large_prepares_is_not_quadratic(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = Cluster()
    keys = [b"%04d" % number for number in range(3000)]
    cluster.submit(1, *[Operation(operations.PUT, key, b"v" * 200, deadline=1e9) for key in keys])
    cluster.settle(5.0)
    # Scale the limits down, as if each record had 64 KB and 512 fitted in one iteration.
    monkeypatch.setattr(proposer, "LARGE_BYTES", 100)
    monkeypatch.setattr(rounds, "LARGE_BYTES", 100)
    monkeypatch.setattr(fast_path, "LARGE_BYTES", 100)
    cluster.engine(2).context.capacity = Capacity(iteration_bytes=512 * 250, batch_bytes=8 * 250)
    cluster.submit(2, *[Operation(operations.DELETE, key, deadline=1e9) for key in keys])
    checks = 0
    is_preparing = vars(ProposalBatch)["is_preparing"].fget

    def counted(batch: ProposalBatch) -> bool:
        nonlocal checks
        checks += 1
        return bool(is_preparing(batch))

    monkeypatch.setattr(ProposalBatch, "is_preparing", property(counted))
    cluster.tick(0.011)
    assert checks < 10 * len(keys)


def test_retransmissions_do_not_use_the_next_iterations_budget() -> None:
    cluster = Cluster(capacity=Capacity(iteration_bytes=1000))
    cluster.run(1, Operation(operations.PUT, KEY, b"v", deadline=1e9))
    put = Operation(operations.PUT, KEY, bytes(600), deadline=1e9)
    cluster.submit(1, put)
    for _ in range(5):
        cluster.packets.clear()
        cluster.tick(1.1)
        assert cluster.of(1, 2, Proposals)


def test_proposals_caused_by_flushing_a_full_batch_are_sent(monkeypatch: pytest.MonkeyPatch) -> None:
    """The local floor refuses the first Prepare, so the second is queued during the flush."""
    cluster = Cluster(capacity=Capacity(batch_bytes=1))
    engine = cluster.engine(1)
    engine.acceptor.restore_floor(ballots.make_ballot(5, 1) << ballots.STEP_BITS)
    monkeypatch.setattr(engine.proposer, "back_off", engine.proposer._prepare)
    cluster.submit(1, *[Operation(operations.PUT, key, b"v", deadline=1e9) for key in (b"a", b"b")])
    sent = [packet.message for packet in cluster.of(1, 2)]
    assert sum(b"a" in message.prepare_keys for message in sent if isinstance(message, Proposals)) == 2
