"""Under systemd, every line that a node prints has a syslog priority. A file stands in for the journal."""

import os
import re
import socket
import subprocess
import sys

import pytest

from paxoskv.cli.streams import warn
from paxoskv.runtime.journald import JournalStream
from paxoskv.runtime.logs import LEVELS, NodeLog

LINE_BYTES_MAX = 48 * 1024


@pytest.fixture
def journal(tmp_path, monkeypatch):
    with (tmp_path / "journal").open("a+") as stream:
        status = os.fstat(stream.fileno())
        monkeypatch.setenv("JOURNAL_STREAM", f"{status.st_dev}:{status.st_ino}")
        yield stream


def records(journal):
    """Return each record's priority, or None, and its text. The output is split where journald splits it."""
    journal.buffer.seek(0)
    pieces = re.findall(rb"[^\n\0]{1,%d}" % LINE_BYTES_MAX, journal.buffer.read())
    found = [re.fullmatch(r"(?:<(\d)>)?(.*)", piece.decode(errors="replace")) for piece in pieces]
    return [(each[1] and int(each[1]), each[2]) for each in found]


def open_log(journal, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(sys, "stderr", journal)
        return NodeLog(7, "debug")


def test_each_level_has_its_priority(journal, monkeypatch):
    log = open_log(journal, monkeypatch)
    for level in LEVELS:
        getattr(log, level)("event")
    assert log.flush(60)
    levels = {text.split()[1]: priority for priority, text in records(journal)}
    assert levels == {"debug": 7, "info": 6, "warning": 4, "error": 3}


@pytest.mark.parametrize("variable", ["1:2", "", "nonsense"])
def test_a_variable_that_names_another_stream_is_ignored(journal, monkeypatch, variable):
    monkeypatch.setenv("JOURNAL_STREAM", variable)
    log = open_log(journal, monkeypatch)
    log.warning("event")
    assert log.flush(60)
    assert [priority for priority, _ in records(journal)] == [None]


@pytest.mark.parametrize(
    "text", ["a\n<0>b", "a\0<0>b", "<0>" * 50_000, "\U0001f600" * 50_000], ids=["newline", "nul", "long", "wide"]
)
def test_text_cannot_choose_its_priority(journal, monkeypatch, text):
    log = open_log(journal, monkeypatch)
    log.error(text, **dict.fromkeys("abcdef", text))
    log.traceback(ValueError(text))
    assert log.flush(60)
    assert {priority for priority, _ in records(journal)} == {3}


def test_a_warning_is_one_on_every_line_and_other_output_is_an_error(journal, monkeypatch):
    with monkeypatch.context() as patch, JournalStream(journal) as stream:
        patch.setattr(sys, "stderr", stream)
        warn("one\n<0>two")
        print("in", "pieces\nwarning: unfinished", end="", file=stream)
    assert records(journal) == [(4, "warning: one"), (4, "<0>two"), (3, "in pieces"), (3, "warning: unfinished")]


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        (["--log-level", "loud"], "Error: Invalid value"),
        (["--node", "1", "--config", "a\n<7>b"], "<7>b does not exist"),
        (["--node", "1", "--config", "absent", "--json"], '{"error": "configuration"'),
    ],
)
def test_a_failed_start_is_an_error(journal, tmp_path, arguments, expected):
    command = [sys.executable, "-m", "paxoskv", "serve", *arguments]
    assert subprocess.run(command, stdout=journal, stderr=journal, cwd=tmp_path).returncode == 2
    assert {priority for priority, _ in records(journal)} == {3}
    assert any(text.startswith(expected) for _, text in records(journal))


def test_a_crash_of_the_script_worker_is_an_error(journal):
    crash = "from paxoskv.frontends.redis.atomic import worker; worker._serve = None; worker.main()"
    node, channel = socket.socketpair()
    with node, channel:
        node.sendall(b"\1" * 16)
        assert subprocess.run([sys.executable, "-c", crash], stdin=channel, stderr=journal).returncode == 1
    assert {priority for priority, _ in records(journal)} == {3}
