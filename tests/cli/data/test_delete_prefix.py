"""`paxoskv delete --prefix`."""

import asyncio
import json
import os
import pty
import signal
import subprocess

import pytest
from cli.calling import PROGRAM
from harness.processes import started

from paxoskv.client.client import Client
from paxoskv.core.errors import Unavailable


@pytest.fixture
def kv(kv):
    """Leave no keys for the next test."""
    yield kv
    kv.delete_prefix("", all_keys=True)


def count(kv):
    return len(list(kv.scan(keys_only=True)))


def test_the_count_is_printed_and_no_match_exits_with_1(paxoskv, kv):
    kv.put_many(dict.fromkeys(["a/1", "a/2", "b/1", "c"], "v"))
    for arguments, expected in (
        (["a/"], (0, "2\n", "")),
        (["a/"], (1, "0\n", "no key begins with 'a/'\n")),
        (["b/", "--json"], (0, '{"deleted": 1}\n', "")),
        (["", "--all-keys"], (0, "1\n", "")),
        (["--all-keys", "--json"], (1, '{"deleted": 0}\n', "")),
    ):
        result = paxoskv("delete", "--prefix", *arguments)
        assert (result.exit_code, result.stdout, result.stderr) == expected


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["--prefix", ""], "add --all-keys"),
        (["--prefix", "-"], "add --all-keys"),
        (["--prefix"], "Missing argument"),
        ([], "Missing argument"),
        (["--all-keys"], "needs --prefix"),
        (["--prefix", "k", "--if-version", "1"], "one key"),
    ],
)
def test_an_unsafe_command_line_deletes_nothing(paxoskv, kv, arguments, message):
    kv.put("k", "v")
    result = paxoskv("delete", *arguments, stdin=b"")
    assert (result.exit_code, message in result.stderr, count(kv)) == (2, True, 1)


@pytest.mark.parametrize(("failing", "code", "deleted"), [({b"k1"}, 4, 2), ({b"k1", b"k2", b"k3"}, 3, 0)])
def test_an_error_comes_with_the_count(paxoskv, kv, monkeypatch, failing, code, deleted):
    async def delete(self, key, **options):
        if key in failing:
            await asyncio.sleep(0)  # The other deletes begin meanwhile.
            raise Unavailable("no quorum")
        return await original(self, key, **options)

    original = Client.delete
    kv.put_many(dict.fromkeys(["k1", "k2", "k3"], "v"))
    with monkeypatch.context() as patch:
        patch.setattr(Client, "delete", delete)
        result = paxoskv("delete", "--prefix", "k", "--json")
    fields = json.loads(result.stdout)
    assert (result.exit_code, fields["deleted"], fields["definite"]) == (code, deleted, not deleted)
    assert count(kv) == 3 - deleted
    assert "no quorum" in result.stderr


def test_a_terminal_shows_progress_and_an_interrupt_reports_the_count(cluster, environment, kv):
    kv.put_many({b"k%d" % number: b"v" for number in range(100)})
    terminal, screen = pty.openpty()
    command = [*PROGRAM, "delete", "--prefix", "k", "--json", "--timeout", "60"]
    try:
        for node in (2, 3):
            cluster.signal(node, signal.SIGSTOP)
        with started(command, env=environment, stdout=subprocess.PIPE, stderr=screen) as process:
            shown = b""
            while b"deleted 0 keys" not in shown:
                shown += os.read(terminal, 100)
            process.send_signal(signal.SIGINT)
            fields = json.loads(process.communicate(timeout=30)[0])
    finally:
        for node in (2, 3):
            cluster.signal(node, signal.SIGCONT)
        os.close(terminal)
        os.close(screen)
    assert (process.returncode, fields["error"], fields["deleted"], count(kv)) == (130, "interrupted", 0, 100)
