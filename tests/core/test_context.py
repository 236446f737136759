"""Admission control and the output backlog limit, which both engines share."""

import random
from typing import Any

import pytest

from paxoskv.core import errors, operations
from paxoskv.core.context import EngineContext
from paxoskv.core.engine import Effects
from paxoskv.core.limits import Capacity
from paxoskv.core.operations import Operation
from paxoskv.core.results import Result
from paxoskv.core.scan import InternalReply


@pytest.mark.parametrize(
    "large",
    [
        lambda: Operation(operations.PUT, b"k", bytes(60)),
        lambda: Operation(operations.CAS, b"k", b"", bytes(60)),
        lambda: Operation(operations.CAS, b"k", bytes(30), bytes(30)),
    ],
)
def test_large_values_are_bounded_by_their_bytes(large: Any) -> None:
    """Otherwise a node without a quorum would hold 8,192 values of a megabyte for each client."""
    context: EngineContext[Any] = EngineContext(1, random.Random(1), Capacity(operation_bytes=100), 1)
    taken = [large(), large()]
    assert [context.admit(operation) for operation in taken] == [True, True]
    for refused in (large(), Operation(operations.GET, b"k")):
        assert not context.admit(refused)
        assert context.answers.pop()[1].status == errors.Overloaded.status
    context.answer(taken[0], Result(operations.OK, None, 1))
    assert context.admit(large())


@pytest.mark.parametrize("has_lost_quorum", [False, True])
def test_batch_admission_matches_admitting_one_at_a_time(has_lost_quorum: bool) -> None:
    for seed in range(300):
        rng = random.Random(seed)
        capacity = Capacity(operations=rng.randint(1, 12), operation_bytes=rng.randint(1, 24))
        together, singly = [EngineContext[Any](1, rng, capacity, 2 if has_lost_quorum else 1) for _ in range(2)]
        for now in range(3):
            together.now = singly.now = now
            asked = [
                Operation(operations.CAS, b"k", bytes(rng.randrange(4)), rng.choice((None, b"", b"old")))
                for _ in range(rng.randrange(5))
            ]
            assert together.admit_all(asked) == [operation for operation in asked if singly.admit(operation)]
            assert (together.in_flight, together.in_flight_bytes) == (singly.in_flight, singly.in_flight_bytes)
            assert together.answers == singly.answers


def test_a_single_value_is_admitted_whatever_its_size() -> None:
    context: EngineContext[Any] = EngineContext(1, random.Random(1), Capacity(operation_bytes=100), 1)
    assert context.admit(Operation(operations.PUT, b"k", bytes(1000)))


def test_unread_response_values_are_bounded() -> None:
    """Otherwise 8,000 concurrent gets of a megabyte from one client would take 8 GB in the node."""
    context: EngineContext[Any] = EngineContext(1, random.Random(1), Capacity(answer_bytes=1_000_000), 1)

    def status(kind: int = operations.GET, reply: Any = None, size: int = 600_000) -> int:
        operation = Operation(kind, b"k", reply=reply)
        assert context.admit(operation)
        context.answer(operation, Result(operations.OK, bytes(size), 1))
        return context.answers[-1][1].status

    assert [status(), status(), status()] == [operations.OK, operations.OK, errors.Overloaded.status]
    assert status(size=100) == operations.OK, "stalled clients do not block small reads"
    assert status(operations.TAKE) == operations.OK, "the delete has taken effect, so it is not refused"
    assert status(operations.RENEW) == errors.OutcomeUnknown.status, "a renewal is repeatable, so it is limited"
    assert status(reply=InternalReply(lambda *_: None)) == operations.OK, "internal replies are not buffered"
    assert errors.Overloaded.status in [status(size=100) for _ in range(3000)], "MGET can request many small values"
    context.end_iteration(Effects())
    assert status() == operations.OK
    context.output_backlog_bytes = 1_000_000  # Replies from earlier iterations that the client has not read.
    assert status() == errors.Overloaded.status


@pytest.mark.parametrize("size", [1 << 20, 1 << 16, 1 << 13])
def test_small_values_are_served_while_large_ones_fill_the_backlog(size: int) -> None:
    """Otherwise two clients that read megabytes slowly would cause every 4 KB get to be refused."""
    context: EngineContext[Any] = EngineContext(1, random.Random(1), Capacity(), 1)

    def is_answered(value: bytes) -> bool:
        context.answer(Operation(operations.GET, b"k"), Result(operations.OK, value, 1))
        return context.answers.pop()[1].status == operations.OK

    large = bytes(size)
    while is_answered(large):
        assert context.output_backlog_bytes < 1.5 * context.capacity.answer_bytes
    assert all([is_answered(bytes(4000)) for _ in range(500)])


def test_a_node_without_a_quorum_eventually_rejects_operations() -> None:
    """Otherwise operations would pile up on the partitioned node until their deadlines."""
    context: EngineContext[Any] = EngineContext(1, random.Random(1), Capacity(), 2)

    def status(now: float) -> int | None:
        context.now = now
        operation = Operation(operations.GET, b"k")
        return None if context.admit(operation) else context.answers.pop()[1].status

    # The grace period covers connecting at startup.
    assert [status(10.0), status(10.9), status(11.1)] == [None, None, errors.Unavailable.status]
    context.peer_up(2)
    assert status(11.2) is None
    context.peer_up(3)
    context.peer_lost(2)
    assert status(20.0) is None
    # It also covers reconnecting.
    context.peer_lost(3)
    assert [status(20.5), status(21.5)] == [None, errors.Unavailable.status]
    context.peer_up(2)
    assert status(21.6) is None
