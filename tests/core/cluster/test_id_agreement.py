"""Cluster id agreement under lost, repeated and reordered heartbeats, timeouts and crashes."""

import inspect
import random
from typing import Any

import pytest

from paxoskv.core.cluster import id_agreement
from paxoskv.core.cluster.id_agreement import IdAgreement, Vote

SEEDS = range(300)


def chosen_ids(kind: type[IdAgreement], size: int, seed: int) -> set[str]:
    """Run a random schedule, then let a bare majority finish. Return every id that any node saw as chosen."""
    rng = random.Random(seed)
    nodes = {number: kind(number, size, Vote(), f"id-{number}") for number in range(1, size + 1)}
    published = {number: [Vote()] for number in nodes}
    chosen = set()

    def vote(number: int, timed_out: bool) -> None:
        node = nodes[number]
        node.record_vote(number, node.next_vote(timed_out))
        published[number].append(node.vote)
        chosen.add(node.chosen())

    for step in range(40 * size):
        number, sender = rng.randint(1, size), rng.randint(1, size)
        if rng.random() < 0.05:
            nodes[number] = kind(number, size, nodes[number].vote, f"id-{number}-{step}")
        if sender != number:
            nodes[number].record_vote(sender, rng.choice(published[sender][-3:]))
        vote(number, rng.random() < 0.1)
    survivors = rng.sample(sorted(nodes), size // 2 + 1)
    for round_ in range(8):
        for number in survivors:
            for sender in survivors:
                nodes[number].record_vote(sender, nodes[sender].vote)
            vote(number, round_ == 2)
    assert all(nodes[number].chosen() for number in survivors) or kind is not IdAgreement
    return chosen - {""}


@pytest.mark.parametrize("size", [1, 2, 3, 4, 5])
def test_a_majority_chooses_exactly_one_id(size: int) -> None:
    for seed in SEEDS:
        assert len(chosen_ids(IdAgreement, size, seed)) == 1, seed


def test_a_minority_chooses_nothing_and_does_not_keep_writing() -> None:
    node = IdAgreement(1, 3, Vote(), "id")
    node.record_vote(1, node.next_vote(False))
    assert node.next_vote(True) == node.vote
    assert not node.chosen()


@pytest.mark.parametrize(
    ("rule", "mutation"),
    [
        ("latest.value or self._candidate", "own.value or self._candidate"),
        ("len(promises) >= self._majority", "True"),
        ("ballots.count(vote.accepted) >= self._majority", "True"),
        ("ballot % _NODE_IDS == self._node", "True"),
        ("Vote(ballot, own.accepted, own.value)", "Vote(ballot)"),
        ("latest = max(", "latest = min("),
    ],
)
def test_breaking_a_rule_yields_two_ids(rule: str, mutation: str) -> None:
    source = inspect.getsource(id_agreement)
    assert source.count(rule) == 1
    mutant: dict[str, Any] = {}
    exec(source.replace(rule, mutation), mutant)
    assert any(len(chosen_ids(mutant["IdAgreement"], 3, seed)) > 1 for seed in SEEDS)
