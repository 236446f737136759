"""Random schedules with lost results, late effects, pauses and dropped notes, which must leave nothing behind."""

from math import inf
from random import Random

import pytest
from harness.transactions import ROUND_TRIP_S, World, append

from paxoskv.core import errors
from paxoskv.core.operations import GET, OK
from paxoskv.core.retry import as_resend

KEYS = (b"a", b"b", b"c", b"d")


def start_request(world, rng, token):
    """Append a token to some keys, through one node or hedged through two. Returns the keys and the copies."""
    keys = rng.sample(KEYS, rng.randint(1, 3))
    actions = [append(key, token) for key in keys]
    first = world.new_id()
    ids = rng.choice([[b""], [first], [first, as_resend(first)]])
    if len(keys) == 1 and rng.random() < 0.8:
        return keys, [world.submit(rng.randint(1, 3), actions[0], retry) for retry in ids]
    return keys, [world.begin(rng.randint(1, 3), *actions, retry=retry) for retry in ids]


def inject_fault(world, rng, late):
    choice, writes = rng.random(), [step for step in world.steps if step.kind != GET]
    if choice < 0.25 and writes:
        step = rng.choice(writes)
        world.lose(step)
        if step.result is None:
            late.append(step)
    elif choice < 0.35 and late:
        world.execute(late.pop(rng.randrange(len(late))))
    elif choice < 0.38:
        node = rng.randint(1, 3)
        world.pause(node)
        world.after(rng.uniform(0.005, 0.08), lambda: world.resume(node))
    elif choice < 0.42:
        world.note_delay_s = rng.choice((ROUND_TRIP_S / 2, ROUND_TRIP_S / 2, 0.02, inf))
    elif choice < 0.44 and world.registers[key := rng.choice(KEYS)].table.results:
        world.evict_results(key)


def run_schedule(seed):
    rng, world = Random(seed), World()
    requests, late = {}, []
    for number in range(200):
        if rng.random() < 0.12:
            requests[number] = start_request(world, rng, bytes((number,)))
        inject_fault(world, rng, late)
        world.run(rng.expovariate(1 / ROUND_TRIP_S))
    world.wait(*[copy for _, copies in requests.values() for copy in copies])
    world.run(1.0)
    for step in late:
        world.execute(step)
    world.sweep()
    final = world.settle()
    values = {key: final.get(key.decode(), b"") for key in KEYS}
    for token, (keys, copies) in requests.items():
        [executions] = {values[key].count(token) for key in keys}
        if any([copy.status == OK for copy in copies]):
            assert executions == 1
        else:
            assert executions <= any([not errors.BY_STATUS[copy.status].definite for copy in copies])
    for one in values.values():
        for other in values.values():
            assert [token for token in one if token in other] == [token for token in other if token in one]


@pytest.mark.parametrize("seeds", [range(3), range(3, 120)], ids=str)
def test_each_request_is_answered_and_takes_effect_wholly_and_at_most_once(seeds):
    for seed in seeds:
        run_schedule(seed)
