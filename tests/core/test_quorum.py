"""Quorum counting."""

from itertools import product

import pytest

from paxoskv.core.cluster.map import ClusterMap
from paxoskv.core.cluster.placement import Placement
from paxoskv.core.cluster.quorum import ReplicaSet, Tally, is_quorum


@pytest.mark.parametrize("members", [(1,), (1, 2), (1, 2, 255), (1, 2, 3, 4), (1, 2, 3, 64, 255)])
def test_only_distinct_members_count_and_one_vote_completes_the_quorum(members: tuple[int, ...]) -> None:
    group = Placement(ClusterMap.of(members)).replicas(b"k")
    outsider = 9
    tally = Tally(group)
    for votes in product((*members, outsider), repeat=4):
        tally.clear()
        completions = sum([tally.add(node) for node in votes])
        counted = sorted(set(votes) - {outsider})
        assert tally.nodes() == counted
        assert completions == tally.has_quorum() == is_quorum(group, votes) == (2 * len(counted) > len(members))
        assert tally.is_unanimous() == (len(counted) == len(members))


def test_a_joint_quorum_is_a_majority_of_both_sets():
    group = ReplicaSet((1, 2, 3), (3, 4, 5))
    for votes in product(range(1, 7), repeat=4):
        tally = Tally(group)
        expected = len({1, 2, 3} & set(votes)) >= 2 and len({3, 4, 5} & set(votes)) >= 2
        assert sum([tally.add(node) for node in votes]) == tally.has_quorum() == is_quorum(group, votes) == expected
