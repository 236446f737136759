"""The proposer's per-key state machine."""

import pytest

from paxoskv.core.cluster.quorum import ReplicaSet
from paxoskv.paxos.ballot import make_ballot
from paxoskv.paxos.propose.key_state import KeyState, Phase
from paxoskv.paxos.register import EMPTY


@pytest.fixture
def state() -> KeyState:
    """A key in phase 1 with one of the two promises that it needs."""
    state = KeyState(b"k", ReplicaSet((1, 2, 3)), None)
    state.start_prepare(make_ballot(1, 1), EMPTY)
    state.add_promise(1, 0, None, 0)
    return state


def test_ownership_needs_a_quorum_of_promises(state: KeyState) -> None:
    with pytest.raises(AssertionError):
        state.become_owner()
    assert state.add_promise(2, 0, None, 0)
    state.become_owner()
    assert state.phase is Phase.OWNING


def test_promises_do_not_carry_over_to_a_new_ballot(state: KeyState) -> None:
    state.start_prepare(make_ballot(2, 1), EMPTY)
    assert not state.add_promise(2, 0, None, 0)


def test_a_lost_ballot_cannot_be_used_again(state: KeyState) -> None:
    state.lose_ballot()
    with pytest.raises(AssertionError):
        state.start_prepare(state.ballot, EMPTY)
    with pytest.raises(AssertionError):
        state.resume_ownership(state.ballot, 1, EMPTY)
