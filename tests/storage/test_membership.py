"""What cluster.toml may change in a node's stored membership."""

import pytest

from paxoskv.core.cluster.membership import Identity, Membership


def identity(file_epoch: int, *nodes: int) -> Identity:
    return Identity("c", nodes[0], "paxos", nodes, file_epoch)


NEW = Membership.of_new_disk(identity(1, 1, 2, 3))
VOTER = NEW.joined(founding=True)


@pytest.mark.parametrize(
    "membership", [VOTER, VOTER.pin(b"map"), NEW.with_voter(2)], ids=["unpinned", "pinned", "copying"]
)
@pytest.mark.parametrize("edited", [identity(1, 1, 2, 4), identity(2, 1, 2, 4), identity(7, 1)], ids=str)
def test_no_file_changes_a_node_that_may_have_voted(membership: Membership, edited: Identity) -> None:
    assert membership.check_change(edited) is None
    assert membership.with_file(edited) == membership


def test_a_node_that_has_met_no_voter_follows_any_file() -> None:
    changed = NEW.with_file(identity(2, 1, 2, 4))
    assert (changed.file_epoch, changed.nodes, changed.joining) == (2, (1, 2, 4), True)


def test_a_file_older_than_an_applied_one_is_refused() -> None:
    applied = VOTER.with_file_epoch(4).with_file_epoch(2)
    assert applied.check_change(identity(4, 1, 2, 3)) is None
    assert "has epoch 3" in applied.check_change(identity(3, 1, 2, 3))[0]


@pytest.mark.parametrize("membership", [VOTER, NEW], ids=["voter", "joining"])
def test_a_list_from_a_peer_survives_a_restart_and_is_not_a_founding_one(membership: Membership) -> None:
    relisted = membership.relisted((1, 2, 4), b"map", source=2)
    restarted = Membership.from_metadata(relisted.to_metadata()).with_file(identity(1, 1, 2, 3))
    assert (restarted.nodes, restarted.founding) == ((1, 2, 4), False)
    assert (restarted.joining, restarted.pinned) == (membership.joining, not membership.joining)
