"""A measurement begins only after pending writes were flushed, but a hung disk does not stop it."""

import os
import threading

from paxoskv.tools.local import disks


def test_a_prompt_flush_prints_nothing(monkeypatch):
    events = []
    monkeypatch.setattr(os, "sync", lambda: events.append("synced"))
    monkeypatch.setattr(disks, "_QUIET_S", 60)
    disks.flush_pending_writes(events.append)
    assert events == ["synced"]


def test_a_flush_that_hangs_is_reported_and_left_behind(monkeypatch):
    released, lines = threading.Event(), []
    monkeypatch.setattr(os, "sync", released.wait)
    monkeypatch.setattr(disks, "_QUIET_S", 0)
    monkeypatch.setattr(disks, "_WAIT_S_MAX", 0)
    disks.flush_pending_writes(lines.append)
    released.set()
    assert [line.split()[0] for line in lines] == ["waiting", "warning:"]
