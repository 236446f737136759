"""The estimate of cluster time, on a simulated network with wrong clocks. Times are in milliseconds."""

import heapq
import itertools
import random
from dataclasses import dataclass, field

import pytest

from paxoskv.server.peers.cluster_time import ClusterTime, Interval

EPOCH = 1_800_000_000_000
HOUR = 3_600_000


@dataclass
class Machine:
    error: float = 0
    """The system clock minus the true time."""
    origin: float = 0
    """The monotonic clock at the start of the run."""
    rate: float = 1
    is_old: bool = False
    """Sends heartbeats without a report."""
    paused_until: float = 0
    time: ClusterTime | None = None
    arrivals: dict[int, float] = field(default_factory=dict)


class Network:
    """Nodes that exchange heartbeats as `Clocks` makes them. Each link delivers in order."""

    def __init__(self, *errors, seed=0, voters=None, down=()):
        self.rng = random.Random(seed)
        self.now = 0.0
        self.delay = (0.1, 5.0)
        self.cut = set()
        self.worst = 0.0
        """The largest error of a node that claimed to know the time."""
        self.earliest = 0.0
        """The most that any node's expiry time was ahead."""
        self.heartbeats = 0
        self.machines = {number: Machine(error) for number, error in enumerate(errors, 1)}
        self.voters = voters or list(self.machines)
        self._events = []
        self._order = itertools.count()
        for number in self.machines:
            self._at(self.rng.uniform(0, 500), self._tick, number)
            if number not in down:
                self.start(number)

    def start(self, number):
        machine = self.machines[number]
        machine.origin = self.rng.uniform(0, 1e7)
        machine.time = ClusterTime(number, self.voters, *self._read(machine))
        self._at(self.now, self._send, number)

    def stop(self, number):
        self.machines[number].time = None

    def pause(self, number, duration, stops_monotonic=False, stops_system=False):
        machine = self.machines[number]
        machine.paused_until = self.now + duration
        machine.origin -= stops_monotonic * duration * machine.rate
        machine.error -= stops_system * duration

    def run(self, duration):
        end = self.now + duration
        while self._events[0][0] <= end:
            self.now, _, action, arguments = heapq.heappop(self._events)
            paused_until = self.machines[arguments[0]].paused_until
            if paused_until > self.now:
                self._at(paused_until, action, *arguments)
            else:
                action(*arguments)
        self.now = end

    def errors(self):
        """Return each running node's error in whole seconds, or None if it does not know the time."""
        running = [each for each in self.machines.values() if each.time]
        return [round(self._error(each) / 1000) if each.time.is_known else None for each in running]

    def spread(self):
        """Return the largest difference between the running nodes' times."""
        errors = [self._error(each) for each in self.machines.values() if each.time]
        return max(errors) - min(errors)

    def _at(self, moment, action, *arguments):
        heapq.heappush(self._events, (moment, next(self._order), action, arguments))

    def _read(self, machine):
        return machine.origin + machine.rate * self.now, EPOCH + self.now + machine.error

    def _error(self, machine):
        return machine.time.time_ms(self._read(machine)[0]) - EPOCH - self.now

    def _check(self, machine):
        if not machine.is_old:
            self.earliest = max(self.earliest, self._error(machine))
            self.worst = max(self.worst, abs(self._error(machine)) if machine.time.is_known else 0)

    def _tick(self, number):
        self._send(number)
        self._at(self.now + 500, self._tick, number)

    def _send(self, number):
        machine = self.machines[number]
        if machine.time is None:
            return
        now, system_ms = self._read(machine)
        machine.time.observe(now, system_ms)
        self._check(machine)
        for peer, other in self.machines.items():
            if peer != number and other.time and not {number, peer} & self.cut:
                arrival = max(self.now + self.rng.uniform(*self.delay), other.arrivals.get(number, 0) + 0.001)
                other.arrivals[number] = arrival
                report = None if machine.is_old else machine.time.report_for(peer)
                self._at(arrival, self._receive, peer, other.time, number, int(system_ms), report)
                self.heartbeats += 1

    def _receive(self, number, time, sender, system_ms, report):
        machine = self.machines[number]
        if machine.time is time:
            request = time.request
            time.observe(*self._read(machine))
            must_answer = time.record(sender, system_ms, report)
            self._check(machine)
            if not machine.is_old and (must_answer or time.request != request):
                self._send(number)


def settled(*errors, **options):
    network = Network(*errors, **options)
    network.run(2000)
    return network


def run_seed(seed):
    """Keep a changing minority of the clocks wrong, among crashes, partitions, pauses and suspensions."""
    rng = random.Random(seed)
    size = rng.choice([3, 3, 4, 5, 6, 7])

    def draw_error():
        return rng.choice([-1, 1]) * rng.choice([5000, 60_000, 8 * HOUR, EPOCH + HOUR])

    wrong = rng.sample(range(1, size + 1), (size - 1) // 2)
    network = Network(*[draw_error() if number in wrong else 0 for number in range(1, size + 1)], seed=seed)
    network.delay = (0.1, rng.choice([1, 20, 100]))
    for _ in range(12):
        number = rng.randint(1, size)
        machine = network.machines[number]
        fault = rng.choice(["step", "swap", "restart", "stop", "cut", "pause", "suspend"])
        if machine.paused_until > network.now:
            pass
        elif fault == "step":
            network.machines[rng.choice(wrong)].error = draw_error()
        elif fault == "swap" and number not in wrong:
            network.machines[wrong.pop(0)].error = 0
            network.run(3500)
            wrong.append(number)
            machine.error = draw_error()
        elif fault == "restart":
            network.start(number)
        elif fault == "stop":
            network.stop(number)
        elif fault == "cut":
            network.cut ^= {number}
        elif fault == "pause":
            network.pause(number, rng.uniform(0, 8000))
        elif fault == "suspend" and number not in wrong:
            network.pause(number, rng.uniform(2500, 8000), stops_monotonic=True)
        network.run(rng.choice([3, 300, 2000]))
    network.cut.clear()
    network.run(8000)
    for number, machine in network.machines.items():
        if machine.time is None:
            network.start(number)
    network.run(2000)
    assert network.worst < 750, seed
    assert network.earliest < 5, seed
    assert set(network.errors()) == {0}, seed


@pytest.mark.parametrize("seeds", [range(15), pytest.param(range(15, 200), marks=pytest.mark.slow)])
def test_a_minority_of_wrong_clocks_never_moves_the_time(seeds):
    for seed in seeds:
        run_seed(seed)


@pytest.mark.parametrize("error", [8 * HOUR, -8 * HOUR])
def test_a_node_that_starts_with_a_wrong_clock_learns_the_time_from_one_peer(error):
    network = settled(0, 0, error)
    network.stop(2)
    network.start(3)
    assert network.errors() == [0, None]
    network.run(30)
    assert network.errors() == [0, 0]
    assert network.earliest < 5
    for number in (1, 3):
        assert network.machines[number].time.error_ms(3) == pytest.approx(error, abs=20)


@pytest.mark.parametrize("error", [HOUR, -HOUR])
def test_two_new_nodes_that_disagree_expire_nothing_early_and_wait_for_the_third(error):
    network = settled(0, error, 0, down=[3])
    network.run(10_000)
    assert network.errors() == [None, None]
    assert network.heartbeats < 60
    network.start(3)
    network.run(1000)
    assert network.errors() == [0, 0, 0]
    assert network.earliest < 5


@pytest.mark.parametrize("size", [2, 3])
@pytest.mark.parametrize("error", [HOUR, -HOUR])
def test_two_nodes_that_knew_the_time_keep_it_when_one_clock_steps(size, error):
    network = settled(*[0] * size, down=[3])
    network.machines[2].error = error
    network.run(10_000)
    assert network.errors() == [0, 0]
    assert network.worst < 20


def test_a_drifting_monotonic_clock_follows_the_one_system_clock_that_is_right():
    network = settled(0, 0, 0, down=[3])
    machine = network.machines[2]
    machine.error, machine.rate, machine.origin = HOUR, 1.02, machine.origin - 0.02 * network.now
    network.run(200_000)
    assert network.errors() == [0, 0]


@pytest.mark.parametrize("drift", [0.01, -0.01])
def test_two_nodes_keep_one_time_while_a_clock_drifts(drift):
    """A lock has two holders if one node's time passes another's by a tenth of the TTL."""
    network = settled(0, 0, 0, down=[3])
    machine = network.machines[2]
    machine.rate, machine.origin = 1 + drift, machine.origin - drift * network.now
    for _ in range(600):
        machine.error += drift * 500
        network.run(500)
        assert network.spread() < 30


@pytest.mark.parametrize("errors", [(0, 200), (0, 900), (0, 0, 900, 900), (0, 0, 200, 200), (-100, 0, 200, 300)])
def test_nodes_agree_on_one_time_although_their_clocks_are_skewed(errors):
    for seed in range(5):
        network = settled(*errors, seed=seed)
        assert network.spread() < 30
        network.heartbeats = 0
        network.run(5000)
        assert network.heartbeats == 10 * len(errors) * (len(errors) - 1), "only the periodic ones"


@pytest.mark.parametrize("size", [1, 2, 3, 4, 5])
@pytest.mark.parametrize("error", [HOUR, -HOUR])
def test_the_time_follows_when_all_clocks_are_corrected(size, error):
    network = settled(*[error] * size)
    assert network.errors() == [error // 1000] * size
    for machine in network.machines.values():
        machine.error = 0
        network.run(100)
    network.run(1500)
    assert network.errors() == [0] * size


def test_half_of_the_clocks_are_no_majority():
    network = settled(0, 0, 0, 0)
    network.machines[1].error = network.machines[2].error = HOUR
    network.run(5000)
    assert network.errors() == [0] * 4


def test_the_clocks_of_joining_and_removed_nodes_do_not_count():
    network = settled(0, HOUR, HOUR, voters=[1])
    assert network.errors() == [0, 0, 0]


def test_an_old_reading_of_a_corrected_clock_completes_no_majority():
    network = settled(0, 0, HOUR)
    network.stop(3)
    network.run(10)
    network.machines[2].error = HOUR
    network.run(5000)
    assert network.errors() == [0, 0]
    assert network.worst < 20


def test_slow_links_do_not_set_the_time_back():
    network = settled(0, 0, -HOUR)
    network.delay = (4000, 5000)
    network.run(30_000)
    assert network.errors() == [0, 0, 0]
    assert network.worst < 20


def test_nodes_learn_the_time_over_slow_links():
    network = Network(0, 0, HOUR)
    network.delay = (600, 700)
    network.run(5000)
    assert None not in network.errors()
    assert network.worst < 1000


def test_a_resumed_machine_does_not_claim_to_know_the_time():
    network = settled(0, 0, 0)
    network.pause(1, 60_000, stops_monotonic=True)
    network.run(60_100)
    assert network.errors() == [0, 0, 0]
    assert network.worst < 20


def test_a_machine_whose_clocks_both_stopped_catches_up_with_one_peer():
    network = settled(0, 0, 0, down=[3])
    network.pause(1, 60_000, stops_monotonic=True, stops_system=True)
    network.run(61_000)
    assert network.errors() == [0, 0]
    assert network.earliest < 5


@pytest.mark.parametrize("error", [HOUR, -HOUR])
def test_peers_of_an_older_release_outvote_a_wrong_clock(error):
    network = Network(error, 0, 0)
    network.machines[2].is_old = network.machines[3].is_old = True
    network.run(1000)
    network.pause(1, 10_000)
    network.run(12_000)
    network.stop(3)
    network.machines[1].error += 2 * HOUR
    network.run(2500)
    assert network.errors()[0] == 0
    assert network.worst < 1000


def trust_own_clock(self, clocks):
    return clocks[self._node]


def accept_a_step_at_once(self, offset):
    return self._target(offset, answers_only=False)


def assume_no_delay(self, report):
    return self.request, 0


@pytest.mark.parametrize(
    ("owner", "name", "mutant", "test"),
    [
        (ClusterTime, "_majority_range", trust_own_clock, lambda: run_seed(0)),
        (ClusterTime, "_bound_delay", assume_no_delay, test_slow_links_do_not_set_the_time_back),
        (
            ClusterTime,
            "_confirmed_step",
            accept_a_step_at_once,
            test_an_old_reading_of_a_corrected_clock_completes_no_majority,
        ),
        (
            ClusterTime,
            "_may_have_been_suspended",
            lambda self, previous: False,
            test_a_resumed_machine_does_not_claim_to_know_the_time,
        ),
        (
            ClusterTime,
            "_catch_up",
            lambda self, offset, told: offset,
            lambda: test_two_nodes_keep_one_time_while_a_clock_drifts(0.01),
        ),
        (
            Interval,
            "width",
            property(lambda self: 0),
            lambda: test_two_new_nodes_that_disagree_expire_nothing_early_and_wait_for_the_third(HOUR),
        ),
    ],
)
def test_a_mutant_is_caught(monkeypatch, owner, name, mutant, test):
    monkeypatch.setattr(owner, name, mutant)
    with pytest.raises(AssertionError):
        test()
