"""Evaluation of operations on an owned key (protocol.md section 5)."""

import random

import pytest
from harness.cluster import Cluster

from paxoskv.core import errors, operations
from paxoskv.core.operations import Operation
from paxoskv.core.result_table import FirstCopies
from paxoskv.core.results import Result
from paxoskv.core.retry import WriteIds
from paxoskv.paxos import ballot as ballots
from paxoskv.paxos import register as registers
from paxoskv.paxos.propose.evaluate import Draft, apply_single


def test_an_oversized_write_is_not_reported_as_applied_by_a_node_with_a_higher_limit() -> None:
    """Evaluating it again there would give a result that differs from the real one."""
    draft = Draft(ballots.make_ballot(1, 1) << ballots.STEP_BITS, registers.EMPTY)
    tail = draft.register
    tail.value = b"1234"
    append = Operation(operations.APPEND, b"k", b"5")
    append.number, append.exposed = 1, draft.ballot
    too_large = draft.apply(1, append, 4, wall_ms=0)
    assert too_large.status == operations.VALUE_TOO_LARGE
    assert draft.apply(1, append, 4, wall_ms=0) == too_large
    version = draft.ballot << ballots.STEP_BITS | 1
    assert draft.apply(1, append, 1000, wall_ms=0) == Result(errors.OutcomeUnknown.status, None, version)
    assert tail.value == b"1234"


@pytest.mark.parametrize("seed", range(10))
def test_the_shortcut_for_a_single_write_agrees_with_a_draft(seed):
    rng = random.Random(seed)
    context = Cluster().engine(1).context
    context.wall_ms = 1_000_000
    ids = WriteIds(1)
    version, register, retry = ballots.make_ballot(1, 1) << ballots.STEP_BITS, registers.beginning(0), b""
    for _ in range(200):
        context.wall_ms += rng.choice((0, 1, 5, 100_000))
        retry = rng.choice((b"", retry, ids.issue(context.wall_ms)))
        kind, argument = rng.choice(
            ((operations.PUT, b"7"), (operations.APPEND, b"x"), (operations.INCR, 2), (operations.DELETE, None))
        )
        expiry = rng.choice((None, None, context.wall_ms, context.wall_ms + 3)) if kind == operations.PUT else None
        operation = Operation(kind, b"k", argument, expiry=expiry, retry=retry)
        draft = Draft(version, register)
        first_copies = FirstCopies(context.wall_ms, context.capacity.retention)
        version, register, result = apply_single(context, operation, version, register, first_copies)
        expected = draft.apply(1, operation, context.value_bytes_max, context.wall_ms)
        draft.expire(context.wall_ms)
        assert (version, register, result) == (draft.version, draft.encode(context, b"k"), expected)
