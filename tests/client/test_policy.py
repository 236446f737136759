"""Trials of the failure policy against a modelled node, for situations that last too long to simulate a cluster."""

import math
from types import SimpleNamespace

from paxoskv.client import policy
from paxoskv.client.policy import WRITE, Action, Health, Hedging, Probation, Probe, Probes, Progress
from paxoskv.client.requests.kinds import KeyRequest
from paxoskv.core.operations import PUT

LATENCY_S = 0.002


class Node:
    """A node that owes a reply, its connection, and the clock. It answers probes at once until `fails_at`."""

    verified = has_pending = usable = True
    leaving = closed = is_silent = heard = has_moving_queue = False
    now = heard_at = answered_at = transferred_at = 0.0
    incoming_bytes = probes_sent = 0

    def __init__(self, fails_at=math.inf):
        self.fails_at = fails_at
        self.connection, self.probes, self.health, self.hedging = self, Probes(), Health([]), Hedging()
        self.answer_calls(800, LATENCY_S)

    def time_ms(self, now):
        return int(1000 * now)

    def has_answered_before(self, identifier):
        return False

    def ticks(self, seconds, step_s=0.005):
        for _ in range(round(seconds / step_s)):
            self.now += step_s
            yield self.now

    def answer_calls(self, count, latency_s):
        for _ in range(count):
            if self.hedging.count_results(self.health, WRITE, False, 1, self.now):
                self.hedging.record_sample(self, [self], WRITE, latency_s, self.now, 1)
                self.health.record_latency(False, latency_s, True)

    def probe(self):
        self.probes_sent += 1
        probe = Probe(self.probes_sent, self.now)
        probe.moved_at[b"k"] = -math.inf
        self.probes.unanswered.append(probe)
        if self.now < self.fails_at:
            self.answer_probes()
        return probe

    def answer_probes(self):
        self.heard, self.heard_at = True, self.now
        self.probes.record_answer(self.probes_sent, [0 if self.has_moving_queue else None], self.now)

    def wait_until_overdue(self, size=1, on_tick=lambda: None):
        """Send a write that gets no reply, and return its attempt."""
        request = KeyRequest(WRITE, PUT, b"k", bytes(size), None, None, None)
        attempt = Progress(self.health, self, self.now, self.hedging.limits(request, self.health, 60, False))
        for now in self.ticks(60):
            on_tick()
            if attempt.plan_probe(request, now, attempt.progress_at) <= now and attempt.probe is None:
                attempt.probe = self.probe()
            if attempt.probe is not None and attempt.overdue_at(request, now) <= now:
                break
        return attempt

    def run_checks(self, seconds, interval_s=policy.CHECK_S):
        if self.health.watched is None:
            self.health.begin_checks(self, self.now, self.now)
        for now in self.ticks(seconds, interval_s):
            if Action.PROBE in self.health.check(self, now, now):
                self.probe()

    def trial_times(self, probation, seconds, step_s=0.001):
        """Route a call around the node at every step, and yield the time of each trial call."""
        probation.begin(self.now)
        for now in self.ticks(seconds, step_s):
            if probation.observe(self, 0.01, now):
                probation.probe = self.probe()
            if probation.take_trial(self, now):
                yield now


def test_one_stall_of_several_calls_barely_delays_the_next_hedge():
    node = Node()
    node.now += 0.3
    node.answer_calls(8, 0.3)
    assert node.hedging.delays_s[WRITE] < 0.1


def test_hedges_stop_after_a_lasting_rise_in_latency():
    node = Node()
    for _ in node.ticks(1, 0.1):
        node.answer_calls(8, 0.1)
    assert node.hedging.delays_s[WRITE] > 0.1


def test_answers_to_other_calls_postpone_a_hedge_but_not_for_long():
    node = Node()
    node.wait_until_overdue(on_tick=lambda: node.answer_calls(1, LATENCY_S))
    assert 0.08 < node.now < 0.15


def test_a_long_upload_survives_a_gap_but_soon_leaves_a_failed_node():
    def send_receipt():
        if node.now < 4 or 5 < node.now < 8:
            node.heard_at = node.transferred_at = node.now

    node = Node(fails_at=0)
    node.wait_until_overdue(100_000, send_receipt)
    assert 8 < node.now < 11


def test_a_node_gets_the_time_to_pass_a_slow_upload_on_to_two_peers():
    def upload():
        if node.now < 0.5:
            node.heard_at = node.transferred_at = node.now
        elif node.now < 0.51:
            node.answer_probes()  # Later answers wait behind the copies for the peers.

    node = Node(fails_at=0)
    node.wait_until_overdue(100_000, upload)
    assert 1.5 < node.now < 2.5


def test_a_call_that_has_queued_for_long_soon_leaves_a_failed_node():
    node = Node(fails_at=8.5)
    node.has_moving_queue = True
    node.wait_until_overdue()
    assert 8.5 < node.now < 9.1


def test_a_client_without_tokens_or_replies_can_soon_hedge_again():
    node = Node()
    attempt = node.wait_until_overdue()
    while node.hedging.may_hedge([attempt], False, node.now):
        pass
    assert node.hedging.may_hedge([attempt], False, node.now + 0.15)


def test_a_long_call_costs_few_probes_and_still_notices_a_failure():
    node = Node(fails_at=30)
    node.run_checks(30)
    assert node.probes_sent < 30
    node.run_checks(2)
    assert node.is_silent


def test_a_pause_of_the_client_breaks_contact():
    node = Node()
    node.run_checks(1)
    assert node.health.has_contact_at(node.now)
    assert not node.health.has_contact_at(node.now + 2)


def test_a_client_whose_checks_run_late_loses_contact_with_a_failed_node():
    node = Node(fails_at=4)
    node.run_checks(4)
    node.run_checks(4, interval_s=0.8)
    assert not node.health.has_contact_at(node.now)


def is_left_after(latencies_s, other_s, other_age_s):
    """Whether a preferred node becomes SLOW, given the last sample from another node's turn."""
    group = []
    nodes = first, other = [SimpleNamespace(health=Health(group), usable=True) for _ in range(2)]
    other.health.record_turn(False, other_s, 0, nodes)
    for seconds in latencies_s:
        first.health.request_samples()
        first.health.record_turn(False, seconds, other_age_s, nodes)
        first.health.record_answer(False, other_age_s)
    return first.health.is_slow(False)


def test_jitter_on_a_fast_network_moves_no_calls():
    assert not is_left_after([0.0002, 0.002, 0.001, 0.003], other_s=0.0002, other_age_s=1)


def test_only_a_recent_overload_of_another_node_excuses_a_slow_one():
    latencies_s = [0.001, 0.02, 0.02, 0.02]
    assert not is_left_after(latencies_s, other_s=0.02, other_age_s=1)
    assert is_left_after(latencies_s, other_s=0.02, other_age_s=600)


def test_calls_return_within_20_s_however_often_a_node_has_relapsed():
    node, probation = Node(), Probation()
    for _ in range(10):
        assert any(node.trial_times(probation, 20, step_s=0.1))
        probation.record_prompt_answer(node.now)


def test_a_node_that_stays_slow_gets_few_of_a_busy_clients_probes_and_calls():
    node = Node()
    assert 2 <= len(list(node.trial_times(Probation(), 2))) <= 5
    assert node.probes_sent < 20


def test_clients_that_leave_during_one_stall_make_their_first_trials_together():
    early, late = Node(), Node()
    early.now, late.now = 0.05, 0.15
    assert abs(next(early.trial_times(Probation(), 1)) - next(late.trial_times(Probation(), 1))) < 0.005


def test_refused_calls_are_rarely_repeated():
    hedging, repeats = policy.Hedging(), 0
    for step in range(1000):  # For ten seconds, every call is refused.
        hedging.record_refusal(step / 100)
        repeats += hedging.take_token(step / 100)
    assert 2 <= repeats <= 5
    assert hedging.take_token(12.0)
