"""The gate alone, before an engine that serves a fixed number of requests a second."""

import random
from collections import defaultdict, deque

import pytest
from harness.rules import Rules

from paxoskv.core.cluster.map import ClusterMap, Member
from paxoskv.core.errors import Unavailable
from paxoskv.core.gate import Gate
from paxoskv.core.limits import Capacity
from paxoskv.core.operations import EXPIRE, GET, OK, PUT, Operation
from paxoskv.core.results import Result

STEP_S = 0.02
SERVED_PER_STEP = 2
rules = Rules()


def map_of(count):
    return ClusterMap.initial([Member(node) for node in range(1, count + 1)], 3)


@rules.catches("Y2", "an exempt write overtakes", "core.gate:Gate._enter", "if earlier:", "if False:", 0)
@pytest.mark.parametrize("seed", range(3))
def test_each_request_starts_or_is_refused_once_and_the_writes_of_a_key_keep_their_order(seed):
    rng, gate = random.Random(seed), Gate(Capacity(), map_of(3))
    arrived, started, refused, running = [], [], [], deque()
    for step in range(1000):
        now = step * STEP_S
        if step == 30:
            gate.use_map(map_of(6), now)
        answers = [(running.popleft(), Result(OK, None, 1)) for _ in range(min(SERVED_PER_STEP, len(running)))]
        for operation, _ in answers:
            operation.done = True
        gate.record_results(answers, now)
        starting = gate.take_started()
        for _ in range(3 * SERVED_PER_STEP if step < 300 else 0):
            kind = rng.choices([PUT, GET, EXPIRE], [30, 3, 1])[0]
            deadline, connection = now + rng.choice([1, 5]), rng.randrange(3)
            arrived.append(Operation(kind, b"%d" % rng.randrange(10), deadline=deadline, reply=connection))
            starting += [*gate.take_started(), *gate.admit(arrived[-1:], connection, now)]
        gate.advance(now, round(1000 * now))
        starting += gate.take_started()
        running += starting
        started += starting
        refused += [operation for operation, _ in gate.take_refused()]

    numbers = {operation: number for number, operation in enumerate(arrived)}
    assert sorted([numbers[each] for each in started + refused]) == list(range(len(arrived)))
    assert refused
    assert (gate.is_limiting, gate.waiting) == (False, 0)
    writes = defaultdict(list)
    for operation in [each for each in started if each.kind != GET]:
        writes[operation.reply, operation.key].append(numbers[operation])
    assert all([order == sorted(order) for order in writes.values()])


@rules.catches("Y2", "a new map leaves the queues", "core.gate:Gate.use_map", "in list(self._limits)", "in ()")
def test_a_new_map_starts_the_requests_of_a_lane_that_has_had_no_result():
    gate = Gate(Capacity(), map_of(3))
    for number in range(60):
        gate.admit([Operation(PUT, b"%d" % number, deadline=60)], "connection", number / 10)
    gate.take_started()
    assert (waiting := gate.waiting)
    gate.use_map(map_of(6), 6.0)
    assert (len(gate.take_started()), gate.waiting) == (waiting, 0)


@rules.catches("Y4", "earlier writes are free", "core.gate:_Limit.may_exempt", "exempt) + earlier", "exempt)")
def test_a_renewal_does_not_start_a_long_backlog_on_its_key():
    gate = Gate(Capacity(), map_of(3))
    for number in range(300):
        gate.admit([Operation(PUT, b"k", deadline=60)], "connection", number / 100)
    gate.take_started()
    assert (waiting := gate.waiting) > 200
    gate.admit([Operation(EXPIRE, b"k", deadline=60)], "connection", 3.0)
    assert (gate.take_started(), gate.waiting) == ([], waiting + 1)


@rules.catches("Y4", "earlier writes fill the window", "core.gate:Gate._start_earlier", "-= started", "-= set()")
def test_the_writes_that_a_renewal_starts_leave_the_window_to_other_connections():
    gate, running = Gate(Capacity(), map_of(3)), []
    for number in range(80):
        gate.admit([Operation(PUT, b"k", deadline=60)], "greedy", number / 100)
        running += gate.take_started()
    gate.admit([Operation(EXPIRE, b"k", deadline=60)], "greedy", 0.8)
    assert len(gate.take_started()) > 16
    gate.admit([quiet := Operation(PUT, b"other", deadline=60)], "quiet", 0.8)
    gate.record_results([(running[0], Result(Unavailable.status, b"", 0))], 0.8)
    gate.advance(0.8, 800)
    assert gate.take_started() == [quiet]


def limited_gate():
    gate = Gate(Capacity(), map_of(3))
    for number in range(80):
        gate.admit([Operation(PUT, b"k%d" % number, b"v", deadline=60)], "first", number / 100)
    gate.take_started()
    assert gate.waiting
    return gate


def test_renewals_without_a_value_leave_a_place_for_one_with_a_value():
    gate = limited_gate()
    gate.admit([Operation(EXPIRE, b"lease/%d" % number, deadline=60) for number in range(40)], "lease", 0.8)
    assert len(gate.take_started()) == 40
    gate.admit([renewal := Operation(PUT, b"lock", b"token", b"token", expiry=9000, deadline=60)], "lock", 0.8)
    assert gate.take_started() == [renewal]


def test_an_expiry_does_not_exempt_large_writes():
    gate = limited_gate()
    value = bytes(1 << 20)
    for number in range(40):
        key = b"large/%d" % number
        gate.admit([Operation(PUT, key, value, deadline=60), Operation(EXPIRE, key, deadline=60)], "cache", 0.8)
    assert gate.take_started() == []


test_mutant = rules.mutant_test()
