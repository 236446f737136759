"""Which membership changes a disk accepts. Each refusal prevents two disjoint majorities."""

import re

import pytest

from paxoskv.cluster.membership import Identity, Membership


def identity(epoch: int, *nodes: int) -> Identity:
    return Identity("c", nodes[0], "paxos", nodes, epoch)


def after(*steps: Identity) -> Membership:
    """Return the membership after these changes, with all nodes voting before each one."""
    membership = Membership.of_new_disk(steps[0]).joined(founding=True)
    for step in steps:
        assert membership.check_change(step) is None
        membership = membership.moved(step)
        for node in set(step.nodes) - {step.node}:
            membership = membership.with_voter(node)
    return membership


BEGUN = after(identity(1, 1, 2, 3))


@pytest.mark.parametrize(
    ("membership", "wanted"),
    [
        (BEGUN, identity(1, 1, 2, 3)),
        (BEGUN, identity(7, 1, 2, 3)),
        (BEGUN, identity(2, 1, 2, 4)),
        (BEGUN, identity(2, 1, 2, 3, 4)),
        (BEGUN, identity(2, 1, 2, 3, 4, 5)),
        # It was down when 4 was replaced by 6.
        (after(identity(1, 1, 2, 3, 4, 5)), identity(3, 1, 2, 3, 6, 7)),
    ],
    ids=str,
)
def test_changes_that_keep_a_voting_majority_are_accepted(membership: Membership, wanted: Identity) -> None:
    assert membership.check_change(wanted) is None
    moved = membership.moved(wanted)
    assert (moved.epoch, moved.nodes) == (wanted.epoch, wanted.nodes)
    assert moved.founding == (wanted.nodes == membership.nodes)
    assert moved.check_change(wanted) is None
    assert Membership.from_metadata(moved.to_metadata()) == moved


@pytest.mark.parametrize(
    ("membership", "wanted", "what"),
    [
        (after(identity(1, 1, 2, 3), identity(4, 1, 2, 3)), identity(3, 1, 2, 3), "used with epoch 4, .* epoch 3"),
        (BEGUN, identity(1, 1, 2, 4), "both with epoch 1"),
        (BEGUN, identity(2, 1, 2), "which are fewer"),
        (BEGUN, identity(2, 1, 4, 5), r"no majority is known to vote \(only 1\)"),
        (after(identity(1, 1)), identity(2, 1, 2), "no majority is known to vote"),
        # Node 4 has not joined yet.
        (BEGUN.moved(identity(2, 1, 2, 4)), identity(3, 1, 4, 5), "no majority is known to vote"),
        # Node 3 was replaced by 4 and returns with its old disk. Later members have never seen it.
        (after(identity(1, 1, 2, 3), identity(2, 1, 2, 4)), identity(3, 1, 2, 3), "node 3 may have been there"),
        (after(identity(2, 4, 1, 2)), identity(3, 4, 2, 3), "node 3 may have been there"),
    ],
    ids=str,
)
def test_unsafe_changes_are_refused(membership: Membership, wanted: Identity, what: str) -> None:
    objection = membership.check_change(wanted)
    assert objection is not None
    assert re.search(what, objection[0])
    assert objection[1].endswith(".")


def test_a_disk_that_never_voted_follows_any_file_and_still_has_to_copy() -> None:
    """A disk created with an old epoch by mistake must not count as an initial member."""
    early = Membership.of_new_disk(identity(1, 4, 1, 2))
    moved = early.moved(identity(2, 4, 1, 2)).moved(identity(3, 4, 1, 5))
    assert moved.joining
    assert not moved.joined(founding=False).founding
