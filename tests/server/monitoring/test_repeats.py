"""Which connection failures count as new."""

from unittest.mock import Mock

from paxoskv.server.auth import tls
from paxoskv.server.monitoring.repeats import FAILURES_MAX, Repeats


def test_a_failure_is_new_again_only_after_a_quiet_period_or_its_sources_success():
    repeats = Repeats()
    times = [*range(100), 200, 201]
    assert [now for now in times if repeats.record_failure("a", f"its disk had {now} commits", now)] == [0, 200]
    assert all([repeats.record_failure(source, "other", 201) for source in "ab"])
    repeats.record_success("a")
    assert [repeats.record_failure(source, "other", 201) for source in "ab"] == [True, False]


def test_only_the_most_recent_failures_are_kept():
    repeats = Repeats()
    for number in range(FAILURES_MAX):
        repeats.record_failure(str(number), "once", 0)
        assert repeats.record_failure("a", "always", 0) == (number == 0)
    assert repeats.record_failure("0", "once", 0)


def test_a_peer_that_keeps_failing_its_tls_handshake_is_logged_once(monkeypatch):
    monkeypatch.setattr(tls, "time", Mock(monotonic=Mock(side_effect=range(100))))
    log, stream = Mock(), Mock(remote_host="a", handshake=Mock(result=lambda: "unknown CA"))
    handshakes = tls._Handshakes("peer", log)
    for _ in range(100):
        handshakes._finish(stream)
    log.warning.assert_called_once_with("peer refused", address="a", reason="unknown CA")
