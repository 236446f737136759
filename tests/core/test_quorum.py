"""Quorum counting."""

from itertools import product

import pytest

from paxoskv.cluster.placement import FullReplication
from paxoskv.cluster.quorum import Tally, is_quorum


@pytest.mark.parametrize("members", [(1,), (1, 2), (1, 2, 255), (1, 2, 3, 4), (1, 2, 3, 64, 255)])
def test_only_distinct_members_count_and_one_vote_completes_the_quorum(members: tuple[int, ...]) -> None:
    group = FullReplication(members).replicas(b"k")
    outsider = 9
    tally = Tally(group)
    for votes in product((*members, outsider), repeat=4):
        tally.clear()
        completions = sum([tally.add(node) for node in votes])
        counted = sorted(set(votes) - {outsider})
        assert tally.nodes() == counted
        assert completions == tally.has_quorum() == is_quorum(group, votes) == (2 * len(counted) > len(members))
        assert tally.is_unanimous() == (len(counted) == len(members))
