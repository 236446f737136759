"""The floor and horizon rules that make tombstone collection safe (protocol.md sections 5 and 6).

These tests set floors directly; test_tombstone_gc.py covers how they arise.
"""

import random

import pytest
from harness.cluster import Cluster
from harness.mutants import Mutant, planted

from paxoskv.core import errors, operations
from paxoskv.core.cluster.map import ClusterMap
from paxoskv.core.cluster.placement import Placement
from paxoskv.core.operations import Operation
from paxoskv.core.results import Result
from paxoskv.paxos import ballot as ballots
from paxoskv.paxos import register as registers
from paxoskv.paxos.acceptor import Acceptor
from paxoskv.paxos.engine import PaxosEngine
from paxoskv.paxos.messages import (
    Accepted,
    ForwardedOperation,
    ForwardItem,
    ForwardReplies,
    ForwardReply,
    Forwards,
    Message,
    Promised,
    Proposals,
    Reads,
    Refusal,
    Refused,
    Versions,
)
from paxoskv.paxos.propose.evaluate import Draft
from paxoskv.paxos.records import Records
from paxoskv.paxos.register import Register

PLACEMENT = Placement(ClusterMap.of((1, 2, 3)))
UNKNOWN = errors.OutcomeUnknown.status
KEY = next(key for key in (b"k%d" % number for number in range(20)) if PLACEMENT.home(key) == 2)
OWN_KEY = next(key for key in (b"k%d" % number for number in range(20)) if PLACEMENT.home(key) == 1)


def version(round_: int, node: int, step: int) -> int:
    return ballots.make_ballot(round_, node) << ballots.STEP_BITS | step


FLOOR = version(5, 2, 7)
FLOOR_BALLOT = ballots.ballot_of(FLOOR)


def encoded_register(value: bytes | None, horizon: int = 0) -> bytes:
    register = Register()
    register.value, register.horizon = value, horizon
    return registers.encode(register)


def incr(key: bytes = KEY) -> Operation:
    return Operation(operations.INCR, key, 1)


# The acceptor.


@pytest.fixture
def acceptor() -> Acceptor:
    records = Records(1 << 20)
    records.complete = True
    records.get(KEY)
    acceptor = Acceptor(records)
    acceptor.floor = FLOOR
    return acceptor


@pytest.mark.parametrize(
    ("ballot", "is_refused"),
    [
        (3, True),
        (ballots.make_ballot(5, 1), True),
        (FLOOR_BALLOT, True),
        (ballots.make_ballot(5, 3), False),
        (ballots.make_ballot(6, 1), False),
    ],
)
def test_a_key_without_a_record_is_promised_to_ballots_above_the_floors(
    acceptor: Acceptor, ballot: int, is_refused: bool
) -> None:
    _, _, refusals, wait = acceptor.prepare([KEY], [ballot], [0])
    assert refusals == ({0: Refusal(KEY, FLOOR_BALLOT, True)} if is_refused else {})
    assert wait == (0 if is_refused else acceptor.store.sequence), "a refusal need not wait for the disk"
    assert acceptor.records.resident[KEY].promised == (0 if is_refused else ballot)


@pytest.mark.parametrize(
    ("wanted", "is_refused"),
    [
        (version(5, 1, 9), True),
        (version(5, 2, 6), True),
        (FLOOR, True),
        (version(5, 2, 8), True),
        (version(5, 3, 1), False),
    ],
)
def test_a_key_without_a_record_accepts_versions_above_the_floor(
    acceptor: Acceptor, wanted: int, is_refused: bool
) -> None:
    refusals, wait = acceptor.accept([KEY], [wanted], [encoded_register(b"v")])
    assert refusals == ({0: Refusal(KEY, FLOOR_BALLOT, True)} if is_refused else {})
    assert wait == (0 if is_refused else acceptor.store.sequence)
    assert acceptor.records.resident[KEY].accepted == (0 if is_refused else wanted)


def test_a_replay_grants_a_later_step_of_the_floors_ballot_as_earlier_releases_did() -> None:
    engine = PaxosEngine(1, 1, ClusterMap.of((1, 2, 3)), random.Random(0), stored=0)
    engine.acceptor.restore_floor(FLOOR)
    assert not engine.recover([Proposals(1, (), (), (), (KEY,), (FLOOR + 1,), (encoded_register(b"v"),))])
    assert engine.records.resident[KEY].accepted == FLOOR + 1


def test_the_floor_does_not_apply_to_a_key_with_a_record(acceptor: Acceptor) -> None:
    acceptor.floor = 0
    acceptor.prepare([KEY], [ballots.make_ballot(2, 1)], [0])
    acceptor.floor = FLOOR
    assert acceptor.accept([KEY], [version(2, 1, 1)], [encoded_register(b"v")])[0] == {}
    assert acceptor.prepare([KEY], [ballots.make_ballot(3, 1)], [0])[2] == {}
    # A promise alone also counts as a record.
    [refusal] = acceptor.prepare([KEY], [ballots.make_ballot(2, 3)], [0]).refusals.values()
    assert refusal == Refusal(KEY, ballots.make_ballot(3, 1), False)


# Reporting the floor.


@pytest.fixture
def engine() -> PaxosEngine:
    """Node 1 of three, which can reach the others."""
    engine = PaxosEngine(1, 1, PLACEMENT.map, random.Random(0), stored=0)
    engine.peer_up(2, 1, 0.0)
    engine.peer_up(3, 1, 0.0)
    engine.take_effects()
    return engine


def sent_messages(engine: PaxosEngine, peer: int = 2) -> list[Message]:
    """Return the messages sent to a peer after all commits."""
    messages: list[Message] = []
    for _ in range(3):
        messages += engine.take_effects().sends.get(peer, [])
        engine.committed(engine.acceptor.store.sequence - 1, engine.context.now)
    return messages


def test_promises_and_versions_report_the_floor(engine: PaxosEngine) -> None:
    engine.acceptor.floor = FLOOR
    high = ballots.make_ballot(9, 2)
    engine.receive(2, [Proposals(1, (KEY,), (high,), (0,), (), (), ()), Reads(2, (OWN_KEY,))], 0.0)
    promised, versions = sorted(sent_messages(engine), key=lambda message: message.number)  # type: ignore[union-attr]
    assert isinstance(promised, Promised)
    assert isinstance(versions, Versions)
    assert (promised.floor, versions.floor, versions.versions) == (FLOOR, FLOOR, (0,))


# The proposer.


def proposals(messages: list[Message]) -> Proposals:
    [message] = [message for message in messages if isinstance(message, Proposals)]
    return message


def first_accept(
    engine: PaxosEngine, *operations_: Operation, floor: int = 0, base: tuple[int, bytes] = (0, b"")
) -> Proposals:
    """Return the first Accept after node 2 promises with this floor and accepted value."""
    engine.submit(operations_, 0.0)
    prepare = proposals(sent_messages(engine))
    engine.receive(2, [Promised(prepare.number, 0, (base[0],), (base[1],), (), floor)], 0.0)
    return proposals(sent_messages(engine))


def accepted(engine: PaxosEngine, accept: Proposals) -> dict[Operation, Result]:
    """Acknowledge the Accept from the peers and return the results."""
    for peer in (2, 3):
        engine.receive(peer, [Accepted(accept.number, ())], engine.context.now)
    return dict(engine.take_effects().answers)


def next_prepare(engine: PaxosEngine, own_disk: bool = True) -> Proposals:
    """Return the Prepare that follows the backoff."""
    for _ in range(100):
        messages = sent_messages(engine) if own_disk else engine.take_effects().sends.get(2, [])
        if messages:
            [message] = messages
            assert isinstance(message, Proposals), "a floor refusal names no owner, so nothing is forwarded"
            assert message.prepare_keys
            return message
        now = engine.context.now + 0.01
        engine.receive(2, [], now)
        engine.tick(now)
    raise AssertionError("no Prepare was sent")


@pytest.mark.parametrize("node", [1, 2])
@pytest.mark.parametrize("phase", ["prepare", "accept"])
def test_a_floor_refusal_raises_the_ballot_without_forwarding(engine: PaxosEngine, phase: str, node: int) -> None:
    """This includes a floor at exactly the refused ballot (B11)."""
    engine.submit([incr()], 0.0)
    message = proposals(sent_messages(engine))
    own = message.prepare_ballots[0]
    if phase == "accept":
        engine.receive(2, [Promised(message.number, 0, (0,), (b"",), (), 0)], 0.0)
        message = proposals(sent_messages(engine))
        assert message.accept_keys == (KEY,)
    floor = own if node == 1 else ballots.make_ballot(4, 2)
    engine.receive(2, [Refused(message.number, (Refusal(KEY, floor, True),))], 0.0)
    assert next_prepare(engine).prepare_ballots[0] > floor
    assert engine.proposer.counters["prepare_retries"] == 0, "the refusal triggers the retry, not a timeout"


def test_an_ordinary_refusal_at_the_current_ballot_is_ignored(engine: PaxosEngine) -> None:
    """It answers a duplicate of the Prepare."""
    engine.submit([incr()], 0.0)
    message = proposals(sent_messages(engine))
    engine.receive(2, [Refused(message.number, (Refusal(KEY, message.prepare_ballots[0], False),))], 0.0)
    assert sent_messages(engine) == []
    assert engine.proposer.counters["preemptions"] == 0


def test_a_floor_refusal_does_not_redirect_forwarded_requests(engine: PaxosEngine) -> None:
    """The node in the floor's ballot does not own the key."""
    accept = first_accept(engine, incr())
    ballot = ballots.ballot_of(accept.accept_versions[0])
    relayed = ForwardedOperation(1, ballot, operations.INCR, 1, None)
    engine.receive(3, [Forwards((ForwardItem(7, KEY, ballot, (relayed,)),))], 0.0)
    assert sent_messages(engine, 3)
    engine.receive(2, [Refused(accept.number, (Refusal(KEY, ballots.make_ballot(4, 2), True),))], 0.0)
    [answers] = [message for message in sent_messages(engine, 3) if isinstance(message, ForwardReplies)]
    [answer] = answers.items
    assert isinstance(answer, ForwardReply)
    assert answer.promised == ballot


# Floors in round 0, which earlier releases used, so that a first Prepare is above them.
LOW, HIGH = (node << ballots.STEP_BITS | 7 for node in (2, 3))


def promised(engine: PaxosEngine, number: int, *promises: tuple[int, int, int, bytes]) -> list[Message]:
    """Deliver these promises and return the messages sent to node 2."""
    for peer, floor, accepted_version, register in promises:
        engine.receive(peer, [Promised(number, 0, (accepted_version,), (register,), (), floor)], 0.0)
    # The local vote is uncommitted and does not count.
    return engine.take_effects().sends.get(2, [])


@pytest.mark.parametrize(("two", "three"), [(LOW, HIGH), (HIGH, LOW)])
def test_a_new_registers_horizon_is_the_highest_promised_floor(engine: PaxosEngine, two: int, three: int) -> None:
    engine.submit([incr()], 0.0)
    prepare = proposals(engine.take_effects().sends[2])
    accept = proposals(promised(engine, prepare.number, (2, two, 0, b""), (3, three, 0, b"")))
    register = registers.decode(accept.accept_registers[0])
    assert (register.value, register.horizon) == (b"1", HIGH)


@pytest.mark.parametrize("floor", [FLOOR, version(1, 1, 7)], ids=["above", "at"])
def test_a_new_register_needs_a_ballot_above_all_promised_floors(engine: PaxosEngine, floor: int) -> None:
    """An acceptor with a record promises below its floor, but operations below the horizon get no result."""
    engine.submit([incr()], 0.0)
    prepare = proposals(engine.take_effects().sends[2])
    assert prepare.prepare_ballots == (ballots.make_ballot(1, 1),)
    again = proposals(promised(engine, prepare.number, (2, floor, 0, b""), (3, 0, 0, b"")))
    assert again.accept_keys == ()
    assert again.prepare_ballots[0] > ballots.ballot_of(floor)


def test_an_existing_register_keeps_its_horizon(engine: PaxosEngine) -> None:
    engine.submit([incr()], 0.0)
    prepare = proposals(engine.take_effects().sends[2])
    base = 2 << ballots.STEP_BITS | 9
    accept = proposals(
        promised(engine, prepare.number, (2, HIGH, 0, b""), (3, HIGH, base, encoded_register(b"4", LOW)))
    )
    register = registers.decode(accept.accept_registers[0])
    assert (register.value, register.horizon) == (b"5", LOW)


def test_promises_of_another_ballot_do_not_affect_the_horizon(engine: PaxosEngine) -> None:
    engine.submit([incr()], 0.0)
    first = proposals(engine.take_effects().sends[2])
    promised(engine, first.number, (2, HIGH, 0, b""))
    engine.receive(3, [Refused(first.number, (Refusal(KEY, LOW >> ballots.STEP_BITS, True),))], 0.0)
    again = next_prepare(engine, own_disk=False)
    accept = proposals(promised(engine, again.number, (3, LOW, 0, b""), (2, 0, 0, b"")))
    assert registers.decode(accept.accept_registers[0]).horizon == LOW


# Steps.


def draft_at(ballot: int, tail: Register) -> Draft:
    draft = Draft(ballot << ballots.STEP_BITS, registers.EMPTY)
    draft.register = tail
    return draft


def exposed(ballot: int, number: int = 5, kind: int = operations.PUT) -> Operation:
    operation = Operation(kind, KEY, b"new" if kind == operations.PUT else None)
    operation.number, operation.exposed = number, ballot
    return operation


def below(value: bytes | None = b"old") -> Register:
    """A register whose deduplication entries up to FLOOR are lost."""
    tail = Register()
    tail.value, tail.modified, tail.horizon = value, version(6, 3, 1), FLOOR
    tail.lineage = {3: (9, version(6, 3, 1))}
    return tail


@pytest.mark.parametrize("origin", [1, 3])
@pytest.mark.parametrize(
    ("ballot", "is_known"),
    [
        (ballots.make_ballot(4, 9), False),
        (FLOOR_BALLOT, False),
        (ballots.make_ballot(5, 3), True),
        (ballots.make_ballot(7, 1), True),
    ],
)
def test_an_unrecorded_operation_sent_below_the_horizon_has_an_unknown_outcome(
    origin: int, ballot: int, is_known: bool
) -> None:
    """Its entry may have been collected with a tombstone, so applying it could apply it twice (B6)."""
    tail = below()
    draft = draft_at(ballots.make_ballot(7, 1), tail)
    before = registers.encode(tail)
    result = draft.apply(origin, exposed(ballot, number=10), 1000, wall_ms=0)
    if is_known:
        assert result == Result(operations.OK, None, version(7, 1, 1))
        assert (tail.value, tail.lineage[origin]) == (b"new", (10, version(7, 1, 1)))
    else:
        assert result == Result(UNKNOWN, None, 0)
        assert (draft.step, registers.encode(tail)) == (0, before), "nothing is recorded"


def test_a_deduplication_entry_takes_precedence_over_the_horizon() -> None:
    tail = below()
    draft = draft_at(ballots.make_ballot(7, 1), tail)
    result = draft.apply(3, exposed(FLOOR_BALLOT, number=9), 1000, wall_ms=0)
    assert result == Result(operations.OK, None, version(6, 3, 1))


def test_every_step_inherits_the_horizon() -> None:
    draft = draft_at(ballots.make_ballot(7, 1), below())
    tail = draft.register
    put, delete = exposed(draft.ballot, 1), exposed(draft.ballot, 2, operations.DELETE)
    for operation in (put, delete):
        draft.apply(1, operation, 1000, wall_ms=0)
        assert registers.decode(registers.encode(tail)).horizon == FLOOR
    tail.value, tail.expires_at = b"v", 1
    draft.expire(wall_ms=1)
    assert registers.decode(registers.encode(tail)).horizon == FLOOR


def test_a_fast_path_put_inherits_the_horizon(engine: PaxosEngine) -> None:
    """It edits the encoded register directly."""
    operations_ = [Operation(operations.PUT, KEY, b"%d" % number) for number in range(3)]
    accept = first_accept(engine, operations_[0], base=(LOW, encoded_register(b"old", LOW)))
    for operation in operations_[1:]:
        assert accepted(engine, accept)
        engine.submit([operation], 0.0)
        accept = proposals(sent_messages(engine))
        register = registers.decode(accept.accept_registers[0])
        assert (register.value, register.horizon) == (operation.argument, LOW)


# Client results.


def refused_by_floor(engine: PaxosEngine) -> tuple[Operation, Proposals]:
    """Return an increment whose Accept a floor refuses, and the Prepare that follows."""
    operation = incr(OWN_KEY)
    engine.submit([operation], 0.0)
    prepare = proposals(engine.take_effects().sends[2])
    accept = proposals(promised(engine, prepare.number, (2, 0, 0, b""), (3, 0, 0, b"")))
    engine.receive(2, [Refused(accept.number, (Refusal(OWN_KEY, FLOOR_BALLOT, True),))], 0.0)
    return operation, next_prepare(engine, own_disk=False)


def test_an_operation_from_before_the_horizon_is_unknown_and_the_next_is_not(engine: PaxosEngine) -> None:
    old, prepare = refused_by_floor(engine)
    new = incr(OWN_KEY)
    engine.submit([new], 0.0)
    accept = proposals(promised(engine, prepare.number, (2, FLOOR, 0, b""), (3, 0, 0, b"")))
    assert registers.decode(accept.accept_registers[0]).value == b"1"
    answers = accepted(engine, accept)
    assert answers[old].status == UNKNOWN
    assert answers[new] == Result(operations.OK, 1, accept.accept_versions[0])


def test_a_later_deduplication_entry_does_not_make_a_skipped_operation_succeed(engine: PaxosEngine) -> None:
    """A higher ballot adopts the step that skipped the old operation and recorded the new one (B14)."""
    old, prepare = refused_by_floor(engine)
    new = incr(OWN_KEY)
    engine.submit([new], 0.0)
    accept = proposals(promised(engine, prepare.number, (2, FLOOR, 0, b""), (3, 0, 0, b"")))
    # Node 3 preempts the key before the step is chosen, and then goes silent.
    engine.peer_lost(3, 0.0)
    engine.receive(2, [Refused(accept.number, (Refusal(OWN_KEY, ballots.make_ballot(9, 3), False),))], 0.0)
    again = next_prepare(engine)
    engine.receive(2, [Promised(again.number, 0, accept.accept_versions, accept.accept_registers, (), FLOOR)], 1.0)
    accept = proposals(sent_messages(engine))
    register = registers.decode(accept.accept_registers[0])
    assert (register.value, register.horizon) == (b"1", FLOOR), "neither operation is evaluated again"
    answers = accepted(engine, accept)
    assert answers[old].status == UNKNOWN
    assert answers[new].status == operations.OK


@pytest.mark.parametrize("number", [1, 2, 3])
def test_a_cluster_with_floors_keeps_serving(number: int) -> None:
    """New keys are read, written and incremented, all with known outcomes."""
    cluster = Cluster(watched=True)
    for node, floor in ((1, version(3, 3, 3)), (2, FLOOR), (3, version(4, 1, 1))):
        cluster.engine(node).acceptor.floor = floor
    cluster.settle()
    for key in (KEY, OWN_KEY):
        assert cluster.run(number, Operation(operations.GET, key)).value is None
        for count in (1, 2, 3):
            assert cluster.run(number, incr(key)).value == count
        for node in cluster.nodes:
            assert cluster.run(node, Operation(operations.GET, key)).value == b"3"
            record = cluster.engine(node).records.resident[key]
            assert registers.decode(record.register).horizon in (FLOOR, version(4, 1, 1), version(3, 3, 3))


def test_a_read_whose_write_back_is_refused_by_a_floor_uses_the_proposer() -> None:
    cluster = Cluster()
    cluster.settle()
    # Only node 3 has the value, which it accepted before the floor was set.
    old = 2 << ballots.STEP_BITS | 1
    cluster.engine(3).receive(2, [Proposals(99, (), (), (), (KEY,), (old,), (encoded_register(b"1"),))], cluster.now)
    cluster.end_iteration(3)
    cluster.commit(3)
    for node in cluster.nodes:
        cluster.engine(node).acceptor.floor = FLOOR
    assert cluster.run(3, Operation(operations.GET, KEY)).value == b"1"
    assert cluster.engine(3).reader.counters["settled_reads"] == 1
    for node in cluster.nodes:
        assert cluster.engine(node).records.resident[KEY].accepted > FLOOR


def test_a_read_respects_the_local_floor_when_the_local_disk_answers_last() -> None:
    """A tombstone may have been written and collected since the peer replied."""
    engine = PaxosEngine(1, 1, PLACEMENT.map, random.Random(0))
    for peer in (2, 3):
        engine.peer_up(peer, 1, 0.0)
    engine.submit([Operation(operations.GET, KEY, deadline=9.0)], 0.0)
    assert engine.take_effects().loads == [KEY]
    engine.tick(1.0)
    [reads] = engine.take_effects().sends[2]
    assert isinstance(reads, Reads)
    engine.receive(2, [Versions(reads.number, (version(3, 2, 1),), 0)], 1.0)
    engine.acceptor.raise_floor(FLOOR)
    engine.loaded({KEY: None}, 1.0)
    sent = engine.take_effects().sends[2]
    assert [message.prepare_keys for message in sent if isinstance(message, Proposals)] == [(KEY,)]


MUTANTS = {
    Mutant(
        "no horizon", "F5", "paxoskv.paxos.propose.key_state:KeyState.add_promise", "floor > self.floor", "False"
    ): lambda engine: test_an_operation_from_before_the_horizon_is_unknown_and_the_next_is_not(engine),
    Mutant(
        "ballot below its horizon",
        "F5",
        "paxoskv.paxos.propose.proposer:Proposer.on_prepared",
        ">= state.ballot",
        "< 0",
    ): lambda engine: test_a_new_register_needs_a_ballot_above_all_promised_floors(engine, FLOOR),
    Mutant(
        "horizon ignored", "B6", "paxoskv.paxos.propose.evaluate:Draft.apply", "if tail.horizon and", "if False and"
    ): lambda engine: test_an_operation_from_before_the_horizon_is_unknown_and_the_next_is_not(engine),
    Mutant(
        "read below a floor", "Q3", "paxoskv.paxos.read.repair:ReadRepair.begin", "highest <= batch.floor", "False"
    ): lambda _: test_a_read_respects_the_local_floor_when_the_local_disk_answers_last(),
}


@pytest.mark.interpreted
@pytest.mark.parametrize("mutant", MUTANTS, ids=str)
def test_mutant(engine: PaxosEngine, mutant: Mutant) -> None:
    with planted(mutant), pytest.raises(AssertionError):
        MUTANTS[mutant](engine)
