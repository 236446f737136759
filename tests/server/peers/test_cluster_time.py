"""The estimate of cluster time, on a simulated network with wrong clocks. Times are in milliseconds."""

import heapq
import itertools
import random
from dataclasses import dataclass, field

import pytest
from harness.mutants import MethodMutant, Mutant, planted

from paxoskv.server.peers.cluster_time import SLACK_MS, ClusterTime
from paxoskv.server.peers.intervals import TOLERANCE_MS

EPOCH = 1_800_000_000_000
HOUR = 3_600_000
EARLY_MS_MAX = 300
"""The limit that docs/guarantees.md states."""
ROWS = [(1, 2, 3), (4, 5, 6)]
SINGLE_COPIES = [(1,), (2,), (3,)]


@dataclass
class Machine:
    error: float = 0
    """The system clock minus the true time."""
    origin: float = 0
    """The monotonic clock at the start of the run."""
    rate: float = 1
    system_rate: float = 1
    paused_until: float = 0
    time: ClusterTime | None = None
    arrivals: dict[int, float] = field(default_factory=dict)


class Network:
    """Nodes that exchange heartbeats as `Clocks` makes them. Each link delivers in order."""

    def __init__(self, *errors, seed=0, voters=None, down=(), shards=None):
        self.rng = random.Random(seed)
        self.now = 0.0
        self.delay = (0.1, 5.0)
        self.cut = set()
        """Isolated nodes."""
        self.cut_links = set()
        """Ordered pairs of nodes."""
        self.worst = 0.0
        """The largest error of a node that claimed to know the time."""
        self.earliest = 0.0
        """The most that any node's expiry time was ahead."""
        self.shortest = 0.0
        """The most that any node started a TTL in the past."""
        self.heartbeats = 0
        self.machines = {number: Machine(error) for number, error in enumerate(errors, 1)}
        self.voters = voters or list(self.machines)
        self.shards = shards or [self.voters]
        self._events = []
        self._order = itertools.count()
        for number in self.machines:
            self._at(self.rng.uniform(0, 500), self._tick, number)
            if number not in down:
                self.start(number)

    def start(self, number):
        machine = self.machines[number]
        machine.origin = self.rng.uniform(0, 1e7)
        machine.time = ClusterTime(number, *self._read(machine))
        machine.time.set_voters(self.voters, self.shards)
        self._at(self.now, self._send, number)

    def stop(self, number):
        self.machines[number].time = None

    def cut_link(self, one, other):
        self.cut_links |= {(one, other), (other, one)}

    def separate(self, group):
        """Cut these nodes off together."""
        for one, other in itertools.product(group, self.machines.keys() - set(group)):
            self.cut_link(one, other)

    def drift(self, number, drift):
        """Let both clocks of a machine gain this fraction from now on, as when NTP slews them."""
        machine = self.machines[number]
        machine.origin += (machine.rate - 1 - drift) * self.now
        machine.error += (machine.system_rate - 1 - drift) * self.now
        machine.rate = machine.system_rate = 1 + drift

    def set_error(self, number, error):
        """Step a system clock to this distance from the true time."""
        machine = self.machines[number]
        machine.error = error - (machine.system_rate - 1) * self.now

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

    def lateness(self):
        """Return the most by which a TTL that is set now would last too long."""
        running = [each for each in self.machines.values() if each.time]
        return max([self._error(each) for each in running]) - min([self._expiry_error(each) for each in running])

    def check_no_ttl_is_cut_short(self, margin=2 * SLACK_MS):
        assert self.earliest + self.shortest < margin

    def _at(self, moment, action, *arguments):
        heapq.heappush(self._events, (moment, next(self._order), action, arguments))

    def _read(self, machine):
        return machine.origin + machine.rate * self.now, EPOCH + machine.system_rate * self.now + machine.error

    def _error(self, machine):
        return machine.time.latest_ms(self._read(machine)[0]) - EPOCH - self.now

    def _expiry_error(self, machine):
        return machine.time.earliest_ms(self._read(machine)[0]) - EPOCH - self.now

    def _check(self, machine, is_observed=True):
        """A node expires keys at any moment, but reads its clocks before it sets a TTL."""
        self.earliest = max(self.earliest, self._expiry_error(machine))
        if is_observed and machine.time.is_known:
            self.worst = max(self.worst, abs(self._error(machine)))
            self.shortest = max(self.shortest, -self._error(machine))

    def _tick(self, number):
        self._send(number)
        self._at(self.now + 500, self._tick, number)

    def _send(self, number):
        machine = self.machines[number]
        if machine.time is None:
            return
        now, system_ms = self._read(machine)
        self._check(machine, is_observed=False)
        machine.time.observe(now, system_ms)
        self._check(machine)
        for peer, other in self.machines.items():
            if peer != number and other.time and not {number, peer} & self.cut and (number, peer) not in self.cut_links:
                arrival = max(self.now + self.rng.uniform(*self.delay), other.arrivals.get(number, 0) + 0.001)
                other.arrivals[number] = arrival
                report = machine.time.report_for(peer)
                self._at(arrival, self._receive, peer, other.time, number, int(system_ms), report)
                self.heartbeats += 1

    def _receive(self, number, time, sender, system_ms, report):
        machine = self.machines[number]
        if machine.time is time:
            self._check(machine, is_observed=False)
            request = time.request
            time.observe(*self._read(machine))
            must_answer = time.record(sender, system_ms, report)
            self._check(machine)
            if must_answer or time.request != request:
                self._send(number)


def settled(*errors, **options):
    network = Network(*errors, **options)
    network.run(2000)
    return network


def run_seed(seed, sizes=(3, 3, 4, 5, 6, 7)):
    """Keep a changing minority of the clocks wrong, among crashes, partitions, pauses and suspensions."""
    rng = random.Random(seed)
    size = rng.choice(sizes)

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
    assert network.worst < TOLERANCE_MS, seed
    assert network.shortest < 2 * SLACK_MS, seed
    assert network.earliest < 5, seed
    assert set(network.errors()) == {0}, seed


@pytest.mark.parametrize("seeds", [range(15), range(15, 200)])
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


DRIFTS = pytest.mark.parametrize("drift", [0.08, -0.08])


def run_drifting_seed(seed, sizes=(3, 3, 4, 5)):
    """Let a minority of the clocks drift and step, among crashes, pauses, partitions and one-way cuts."""
    rng = random.Random(seed)
    size = rng.choice(sizes)
    wrong = rng.sample(range(1, size + 1), (size - 1) // 2)
    network = settled(*[0] * size, seed=seed)
    network.delay = (0.1, rng.choice([1, 20, 100]))
    for number in wrong:
        network.drift(number, rng.choice([-0.1, 0.1]))
    for _ in range(10):
        number, other = rng.sample(range(1, size + 1), 2)
        fault = rng.choice(["drift", "step", "restart", "stop", "isolate", "cut", "cut", "one-way", "heal", "pause"])
        if network.machines[number].paused_until > network.now:
            pass
        elif fault == "drift":
            network.drift(rng.choice(wrong), rng.choice([-0.1, -0.01, 0, 0.01, 0.1]))
        elif fault == "step":
            network.set_error(rng.choice(wrong), rng.choice([0, 200, 1500, 5000, HOUR]) * rng.choice([-1, 1]))
        elif fault == "restart":
            network.start(number)
        elif fault == "stop":
            network.stop(number)
        elif fault == "isolate":
            network.cut ^= {number}
        elif fault == "cut":
            network.cut_link(number, other)
        elif fault == "one-way":
            network.cut_links.add((number, other))
        elif fault == "heal":
            network.cut, network.cut_links = set(), set()
        elif fault == "pause":
            network.pause(number, rng.uniform(0, 15_000))
        network.run(rng.choice([3, 300, 4000, 15_000]))
    network.cut, network.cut_links = set(), set()
    network.run(15_000)
    for number, machine in network.machines.items():
        if machine.time is None:
            network.start(number)
    network.run(2000)
    network.check_no_ttl_is_cut_short(EARLY_MS_MAX)
    assert network.worst < TOLERANCE_MS + 500, seed
    assert set(network.errors()) == {0}, seed


@pytest.mark.parametrize("seeds", [range(4), range(4, 100)])
def test_a_minority_of_drifting_clocks_cuts_no_ttl_short(seeds):
    for seed in seeds:
        run_drifting_seed(seed)


@pytest.mark.parametrize("run", [run_seed, run_drifting_seed])
@pytest.mark.parametrize("seeds", [range(1), range(1, 15)])
def test_wrong_clocks_cut_no_ttl_short_in_a_cluster_that_defers_readings(run, seeds):
    for seed in seeds:
        run(seed, sizes=(9, 13))


def test_a_large_cluster_does_not_repeat_the_estimate_for_every_heartbeat(monkeypatch):
    network, updated, update = Network(*[0] * 24), [], ClusterTime._update
    network.run(1000)
    monkeypatch.setattr(ClusterTime, "_update", lambda time: updated.append(update(time)))
    for _ in range(10):
        network.run(100)
        assert None not in network.errors()
        assert network.lateness() < 2
    assert len(updated) / 24 < 20, "per node and second, in which 46 heartbeats arrive"


@DRIFTS
@pytest.mark.parametrize(("size", "wrong"), [(3, 3), (3, 2), (4, 3), (5, 3)])
def test_every_node_keeps_the_time_with_one_drifting_clock_and_one_cut_link(size, wrong, drift):
    network = settled(*[0] * size)
    network.cut_link(1, 3)
    network.drift(wrong, drift)
    network.run(15_000)
    network.check_no_ttl_is_cut_short()
    assert network.errors() == [0] * size
    assert network.lateness() < 2 * SLACK_MS


@pytest.mark.parametrize("drift", [0.08, -0.08, 0.2, -0.2])
@pytest.mark.parametrize("size", [2, 3])
def test_two_nodes_whose_clocks_drift_apart_lengthen_ttls_and_then_refuse_them(size, drift):
    network = settled(*[0] * size, down=[3])
    network.drift(2, drift)
    network.run(1000 / abs(drift))
    assert None not in network.errors()
    network.run(2500 / abs(drift))
    assert network.errors() == [None, None]
    network.check_no_ttl_is_cut_short(EARLY_MS_MAX)


@DRIFTS
@pytest.mark.parametrize("restarted", [1, 2])
def test_a_restart_does_not_make_one_of_two_drifting_clocks_the_time(restarted, drift):
    network = settled(0, 0, 0, down=[3])
    network.drift(2, drift)
    for _ in range(3):
        network.run(15_000)
        network.start(restarted)
    network.run(2000)
    network.check_no_ttl_is_cut_short()


@DRIFTS
@pytest.mark.parametrize("duration", [5000, 60_000])
@pytest.mark.parametrize("third", ["up", "down"])
def test_time_that_drifted_in_isolation_does_not_spread(third, duration, drift):
    network = settled(0, 0, 0)
    network.cut = {2}
    network.drift(2, drift)
    network.run(duration)
    if third == "down":
        network.stop(3)
    network.cut.clear()
    network.run(5000)
    network.start(3)
    network.run(1000)
    network.check_no_ttl_is_cut_short()
    assert network.errors() == [0, 0, 0]


@DRIFTS
def test_a_drifting_node_cuts_no_ttl_short_when_it_resumes_from_a_pause(drift):
    network = settled(0, 0, 0)
    network.drift(3, drift)
    network.pause(3, 14_000)
    network.run(15_000)
    assert network.errors() == [0, 0, 0]
    network.check_no_ttl_is_cut_short()


def test_a_slow_clock_does_not_mistake_the_hold_of_an_old_echo_for_a_short_delay():
    network = settled(0, 0, 0, down=[3])
    network.delay = (180, 200)
    network.drift(1, -0.1)
    network.run(5000)
    network.cut_links.add((1, 2))
    network.run(5000)
    assert network.shortest < 1.5 * SLACK_MS


def test_an_isolated_node_stops_setting_ttls_and_resumes_when_it_hears_one_peer():
    network = settled(0, 0, 0)
    network.stop(3)
    network.cut = {1}
    network.run(5000)
    assert None not in network.errors()
    network.run(10_000)
    assert network.errors() == [None, None]
    network.cut.clear()
    network.run(600)
    assert network.errors() == [0, 0]


@pytest.mark.parametrize("error", [HOUR, -HOUR])
def test_a_node_that_was_alone_tells_the_time_to_one_that_starts_with_a_wrong_clock(error):
    network = settled(0, 0, 0, down=[3])
    network.stop(2)
    network.run(60_000)
    network.set_error(2, error)
    network.start(2)
    network.run(1000)
    assert network.errors() == [0, 0]
    network.check_no_ttl_is_cut_short()


@pytest.mark.parametrize("size", [3, 4, 5])
def test_right_clocks_lengthen_no_ttl_while_one_node_is_down(size):
    network = settled(*[0] * size)
    network.stop(1)
    for _ in range(100):
        network.run(130)
        assert None not in network.errors()
        assert network.lateness() < 2


@DRIFTS
def test_a_single_node_has_only_its_own_clock(drift):
    network = settled(0)
    network.drift(1, drift)
    network.run(100_000)
    assert network.errors() == [100 * drift]


@DRIFTS
def test_a_shard_without_a_majority_of_the_members_keeps_the_time_until_its_clocks_drift_apart(drift):
    network = settled(*[0] * 6, shards=ROWS)
    for number in (3, 4, 5, 6):
        network.stop(number)
    network.run(30_000)
    assert network.errors() == [0, 0]
    network.drift(2, drift)
    network.run(40_000)
    assert network.errors() == [None, None]
    network.check_no_ttl_is_cut_short()


def test_a_fast_node_that_has_served_its_shard_alone_does_not_pull_a_right_one_ahead():
    network = settled(0, 0, 0, shards=SINGLE_COPIES)
    network.stop(3)
    network.drift(2, 0.08)
    network.cut = {2}
    network.run(60_000)
    network.cut.clear()
    for _ in range(100):
        network.run(50)
        assert network._expiry_error(network.machines[1]) < 5


@pytest.mark.parametrize("duration", [2000, 30_000])
def test_a_heartbeat_that_a_pause_has_delayed_does_not_lengthen_ttls_by_that_pause(duration):
    network = settled(0, 0, 0, down=[3])
    network.pause(2, duration)
    network.run(duration + 2000)
    assert network.errors() == [0, 0]
    assert network.worst < duration / 4


@pytest.mark.parametrize("errors", [(0, 200), (0, 900), (0, 0, 900, 900), (0, 0, 200, 200), (-100, 0, 200, 300)])
def test_skewed_clocks_without_a_median_lengthen_ttls_by_at_most_their_difference(errors):
    for seed in range(5):
        network = settled(*errors, seed=seed)
        assert None not in network.errors()
        assert -2 < network.lateness() < max(errors) - min(errors) + 30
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
    network.check_no_ttl_is_cut_short(20)


def test_slow_links_neither_set_the_time_back_nor_make_it_unknown():
    network = settled(0, 0, -HOUR)
    network.delay = (4000, 5000)
    network.run(30_000)
    assert None not in network.errors()
    network.check_no_ttl_is_cut_short(20)


def test_nodes_learn_the_time_over_slow_links():
    network = Network(0, 0, HOUR)
    network.delay = (600, 700)
    network.run(5000)
    assert None not in network.errors()
    assert network.worst < 1000


def test_a_resumed_machine_does_not_claim_to_know_the_time():
    network = settled(0, 0, 0)
    network.pause(1, 60_000, stops_monotonic=True)
    network.cut = {1}
    network.run(60_100)
    assert network.errors()[0] is None
    network.cut.clear()
    network.run(600)
    assert network.errors() == [0, 0, 0]
    assert network.worst < 20


@pytest.mark.parametrize("duration", [3000, 60_000])
@pytest.mark.parametrize("loses_heartbeats", [False, True])
@pytest.mark.parametrize(("size", "down"), [(2, []), (3, [3]), (3, []), (5, [4, 5])])
def test_a_machine_whose_clocks_both_stopped_catches_up_with_its_peers(size, down, loses_heartbeats, duration):
    for seed in range(5):
        # With all members running, a majority shows the time even if a shard needs none.
        shards = SINGLE_COPIES if seed % 2 and (size, down) == (3, []) else None
        network = settled(*[0] * size, down=down, seed=seed, shards=shards)
        network.pause(1, duration, stops_monotonic=True, stops_system=True)
        network.cut = {1} if loses_heartbeats else set()
        network.run(duration)
        network.cut.clear()
        network.run(1500)
        assert set(network.errors()) == {0}
        assert network.lateness() < SLACK_MS
        assert network.earliest < 5


def drifted_together(size, wrong, drift, **options):
    """Return a network in which these nodes have been cut off together, with clocks that are wrong in the same way."""
    network = settled(*[0] * size, **options)
    network.separate(wrong)
    for number in wrong:
        network.drift(number, drift)
    network.run(30_000)
    return network


@DRIFTS
@pytest.mark.parametrize(
    ("size", "wrong", "options"),
    [
        (5, (4, 5), {}),
        (6, (5, 6), {}),
        (7, (5, 6, 7), {}),
        (4, (3, 4), {"voters": [1, 2, 3]}),
        (6, (3, 4), {"shards": ROWS}),
    ],
    ids=["five", "six", "seven", "a joining node", "two shards"],
)
def test_a_minority_of_wrong_clocks_does_not_confirm_itself(size, wrong, options, drift):
    network = drifted_together(size, wrong, drift, **options)
    for number in wrong:
        network.machines[number].error += 400
    network.run(3000)
    assert [network.errors()[number - 1] for number in wrong] == [None] * len(wrong)
    network.cut_links.clear()
    network.run(2000)
    assert network.errors() == [0] * size
    network.check_no_ttl_is_cut_short(EARLY_MS_MAX)


def test_half_of_six_clocks_confirm_the_time_after_they_have_all_stepped():
    network = settled(*[0] * 6)
    network.separate((1, 2, 3))
    network.run(4000)
    for number in (1, 2, 3):
        network.machines[number].error += 400
    network.run(2000)
    assert None not in network.errors()[:3]
    network.check_no_ttl_is_cut_short()


def test_a_nearly_right_node_that_starts_beside_a_wrong_minority_does_not_make_it_a_majority():
    network = drifted_together(5, (4, 5), -0.1)
    network.stop(3)
    network.run(4000)
    network.cut_links.clear()
    network.separate((3, 4, 5))
    network.set_error(3, 50)
    network.start(3)
    network.run(5000)
    network.check_no_ttl_is_cut_short(EARLY_MS_MAX)


def run_colluding_seed(seed):
    """Let the largest minority drift and step in unison, among partitions that often keep it together."""
    rng = random.Random(seed)
    size = rng.choice((5, 5, 6, 7))
    wrong = rng.sample(range(1, size + 1), (size - 1) // 2)
    network = drifted_together(size, wrong, rng.choice([-0.1, -0.08, 0.08, 0.1]), seed=seed)
    for _ in range(8):
        number = rng.randint(1, size)
        fault = rng.choice(["step", "step", "restart", "stop", "separate", "visit", "heal"])
        if fault == "step":
            step = rng.choice([400, 400, 1500, 5000, -400, -5000])
            for each in wrong:
                network.machines[each].error += step
        elif fault == "restart":
            network.start(number)
        elif fault == "stop":
            network.stop(number)
        else:
            network.cut_links.clear()
            network.separate({"separate": wrong, "visit": [*wrong, number], "heal": []}[fault])
        network.run(rng.choice([3, 300, 4000, 15_000]))
    assert network.earliest + network.shortest < EARLY_MS_MAX, seed


@pytest.mark.parametrize("seeds", [range(4), range(4, 60)])
def test_a_minority_of_clocks_that_are_wrong_in_unison_cuts_no_ttl_short(seeds):
    for seed in seeds:
        run_colluding_seed(seed)


def trust_own_clock(self, clocks):
    return clocks[self._node]


def accept_a_step_at_once(self, offset):
    return self._target(offset, answers_only=False)


def assume_no_delay(self, report):
    return self.request, 0


TIME = "paxoskv.server.peers.cluster_time:ClusterTime."
INTERVAL = "paxoskv.server.peers.intervals:Interval."
two_drifting = test_two_nodes_whose_clocks_drift_apart_lengthen_ttls_and_then_refuse_them
MUTANTS = {
    MethodMutant("own clock is the majority", "T1", TIME + "_majority_range", trust_own_clock): lambda: run_seed(0),
    MethodMutant("heartbeats have no delay", "T1", TIME + "_bound_delay", assume_no_delay): (
        test_slow_links_neither_set_the_time_back_nor_make_it_unknown
    ),
    MethodMutant("every range is narrow", "T2", INTERVAL + "width", lambda self: 0): lambda: (
        test_two_new_nodes_that_disagree_expire_nothing_early_and_wait_for_the_third(HOUR)
    ),
    Mutant(
        "a peer's clock replaces a right one", "T2", TIME + "_learn_from_peer", "bounds.distance(self._own)", "inf"
    ): lambda: test_a_restart_does_not_make_one_of_two_drifting_clocks_the_time(1, 0.08),
    MethodMutant("a step is not confirmed", "T3", TIME + "_confirmed_step", accept_a_step_at_once): (
        test_an_old_reading_of_a_corrected_clock_completes_no_majority
    ),
    MethodMutant("no suspension", "T4", TIME + "_may_have_been_suspended", lambda self, previous: False): (
        test_a_resumed_machine_does_not_claim_to_know_the_time
    ),
    MethodMutant("clocks never stop", "T4", TIME + "_has_fallen_behind", lambda self, bounds: False): lambda: (
        test_a_machine_whose_clocks_both_stopped_catches_up_with_its_peers(3, [3], False, 60_000)
    ),
    Mutant("a lone shard's bounds count", "T4", TIME + "_has_fallen_behind", "self._shards", "False"): (
        test_a_fast_node_that_has_served_its_shard_alone_does_not_pull_a_right_one_ahead
    ),
    Mutant(
        "the steady clock follows the fastest peer",
        "T5",
        TIME + "_target",
        "allowed.clamp(offset)",
        "allowed.clamp(max([each.low for each in self._steady_clocks(offset).values()]))",
    ): lambda: two_drifting(3, 0.08),
    Mutant(
        "steady clocks are ignored", "T5", TIME + "_update_bounds", ".narrowed(self._steady_range(clocks))", ""
    ): lambda: test_two_nodes_that_knew_the_time_keep_it_when_one_clock_steps(3, HOUR),
    Mutant("bounds do not age", "T6", TIME + "_update", ".aged(self._now - self._updated_at)", ""): lambda: (
        test_time_that_drifted_in_isolation_does_not_spread("up", 5000, 0.08)
    ),
    Mutant("bounds do not age in a pause", "T6", TIME + "earliest_ms", "WIDENING", "0"): (
        lambda: test_a_drifting_node_cuts_no_ttl_short_when_it_resumes_from_a_pause(0.08)
    ),
    MethodMutant("readings do not age", "T6", TIME + "_aged", lambda self, reading, interval: interval): lambda: (
        test_time_that_drifted_in_isolation_does_not_spread("up", 5000, 0.08)
    ),
    Mutant("delay is measured exactly", "T6", TIME + "_bound_delay", " / (1 - DRIFT_MAX)", ""): lambda: (
        test_a_drifting_node_cuts_no_ttl_short_when_it_resumes_from_a_pause(-0.08)
    ),
    Mutant("a long hold is measured exactly", "T6", TIME + "report_for", "_PAUSE_MS", "inf"): (
        test_a_slow_clock_does_not_mistake_the_hold_of_an_old_echo_for_a_short_delay
    ),
    Mutant("old bounds are forgotten", "T6", TIME + "_update_bounds", ".narrowed(self._bounds)", ""): (
        test_an_isolated_node_stops_setting_ttls_and_resumes_when_it_hears_one_peer
    ),
    Mutant("old bounds hide a disagreement", "T6", TIME + "_update_bounds", "disagreement or own", "own"): lambda: (
        two_drifting(3, 0.2)
    ),
    MethodMutant(
        "no bounds are adopted", "T7", TIME + "_is_better_informed", lambda self, reading, count: False
    ): lambda: test_every_node_keeps_the_time_with_one_drifting_clock_and_one_cut_link(3, 3, 0.08),
    MethodMutant("bounds flow back", "T7", TIME + "_is_better_informed", lambda self, reading, count: True): lambda: (
        two_drifting(3, 0.2)
    ),
    Mutant("keys expire by the steady clock", "T8", TIME + "earliest_ms", "low + SLACK_MS", "inf"): lambda: (
        two_drifting(3, 0.08)
    ),
    Mutant("TTLs start at the steady clock", "T8", TIME + "latest_ms", "- SLACK_MS", "- inf"): lambda: two_drifting(
        3, -0.08
    ),
    Mutant("wide bounds set TTLs", "T9", TIME + "is_known", "self._is_precise and ", ""): lambda: two_drifting(3, 0.08),
    Mutant(
        "slow links stop TTLs",
        "T9",
        TIME + "_update_bounds",
        "disagreement.is_narrow",
        "False",
    ): (test_slow_links_neither_set_the_time_back_nor_make_it_unknown),
    Mutant(
        "a shard needs a majority of the members",
        "T9",
        TIME + "_steady_range",
        "self._has_shard_quorum(clocks)",
        "False",
    ): lambda: test_a_shard_without_a_majority_of_the_members_keeps_the_time_until_its_clocks_drift_apart(0.08),
    MethodMutant(
        "any two clocks confirm each other", "T10", TIME + "_includes_right_clock", lambda self, nodes: True
    ): (lambda: test_a_minority_of_wrong_clocks_does_not_confirm_itself(5, (4, 5), {}, -0.08)),
    MethodMutant(
        "any two nodes are a shard",
        "T10",
        TIME + "_has_shard_quorum",
        lambda self, nodes: bool(self._shards) and len(nodes) > 1,
    ): lambda: test_a_minority_of_wrong_clocks_does_not_confirm_itself(6, (3, 4), {"shards": ROWS}, -0.08),
    Mutant("a nearly right clock is replaced", "T10", TIME + "_learn_from_peer", "> STEP_MS", "> 0"): (
        test_a_nearly_right_node_that_starts_beside_a_wrong_minority_does_not_make_it_a_majority
    ),
}


@pytest.mark.interpreted
@pytest.mark.parametrize("mutant", MUTANTS, ids=str)
def test_a_mutant_is_caught(mutant):
    with planted(mutant), pytest.raises(AssertionError):
        MUTANTS[mutant]()
