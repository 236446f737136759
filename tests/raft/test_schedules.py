"""Random schedules pass with the real engine and detect deliberately broken ones.

`harness.raft` asserts Raft's five safety properties at every step. The `raft.sabotage` engines not listed here need
interleavings that a thousand schedules do not reach.
"""

import pytest
from harness.raft_schedule import Schedule
from raft.sabotage import SABOTAGE

# Seeds below these are tried in descending order. One of the first few detects the bug.
SEEDS = {
    "a vote is not on disk": 10,
    "a term is not on disk": 10,
    "two votes in a term": 10,
    "vote sent before it is durable": 10,
    "a leader whose own vote is not on its disk": 60,
    "votes for any log": 40,
    "entries acknowledged before they are durable": 10,
    "leader counts its own entries before they are durable": 10,
    "answers before a majority has the entry": 10,
    "forwarded twice, applied twice": 10,
    "a gap in the batches": 20,
    "a snapshot without the sessions": 10,
    "reads before the term's first entry is committed": 80,
    "an answer to an earlier round confirms a read": 10,
    "entries applied again to newer records": 60,
    "the base is later than the records": 30,
    "a checkpoint forgets the entries after it": 10,
    "chunks of an old snapshot are accepted": 1033,
}


@pytest.mark.parametrize("part", range(6))
def test_random_schedules_are_safe_and_live(part: int) -> None:
    done = 0
    for seed in range(part * 40, part * 40 + 40):
        done += Schedule(seed).run().total()
    assert done > 0


@pytest.mark.parametrize("name", SEEDS)
def test_random_schedules_catch_a_broken_engine(name: str) -> None:
    for seed in reversed(range(SEEDS[name])):
        try:
            Schedule(seed, build=SABOTAGE[name]).run()
        except AssertionError:  # Any other exception is a bug in the mutant itself.
            return
    pytest.fail(f"{SEEDS[name]} schedules do not catch: {name}")
