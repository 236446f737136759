"""Evaluation of duplicate operations (protocol.md section 5)."""

from paxoskv.core import errors, operations
from paxoskv.core.cluster.quorum import ReplicaSet
from paxoskv.core.operations import Operation
from paxoskv.core.results import Result
from paxoskv.paxos import ballot as ballots
from paxoskv.paxos.propose.evaluate import apply_operation
from paxoskv.paxos.propose.key_state import KeyState
from paxoskv.paxos.register import Register


def test_an_oversized_write_is_not_reported_as_applied_by_a_node_with_a_higher_limit() -> None:
    """Evaluating it again there would give a result that differs from the real one."""
    tail = Register()
    tail.value = b"1234"
    state = KeyState(b"k", ReplicaSet((1, 2, 3)), None)
    state.ballot, state.tail = ballots.make_ballot(1, 1), tail
    append = Operation(operations.APPEND, b"k", b"5")
    append.number, append.exposed = 1, state.ballot
    too_large = apply_operation(state, 1, append, 4, wall_ms=0)
    assert too_large.status == operations.VALUE_TOO_LARGE
    assert apply_operation(state, 1, append, 4, wall_ms=0) == too_large
    version = state.ballot << ballots.STEP_BITS | 1
    assert apply_operation(state, 1, append, 1000, wall_ms=0) == Result(errors.OutcomeUnknown.status, None, version)
    assert tail.value == b"1234"
