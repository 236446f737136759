"""Which connection failures count as new."""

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
