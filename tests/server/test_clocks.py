"""Warnings about clock jumps and skew."""

from typing import Any

from paxoskv.server.clocks import Clocks


class Log:
    def __init__(self) -> None:
        self.lines: list[tuple[str, object]] = []

    def info(self, event: str, **fields: Any) -> None:
        self.lines.append((event, fields.get("seconds")))

    warning = info


def test_a_jump_is_logged_once_and_a_pause_is_not() -> None:
    log = Log()
    clocks = Clocks(log)  # type: ignore[arg-type]
    for wall_s, steady_s in ((5000, 1), (5060, 61), (1461, 62), (1462, 63), (1473, 64)):
        clocks.check(1000 * wall_s, steady_s)
    assert log.lines == [("clock jumped", -3600), ("clock jumped", 10)]


def test_a_fast_peer_clock_is_logged_and_a_late_heartbeat_is_not() -> None:
    log = Log()
    clocks = Clocks(log)  # type: ignore[arg-type]
    for ahead_s in (0, -30, 60, 60, -30, 60, 0, 0):
        clocks.record_peer_clock(2, 1000 * (100 + ahead_s), 100_000)
    assert log.lines == [("peer's clock is ahead", 60), ("clocks agree again", None)]
