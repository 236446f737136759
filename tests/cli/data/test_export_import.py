"""`paxoskv export` and `import`."""

import asyncio
import json
import math
import os
import pty
import signal
import subprocess

import pytest
from cli.calling import PROGRAM
from harness.processes import started
from harness.ttl import TTL_EXCESS_S

from paxoskv.cli.data import export, import_input
from paxoskv.client.client import Client
from paxoskv.core.errors import OutcomeUnknown, PermissionDenied, Unavailable
from paxoskv.core.system_keys import USERS_KEY
from paxoskv.core.text import value_fields

pytestmark = pytest.mark.cluster("paxos", "raft")

LINES = b"".join(b'{"key": "k%d", "value": "new"}\n' % number for number in (1, 2, 3))


@pytest.fixture
def kv(kv):
    """Leave no keys for the next test."""
    yield kv
    kv.delete_prefix("", all_keys=True)


def stored(kv, prefix=""):
    return {key: value for key, value, _ in kv.scan(prefix)}


def test_a_prefix_is_copied_with_binary_data_and_ttls(paxoskv, kv):
    values = {b"": b"", b"\xff\0": b"\xfe\n", b"text": "é\n\u2028".encode(), b"x": bytes(300_000), b"y": b"}\n"}
    kv.put_many({b"a/" + key: value for key, value in values.items()} | {b"a0": b"outside"})
    kv.expire("a/text", 3600)
    lines = paxoskv("export", "a/", "--strip-prefix").stdout_bytes
    assert json.loads(lines.splitlines()[-1]) == {"key_base64": "/wA=", "value_base64": "/go="}
    assert paxoskv("import", "--add-prefix", "b/", stdin=lines).stdout == "imported 5 keys\n"
    assert stored(kv, "b/") == {b"b/" + key: value for key, value in values.items()}
    assert (3000 < kv.ttl("b/text") <= 3600 + TTL_EXCESS_S, kv.ttl("b/y")) == (True, math.inf)


def test_a_value_is_exported_with_its_own_ttl(paxoskv, kv, monkeypatch):
    async def read_then_change(client, *arguments):
        page = await original(client, *arguments)
        await client.put("changed", "new", ttl=9000)
        await client.delete("deleted")
        return page

    original = export.read_page
    kv.put_many({"changed": "old", "deleted": "old"}, ttl=1000)
    monkeypatch.setattr(export, "read_page", read_then_change)
    line = json.loads(paxoskv("export").stdout)
    assert (line["value"], line["ttl"] > 1000) == ("new", True)


def test_a_file_is_replaced_only_on_request_and_never_by_nothing(paxoskv, kv, tmp_path):
    path = tmp_path / "out"
    kv.put("k", "v")
    assert json.loads(paxoskv("export", "-o", str(path), "--json").stdout) == {"file": str(path), "keys": 1}
    kv.put("k", "w")
    assert paxoskv("export", "-o", str(path)).exit_code == 2
    assert paxoskv("export", "none", "-o", str(path), "--overwrite").exit_code == 1
    assert path.read_text() == '{"key": "k", "value": "v"}\n'
    assert paxoskv("export", "-o", str(path), "--overwrite").stdout == f"exported 1 key to {path}\n"
    assert paxoskv("import", str(path)).stdout == "imported 0 keys, skipped 1 existing\n"
    assert list(tmp_path.iterdir()) == [path]


@pytest.mark.parametrize(("error", "code"), [(Unavailable("no quorum"), 3), (asyncio.CancelledError(), 130)])
def test_a_failed_export_leaves_nothing_that_can_be_imported(paxoskv, kv, tmp_path, monkeypatch, error, code):
    async def read_page(client, cursor, prefix):
        if cursor:
            raise error
        return [(b"a", b"1", 1, 0), (b"b", b"2", 1, 0)], b"c", None

    monkeypatch.setattr(export, "read_page", read_page)
    assert (paxoskv("export", "-o", str(tmp_path / "out")).exit_code, list(tmp_path.iterdir())) == (code, [])
    partial = paxoskv("export")
    done = paxoskv("import", stdin=partial.stdout_bytes)
    assert (partial.exit_code, done.exit_code, "line 2" in done.stderr, stored(kv)) == (code, 2, True, {})


def test_an_export_is_refused_if_the_prefix_cannot_be_read(paxoskv, kv, monkeypatch):
    async def get(self, key):
        raise PermissionDenied("no read right")

    kv.put("k", "v")
    monkeypatch.setattr(Client, "get", get)
    done = paxoskv("export")
    assert (done.exit_code, done.stdout) == (3, "")


@pytest.mark.parametrize(
    ("line", "code", "reason"),
    [
        ('{"key": "a", "value": "b', 2, "not valid JSON"),
        ('[{"key": "a", "value": "b"}]', 2, "jq -c"),
        ('{"key": "a", "value": "b"} {}', 2, "one JSON object"),
        ({"key": "a"}, 2, "needs the field value"),
        ({"key": "a", "value": None}, 2, "null"),
        ({"key": "a", "value": "", "tll": 5}, 2, "no field 'tll'"),
        ({"key": "a", "value": "", "ttl": 0}, 2, "time to live"),
        ({"key": "", "value": ""}, 2, "empty"),
        ({"key_base64": "azI=", "value": "new"}, 2, "also on line 2"),
        (value_fields(USERS_KEY, "key") | {"value": ""}, 2, "reserved"),
        ({"key": "k" * 1025, "value": ""}, 3, "at most 1024 bytes"),
        ({"key": "a", "value": "v" * (2**20 + 1)}, 3, "a value has at most"),
    ],
)
def test_a_bad_line_is_named_and_nothing_is_written(paxoskv, kv, line, code, reason):
    done = paxoskv("import", "--json", stdin=LINES + b"\n" + (line if type(line) is str else json.dumps(line)).encode())
    printed = json.loads(done.stdout)
    assert (done.exit_code, printed["definite"], printed["written"], stored(kv)) == (code, True, 0, {})
    assert "standard input, line 5" in printed["message"]
    assert reason in printed["message"]


@pytest.mark.parametrize(
    ("old", "flags", "written", "value"),
    [("new", [], 2, b"new"), ("old", ["--skip-existing"], 2, b"old"), ("old", ["--overwrite"], 3, b"new")],
)
def test_a_dry_run_predicts_what_happens_to_an_existing_key(paxoskv, kv, old, flags, written, value):
    kv.put("k3", old, ttl=3600)
    for dry_run in (["--dry-run"], []):
        assert stored(kv) == {b"k3": old.encode()}
        done = paxoskv("import", "--json", *flags, *dry_run, stdin=LINES)
        assert json.loads(done.stdout) == {"written": written, "skipped": 3 - written, "dry_run": bool(dry_run)}
    assert stored(kv) == {b"k1": b"new", b"k2": b"new", b"k3": value}
    assert (kv.ttl("k3") == math.inf) == (written == 3)


def test_another_value_or_an_empty_input_exits_with_1(paxoskv, kv):
    kv.put("k3", "old")
    done = paxoskv("import", stdin=LINES)
    assert (done.exit_code, "line 3, key 'k3'" in done.stderr, stored(kv)) == (1, True, {b"k3": b"old"})
    assert paxoskv("import", stdin=b"\n").exit_code == 1


def test_a_key_that_appears_after_the_check_is_not_overwritten(paxoskv, kv, monkeypatch):
    async def get_then_write(self, key):
        entry = await original(self, key)
        if key == b"k3":
            await self.put(key, "theirs")
        return entry

    original = Client.get
    monkeypatch.setattr(Client, "get", get_then_write)
    assert (paxoskv("import", stdin=LINES).exit_code, stored(kv)[b"k3"]) == (4, b"theirs")


def test_the_output_of_scan_can_be_imported(paxoskv, kv):
    kv.put("k", b"\xff")
    paxoskv("import", "-", "--add-prefix", "x", stdin=paxoskv("scan", "--json").stdout_bytes)
    assert stored(kv) == {b"k": b"\xff", b"xk": b"\xff"}


@pytest.mark.parametrize(
    ("failing", "error", "code", "written"),
    [(b"k3", Unavailable, 4, 2), (b"k1", Unavailable, 3, 0), (b"k1", OutcomeUnknown, 4, 0)],
)
def test_a_failure_comes_with_the_count_and_a_repeat_finishes(paxoskv, kv, monkeypatch, failing, error, code, written):
    async def put(self, key, *arguments, **options):
        if key == failing:
            raise error("no quorum")
        return await original(self, key, *arguments, **options)

    original = Client.put
    with monkeypatch.context() as patch:
        patch.setattr(Client, "put", put)
        done = paxoskv("import", "--json", stdin=LINES)
    printed = json.loads(done.stdout)
    assert (done.exit_code, printed["written"], printed["definite"]) == (code, written, code == 3)
    assert (len(stored(kv)), "at least" in done.stderr) == (written, error is OutcomeUnknown)
    assert (paxoskv("import", stdin=LINES).exit_code, len(stored(kv))) == (0, 3)


def test_a_terminal_shows_progress_and_an_interrupt_reports_the_count(cluster, environment, kv, tmp_path):
    (path := tmp_path / "in").write_bytes(LINES)
    terminal, screen = pty.openpty()
    command = [*PROGRAM, "import", str(path), "--json", "--timeout", "60"]
    try:
        for node in (2, 3):
            cluster.signal(node, signal.SIGSTOP)
        with started(command, env=environment, stdout=subprocess.PIPE, stderr=screen) as process:
            shown = b""
            while b"checked 0 of 3 keys" not in shown:
                shown += os.read(terminal, 100)
            process.send_signal(signal.SIGINT)
            printed = json.loads(process.communicate(timeout=30)[0])
    finally:
        for node in (2, 3):
            cluster.signal(node, signal.SIGCONT)
        os.close(terminal)
        os.close(screen)
    assert (process.returncode, printed["definite"], printed["written"], stored(kv)) == (130, True, 0, {})


@pytest.mark.parametrize("encoding", ["utf-8", "utf-16-le", "utf-16-be", "utf-32-le"])
def test_a_file_with_a_byte_order_mark_is_imported(paxoskv, kv, monkeypatch, encoding):
    monkeypatch.setattr(import_input, "_BLOCK_BYTES", 3)
    value = "é\u010a\u2028😀"  # In UTF-16, U+010A contains the byte of a line feed.
    text = f'\ufeff{{"key": "a", "value": "{value}"}}\r\n\r\n{{"key": "b", "value": "2"}}\r\n'
    assert "line 4" in paxoskv("import", stdin=f"{text}{{".encode(encoding)).stderr
    assert paxoskv("import", stdin=text.encode(encoding)).exit_code == 0
    assert stored(kv) == {b"a": value.encode(), b"b": b"2"}


def test_truncated_utf_16_is_refused(paxoskv, kv):
    done = paxoskv("import", stdin=LINES.decode().encode("utf-16")[:-1])
    assert (done.exit_code, "UTF-16" in done.stderr, stored(kv)) == (2, True, {})
