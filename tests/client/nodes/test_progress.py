"""What the client concludes from a connection's progress, on a clock that the test controls."""

import math
from types import SimpleNamespace

import pytest

from paxoskv.client.nodes import health as health_module
from paxoskv.client.nodes.health import CheckedHealth
from paxoskv.client.policy import CHECK_S, Probe, Probes


class WatchedConnection:
    """A healthy connection with one pending request, and the timers of its event loop."""

    closed = is_silent = leaving = takes_ids = heard = False
    has_pending = True

    def __init__(self, monkeypatch):
        self.now = self.heard_at = 0.0
        self.timers = []
        self.loop = SimpleNamespace(time=lambda: self.now, call_later=lambda _, *timer: self.timers.append(timer))
        self.probes = Probes()
        monkeypatch.setattr(health_module, "current_machine", lambda: SimpleNamespace(monotonic=self.loop.time))
        self.health = CheckedHealth([], lambda: None, lambda: None)
        self.health.watch(self)

    def reply_just_before_a_check(self):
        self.now += CHECK_S
        self.has_pending, self.heard, self.heard_at = False, True, self.now
        self.run_check()

    def run_check(self):
        check, connection = self.timers.pop()
        check(connection)


def test_contact_lasts_until_the_caller_of_the_last_request_has_its_reply(monkeypatch):
    connection = WatchedConnection(monkeypatch)
    connection.reply_just_before_a_check()
    assert connection.health.has_contact
    connection.run_check()
    assert not connection.timers, "an idle connection needs no checks"


def test_a_new_call_does_not_hide_a_pause_between_a_reply_and_its_caller(monkeypatch):
    connection = WatchedConnection(monkeypatch)
    connection.reply_just_before_a_check()
    connection.now += 8
    connection.health.watch(connection)
    assert not connection.health.has_contact


def test_a_new_call_does_not_restore_contact_just_after_a_pause(monkeypatch):
    connection = WatchedConnection(monkeypatch)
    connection.now += 8
    connection.reply_just_before_a_check()
    connection.run_check()
    connection.health.watch(connection)
    assert not connection.health.has_contact


@pytest.mark.parametrize(("last_probe_has_keys", "slack_s"), [(True, 0.0), (False, 1.0)])
def test_transfers_excuse_silence_only_until_the_node_says_that_they_have_ended(last_probe_has_keys, slack_s):
    probes = Probes()
    for number, (now, is_transferring) in enumerate([(0.0, True), (1.0, True), (1.5, False)]):
        probe = Probe(number, now)
        if is_transferring or last_probe_has_keys:
            probe.moved_at[b"k"] = -math.inf
        probes.unanswered.append(probe)
        probes.record_answer(number, [None], now, is_transferring)
    probes.unanswered.append(Probe(3, 1.6))
    assert probes.slack_s(heard_at=1.5) == slack_s
