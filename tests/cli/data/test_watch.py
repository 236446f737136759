"""`paxoskv watch`, with real processes."""

import base64
import contextlib
import hashlib
import json
import re
import select
import signal
import sys
from subprocess import PIPE

import pytest
from harness.commands import ESCAPING, PROGRAM, WAIT_S, Fifo, paused, running
from harness.terminals import ON_TERMINAL, opened_terminal

from paxoskv import sync

on_linux = pytest.mark.skipif(sys.platform != "linux", reason="needs a subreaper, setsid(1) and timeout(1)")

SHOW = 'echo "$PAXOSKV_WATCH_KEY $PAXOSKV_WATCH_PRESENT $PAXOSKV_WATCH_VERSION $(cat)"'


@pytest.fixture
def fifo(tmp_path):
    with contextlib.closing(Fifo(tmp_path / "fifo")) as opened:
        yield opened


@contextlib.contextmanager
def watching(cluster, *arguments, **options):
    """Run `paxoskv watch`, and check that Ctrl-C ends it with no further output."""
    with running(cluster, "watch", *arguments, stdout=PIPE, **options) as process:
        yield process
        process.send_signal(signal.SIGINT)
        assert process.wait(WAIT_S) == 130
        assert not process.stdout.read()


def test_events_are_printed_until_interrupted(cluster, kv):
    with watching(cluster, "c/", "--prefix", "--json") as as_json, watching(cluster, "--", "c/k") as as_text:
        assert as_text.stdout.readline() == "c/k\n"
        version = kv.put("c/k", "a\nb")
        assert as_text.stdout.readline() == "c/k\ta\\x0ab\n"
        assert json.loads(as_json.stdout.readline()) == {"key": "c/k", "value": "a\nb", "version": version}


def test_a_second_key_is_refused_and_not_run(paxoskv):
    for arguments in (["a", "true"], ["a", "true", "--", "x"], ["--", "a", "true"], ["--", "a", "true", "--", "x"]):
        result = paxoskv("watch", *arguments)
        assert result.exit_code == 2
        assert "-- before a command" in result.stderr


def test_a_key_that_begins_with_a_dash_can_have_a_command(cluster):
    with watching(cluster, "--", "-k", "--", "sh", "-c", SHOW) as watcher:
        assert watcher.stdout.readline() == "-k 0 0 \n"


@pytest.mark.parametrize("rest", ["", "exec sleep 100", "sleep 100"], ids=["between runs", "fatal", "ignored"])
def test_a_command_can_prompt_and_ctrl_c_still_ends_the_watch(cluster, kv, request, rest):
    key = request.node.name
    trap = "trap '' INT;" if rest == "sleep 100" else ""
    script = f'{trap} stty -echo </dev/tty; read line </dev/tty; echo $line; [ -z "$(cat)" ] || {rest or ":"}'
    options = {"program": [*ON_TERMINAL, *PROGRAM], "stdout": PIPE}
    with (
        opened_terminal() as (keyboard, device),
        running(cluster, "watch", key, "--", "sh", "-c", script, stdin=device, **options) as watcher,
    ):
        keyboard.write(b"first\nsecond\n")
        assert select.select([watcher.stdout], [], [], WAIT_S)[0]
        assert watcher.stdout.readline() == "first\n"
        kv.put(key, "x")
        assert watcher.stdout.readline() == "second\n"
        keyboard.write(b"\x03")
        assert watcher.wait(WAIT_S) == 130


def test_a_command_runs_for_the_state_and_each_change_with_its_details(cluster, kv):
    with watching(cluster, "d", "--", "sh", "-c", SHOW) as watcher:
        assert watcher.stdout.readline() == "d 0 0 \n"
        for value in ("$(exit 1); `x`", ""):
            version = kv.put("d", value)
            assert watcher.stdout.readline() == f"d 1 {version} {value}\n"
        kv.delete("d")
        assert watcher.stdout.readline() == "d 0 0 \n"


def test_keys_and_large_values_may_have_any_bytes(cluster, kv):
    key, value = b"b/\xff\0 $x", bytes(range(256)) * 4096
    kv.put(key, value)
    script = """
import hashlib, os, sys
print(os.environb[b"PAXOSKV_WATCH_KEY"].hex(), os.environ["PAXOSKV_WATCH_KEY_BASE64"],
      hashlib.sha256(sys.stdin.buffer.read()).hexdigest())
"""
    with watching(cluster, "b/", "--prefix", "--", sys.executable, "-S", "-c", script) as watcher:
        shown, exact, digest = watcher.stdout.readline().split()
        assert (bytes.fromhex(shown), base64.b64decode(exact)) == (b"b/\xff\\x00 $x", key)
        assert digest == hashlib.sha256(value).hexdigest()


def test_runs_do_not_overlap_and_each_keys_last_value_gets_one(cluster, kv, tmp_path):
    kv.put("o/a", "first")
    script = 'echo "$PAXOSKV_WATCH_KEY $(cat)"; until [ -e go ]; do sleep 0.02; done; echo end'
    with watching(cluster, "o/", "--prefix", "--", "sh", "-c", script, cwd=tmp_path) as watcher:
        assert watcher.stdout.readline() == "o/a first\n"
        for number in range(20):
            kv.put_many({"o/a": str(number), "o/b": str(number)})
        (tmp_path / "go").touch()
        seen = {}
        while watcher.stdout.readline() == "end\n" and seen != {"o/a": "19", "o/b": "19"}:
            seen.update([watcher.stdout.readline().split()])
        assert seen == {"o/a": "19", "o/b": "19"}


def test_renewals_are_printed_but_run_no_command_unless_an_option_says_otherwise(cluster, kv):
    kv.put("r", "old", ttl=1000)
    command = ["--", "sh", "-c", 'printf "r\\t%s\\n" "$(cat)"']
    with (
        watching(cluster, "r") as printing,
        watching(cluster, "r", "--no-skip-renewals", *command) as running_all,
        watching(cluster, "r", "--skip-renewals") as printing_changes,
        watching(cluster, "r", *command) as running_changes,
    ):
        watchers = [printing, running_all, printing_changes, running_changes]
        assert [each.stdout.readline() for each in watchers] == ["r\told\n"] * 4
        kv.expire("r", 2000)
        assert [each.stdout.readline() for each in watchers[:2]] == ["r\told\n"] * 2
        kv.put("r", "new", ttl=1000)
        assert [each.stdout.readline() for each in watchers] == ["r\tnew\n"] * 4


def test_failed_runs_are_reported_and_the_watch_goes_on(cluster, kv, tmp_path):
    program = tmp_path / "program"
    with running(cluster, "watch", "f", "--", str(program), stderr=PIPE) as mistyped:
        assert mistyped.wait(WAIT_S) == 127
        assert "cannot run" in mistyped.stderr.read()
    program.write_text('#!/bin/sh\n[ "$PAXOSKV_WATCH_PRESENT" = 1 ] && kill -9 $$\nexit 7\n')
    program.chmod(0o755)
    with watching(cluster, "f", "--", "./program", stderr=PIPE, cwd=tmp_path) as watcher:
        assert re.match(r"warning: .*'f' \(absent\).*code 7", watcher.stderr.readline())
        version = kv.put("f", bytes(1 << 20))  # The command does not read it.
        assert re.search(rf"version {version}\b.*signal 9", watcher.stderr.readline())
        program.unlink()
        kv.delete("f")
        assert "failed: cannot run './program'" in watcher.stderr.readline()


@on_linux
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM, signal.SIGKILL])
def test_ending_the_watch_stops_the_command_and_its_descendants(cluster, fifo, number):
    script = fifo.script("trap 'echo USR1 >&3' USR1;", *ESCAPING, "wait; wait")
    with running(cluster, "watch", "s", "--", *script) as watcher:
        fifo.wait_ready(len(ESCAPING))
        watcher.send_signal(signal.SIGUSR1)
        assert fifo.read_line() == "USR1"
        watcher.send_signal(number)
        assert watcher.wait(WAIT_S) == (-number if number == signal.SIGKILL else 130)
        assert fifo.read_line(timeout=WAIT_S if number == signal.SIGKILL else 0) == ""


@on_linux
def test_a_second_ctrl_c_kills_a_command_that_does_not_exit(cluster, fifo):
    script = fifo.script("trap 'echo TERM >&3' TERM; echo ready >&3; while :; do sleep 0.05; done")
    with running(cluster, "watch", "s", "--", *script, stderr=PIPE) as watcher:
        fifo.wait_ready()
        watcher.send_signal(signal.SIGINT)
        assert fifo.read_line() == "TERM"
        watcher.send_signal(signal.SIGINT)
        assert watcher.wait(WAIT_S) == 130
        assert fifo.has_ended()
        assert "Traceback" not in watcher.stderr.read()


def test_an_outage_and_its_end_are_reported_even_during_a_run(cluster, kv):
    with (
        watching(cluster, "q", stderr=PIPE) as printing,
        watching(cluster, "q", "--", "sh", "-c", "echo q; exec sleep 100", stderr=PIPE) as busy,
    ):
        assert [each.stdout.readline() for each in (printing, busy)] == ["q\n"] * 2
        with paused(cluster, 2, 3):
            for each in (printing, busy):
                assert re.match(r"warning: .*no connection", each.stderr.readline())
        for each in (printing, busy):
            assert "is connected" in each.stderr.readline()
        kv.put("q", "after")
        assert printing.stdout.readline() == "q\tafter\n"


def test_a_shard_without_a_quorum_is_reported(shared_cluster):
    sharded = shared_cluster("sharded")
    with sync.connect(sharded.endpoints) as kv:
        kv.put("p/a", "x")
    with watching(sharded, "p/", "--prefix", stderr=PIPE) as watcher:
        assert watcher.stdout.readline() == "p/a\tx\n"
        with paused(sharded, 3, 4):
            assert any("cannot read some" in line for line in watcher.stderr)
        assert any("can read all" in line for line in watcher.stderr)
