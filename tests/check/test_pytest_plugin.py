"""The pytest plugin, run in a separate project with its own store, and the recorder behind it."""

import os
import re
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from check import reading_reports
from paxoskv.check import History, NotLinearizable, Operation, Recorder, assert_linearizable, check, read
from paxoskv.check.verdict import Verdict

DOCS = Path(__file__).parents[2] / "docs" / "guides" / "check-a-history.md"

STORE = """
import threading


class Store:
    def __init__(self):
        self._lock = threading.Lock()
        self._data = {}
        self._calls = 0
        self._former = {}

    def get(self, key):
        with self._lock:
            self._calls += 1
            if STALE and self._calls % 20 == 0:
                return self._former.get(key)
            return self._data.get(key)

    def put(self, key, value):
        with self._lock:
            self._former.setdefault(key, value)
            self._data[key] = value
"""
ASYNC_TEST = """
import asyncio


class Store:
    def __init__(self):
        self.value = None

    async def get(self):
        await asyncio.sleep(0)
        return self.value

    async def put(self, value):
        await asyncio.sleep(0)
        if value != LOST:
            self.value = value


async def use(store, history, client):
    for turn in range(5):
        value = f"{client}-{turn}"
        async with history.call(client=client, kind="put", value=value) as call:
            await store.put(value)
            call.returned()
        async with history.call(client=client, kind="get") as call:
            call.returned(await store.get())


def test_store(history, assert_linearizable):
    async def run_clients():
        store = Store()
        with history.fault("nothing"):
            await asyncio.gather(*(use(store, history, client) for client in range(3)))
        await use(store, history, 3)

    asyncio.run(run_clients())
    assert_linearizable(history)
"""


def run_pytest(directory: Path, *options: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-m", "pytest", "-p", "no:cacheprovider", f"--basetemp={directory / 'base'}", *options]
    environment = {name: value for name, value in os.environ.items() if not name.startswith("PYTEST")}
    return subprocess.run(command, cwd=directory, env=environment, capture_output=True, text=True, check=False)


def write_store_example(tmp_path: Path, stale: bool) -> Path:
    example = re.search(r"<!-- test_store.py -->\n```python\n(.*?)```", DOCS.read_text(encoding="utf-8"), re.DOTALL)
    assert example is not None
    (tmp_path / "test_store.py").write_text(example.group(1))
    (tmp_path / "store.py").write_text(f"STALE = {stale}\n{STORE}")
    return tmp_path


def test_the_documented_example_passes_for_a_correct_store(tmp_path: Path) -> None:
    done = run_pytest(write_store_example(tmp_path, stale=False))
    assert done.returncode == 0, done.stdout
    assert "1 passed" in done.stdout


def test_the_documented_example_fails_for_a_store_with_stale_reads(tmp_path: Path) -> None:
    done = run_pytest(write_store_example(tmp_path, stale=True))
    assert done.returncode == 1
    assert "the history is not linearizable" in done.stdout
    assert re.search(r'^key "[xy]": (Get by c|C)lient \w+', done.stdout, re.MULTILINE)
    assert "Traceback" not in done.stdout
    assert done.stdout.count("the history is not linearizable") <= 2, "once, and once in the summary"
    path = Path(re.search(r"^report: (.*)$", done.stdout, re.MULTILINE).group(1))  # type: ignore[union-attr]
    assert reading_reports.read(path).data["verdict"] == "illegal"
    with path.with_suffix(".jsonl").open("rb") as file:
        assert check(read(file)).verdict is Verdict.ILLEGAL


def test_tasks_record_with_async_with(tmp_path: Path) -> None:
    (tmp_path / "test_good.py").write_text(ASYNC_TEST.replace("LOST", '""'))
    (tmp_path / "test_bad.py").write_text(ASYNC_TEST.replace("LOST", '"3-4"'))
    done = run_pytest(tmp_path)
    assert "1 failed, 1 passed" in done.stdout
    assert 'returned "3-3"' in done.stdout


def test_each_test_gets_a_separate_report(tmp_path: Path) -> None:
    (tmp_path / "test_bad.py").write_text(
        "import pytest\n"
        + ASYNC_TEST.replace("LOST", '"3-4"').replace(
            "def test_store(", '@pytest.mark.parametrize("n", [1, 2, 3])\ndef test_store(n, '
        )
    )
    done = run_pytest(tmp_path)
    reports = re.findall(r"^report: (.*)$", done.stdout, re.MULTILINE)
    assert len(set(reports)) == 3
    assert all(Path(path).exists() for path in reports)


def test_an_exhausted_budget_fails_the_test(tmp_path: Path) -> None:
    (tmp_path / "test_budget.py").write_text(
        "def test_store(history, assert_linearizable):\n"
        "    for value in 'aabbaabb':\n"
        "        with history.call(client=1, kind='put', value=value) as call:\n"
        "            call.returned()\n"
        "        with history.call(client=1, kind='get') as call:\n"
        "            call.returned(value)\n"
        "    assert_linearizable(history, budget=2)\n"
    )
    done = run_pytest(tmp_path)
    assert done.returncode == 1
    assert "no verdict on the history" in done.stdout


def test_an_empty_history_fails_the_test(tmp_path: Path) -> None:
    (tmp_path / "test_nothing.py").write_text(
        "def test_store(history, assert_linearizable):\n    assert_linearizable(history)\n"
    )
    done = run_pytest(tmp_path)
    assert done.returncode == 1
    assert "the history is empty" in done.stdout


def test_the_fixtures_have_help_texts(tmp_path: Path) -> None:
    done = run_pytest(tmp_path, "--fixtures")
    assert "for the calls of one test to a key-value store" in done.stdout
    assert "fails the test unless a history is linearizable" in done.stdout


def test_the_recorder_accepts_initial_values() -> None:
    recorder = Recorder()
    with recorder.call(client=1, kind="get", key="x") as call:
        call.returned("old", version=7)
    assert check(recorder.history()).verdict is Verdict.ILLEGAL
    recorder.initially("x", "old", version=7)
    assert check(recorder.history()).verdict is Verdict.OK


def test_a_history_without_responses_is_rejected() -> None:
    recorder = Recorder()
    with recorder.call(client=1, kind="put", key="x", value="a"):
        pass
    with recorder.call(client=1, kind="get", key="x") as call:
        call.failed()
    with pytest.raises(ValueError, match="none of the 2 calls"):
        assert_linearizable(recorder)
    with recorder.call(client=1, kind="get", key="x") as call:
        call.returned("a")
    assert_linearizable(recorder)


def test_the_message_lists_only_the_first_failing_keys(tmp_path: Path) -> None:
    recorder = Recorder()
    for number in range(300):
        with recorder.call(client=1, kind="get", key=f"k{number}") as call:
            call.returned("a")
    with pytest.raises(NotLinearizable) as caught:
        assert_linearizable(recorder, tmp_path)
    lines = str(caught.value).splitlines()
    assert len(lines) == 1 + 3 * 20 + 2
    assert lines[-2] == "and 280 more keys"


def test_an_unencodable_client_name_does_not_hide_the_violation(tmp_path: Path) -> None:
    read = Operation(1, "\ud800", "get", b"k", 0.0, 1.0, "ok", None, None, b"v")
    with pytest.raises(NotLinearizable, match='"v", which no operation'):
        assert_linearizable(History([read]), tmp_path)


def test_an_outcome_outside_its_block_is_rejected() -> None:
    """The outcome would be lost, and a history without responses is always linearizable."""
    recorder = Recorder()
    with recorder.call(client=1, kind="get", key="x") as call:
        pass
    with pytest.raises(RuntimeError, match="inside of its block"):
        call.returned("a")
    with pytest.raises(RuntimeError, match="inside of its block"):
        recorder.call(client=1, kind="put", key="x", value="a").failed()


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ({"value": 5}, "value must be bytes"),
        ({"value": "\ud800"}, "value is '\\ud800'"),
        ({"value": "a", "key": None}, "key must be bytes"),
        ({"value": "a", "client": 1.5}, "client must be"),
        ({"value": "a", "client": "\ud800"}, "client is '\\ud800'"),
        ({"value": "a", "if_version": "1"}, "if_version must be an integer"),
        ({"value": "a", "if_version": -1}, "must not be negative"),
        ({"value": "a", "kind": "cas", "expected": 5}, "expected must be"),
        ({"kind": "incr", "by": True}, "an integer, not True"),
        ({"kind": "incr", "by": "1"}, "an integer, not '1'"),
    ],
)
def test_invalid_arguments_are_rejected_when_recorded(arguments: dict[str, Any], message: str) -> None:
    recorder = Recorder()
    with pytest.raises((TypeError, ValueError), match=re.escape(message)):
        recorder.call(**{"client": 1, "kind": "put", "key": "x", **arguments})
    assert not len(recorder.history())


def test_an_invalid_refusal_reason_lists_the_valid_ones() -> None:
    with Recorder().call(client=1, kind="incr", key="x") as call:
        with pytest.raises(ValueError, match="because='not-an-integer'"):
            call.refused("z")
        call.refused("z", because="not-an-integer")


def test_an_invalid_result_is_rejected_when_recorded() -> None:
    recorder = Recorder()
    with recorder.call(client=1, kind="get") as call:
        for wrong in (5, 1.5, [b"a"]):
            with pytest.raises(TypeError, match="what get returns"):
                call.returned(wrong)  # type: ignore[arg-type]
        with pytest.raises(TypeError, match="version must be an integer"):
            call.returned("a", version="1")  # type: ignore[arg-type]
        with pytest.raises(ValueError, match=r"get .* condition-failed"):
            call.refused("a")
    with recorder.call(client=1, kind="put", value="a") as call:
        with pytest.raises(ValueError, match="put was called without if_version"):
            call.refused("a")
        with pytest.raises(ValueError, match=r"put .* not-an-integer"):
            call.refused("a", because="not-an-integer")
    with pytest.raises(TypeError, match=r"value .* not 5"):
        recorder.initially("x", 5)  # type: ignore[arg-type]
    with pytest.raises(ValueError, match="must not be 0"):
        recorder.initially("x", "a", version=0)
    with pytest.raises(TypeError, match="node must be"), recorder.fault("kill", 1.5):  # type: ignore[arg-type]
        pass
    assert [each.outcome for each in recorder.history()] == ["unknown", "unknown"]


def test_buffers_are_copied_when_recorded() -> None:
    recorder = Recorder()
    buffer = bytearray(b"a")
    with recorder.call(client=1, kind="put", key=memoryview(b"x"), value=buffer) as call:
        call.returned()
    buffer[:] = b"b"
    with recorder.call(client=1, kind="get", key="x") as call:
        call.returned(buffer)
    result = check(recorder.history())
    assert '"b", which no operation' in result.violations[0].sentence


def test_the_directory_may_be_a_string(tmp_path):
    stale_read = History([Operation(1, "a", "get", b"k", 0, 1, "ok", result=b"never written")])
    with pytest.raises(NotLinearizable):
        assert_linearizable(stale_read, str(tmp_path))
    assert (tmp_path / "history.html").exists()


def test_checking_a_recorder_names_the_remedy():
    with pytest.raises(TypeError, match=r"pass a recorder's history\(\)"):
        check(Recorder())
