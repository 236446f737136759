"""The examples in the checker's guides behave as described."""

import contextlib
import io
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from harness.examples import assert_shown, invoke, run_pytest, transcript
from harness.manual import example
from harness.waiting import eventually

from paxoskv.check import Verdict, check, read
from paxoskv.tools.local.launcher import free_ports

GUIDE = "docs/guides/check-a-history.md"
MODEL_GUIDE = "docs/guides/write-a-model.md"
FORMATS = "docs/reference/history-format.md"
UNCACHED = """

class Store(Store):
    def get(self, key):
        return self.values.get(key)
"""
LOCKED = """
import threading


class Tickets(Tickets):
    lock = threading.Lock()

    def take(self):
        with self.lock:
            return super().take()
"""


def assert_both_say(phrase: str, shown: str, printed: str) -> None:
    """Compare one phrase of a failure. Its other sentences, and the number of its lines, depend on thread timing."""
    assert phrase in " ".join(shown.split())
    assert phrase in " ".join(printed.split())


def run(folder: Path, store: str) -> subprocess.CompletedProcess[str]:
    """Run the guide's example test against this store's source."""
    (folder / "store.py").write_text(store)
    return run_pytest(folder, example(GUIDE, "from store import Store"))


def test_the_example_passes_for_a_correct_store(tmp_path: Path) -> None:
    done = run(tmp_path, example(GUIDE, "class Store") + UNCACHED)
    assert done.returncode == 0, done.stdout


def test_the_example_fails_for_a_caching_store_with_an_explanation_and_a_report(tmp_path: Path) -> None:
    done = run(tmp_path, example(GUIDE, "class Store"))
    assert done.returncode == 1
    assert done.stdout.count("the history is not linearizable\n") == 1, "the verdict is printed once"
    assert "had already overwritten" in example(GUIDE, "the history is not linearizable")
    # Depending on thread timing, the stale read may also have found the key absent.
    assert re.search("had already overwritten|the key was absent only before the first write", done.stdout)
    (report,) = re.findall(r"^report: (.*)$", done.stdout, re.MULTILINE)
    assert Path(report).is_relative_to(tmp_path / "tmp")
    assert "Not linearizable" in Path(report).read_text(encoding="utf-8")
    with Path(report).with_suffix(".jsonl").open("rb") as file:
        assert check(read(file)).verdict is Verdict.ILLEGAL


def test_the_model_example_finds_the_race(tmp_path: Path) -> None:
    # The race is real, so a run in which the threads happen not to overlap is correct and passes.
    for _ in range(10):
        done = run_pytest(tmp_path, example(MODEL_GUIDE, "class Tickets"))
        if done.returncode:
            break
    assert done.returncode == 1, done.stdout
    assert_both_say("cannot follow: take() ->", example(MODEL_GUIDE, "the history is not linearizable"), done.stdout)
    assert re.search(r"cannot follow:\n +take\(\) -> \d+", done.stdout)
    (report,) = re.findall(r"^report: (.*)$", done.stdout, re.MULTILINE)
    assert "Longest valid order" in Path(report).read_text(encoding="utf-8")


def test_the_model_example_passes_with_a_lock(tmp_path: Path) -> None:
    done = run_pytest(tmp_path, example(MODEL_GUIDE, "class Tickets") + LOCKED)
    assert done.returncode == 0, done.stdout


@pytest.mark.parametrize(
    ("text", "operations", "faults"),
    [
        (example(FORMATS, '"if_version": 1') + example(FORMATS, '"fault": "partition"'), 5, 1),
        (example(FORMATS, ":timed-out"), 2, 0),
    ],
    ids=["jsonl", "edn"],
)
def test_the_example_histories_are_linearizable(text: str, operations: int, faults: int) -> None:
    history = read(io.BytesIO(text.encode()))
    assert check(history).verdict is Verdict.OK
    assert (len(history), len(history.faults)) == (operations, faults)


def test_the_example_log_has_one_unanswered_write() -> None:
    [write] = read(io.BytesIO(example(FORMATS, "jepsen.print").encode()))
    assert (write.kind, write.outcome) == ("put", "unknown")


def test_the_command_and_the_library_explain_the_stale_read(tmp_path, monkeypatch, capsys) -> None:
    monkeypatch.chdir(tmp_path)
    Path("history.jsonl").write_text(example(GUIDE, '"value": "pear"'))
    [(command, shown)] = transcript(example(GUIDE, "$ paxoskv check history.jsonl"))
    assert_shown(shown, invoke(command, codes=[1]))
    Path("report.html").unlink()
    exec(example(GUIDE, "write_html("), {})
    assert 'read "apple", which "pear" had already overwritten' in capsys.readouterr().out
    assert "Not linearizable" in Path("report.html").read_text(encoding="utf-8")


def test_the_mutex_model_rejects_two_holders(tmp_path, monkeypatch) -> None:
    monkeypatch.chdir(tmp_path)
    Path("lock.edn").write_text(example(MODEL_GUIDE, ":f :acquire"))
    [(command, shown)] = transcript(example(MODEL_GUIDE, "--model mutex"))
    assert_shown(shown, invoke(command, codes=[1]))


def test_the_queue_model_names_the_lost_element(tmp_path, monkeypatch) -> None:
    monkeypatch.chdir(tmp_path)
    Path("queue.edn").write_text(example(MODEL_GUIDE, ":f :drain"))
    [(command, shown)] = transcript(example(MODEL_GUIDE, "--model queue"))
    assert_shown(shown, invoke(command, codes=[1]))


@pytest.mark.skipif(not shutil.which("redis-server"), reason="needs redis-server")
def test_a_redis_list_is_valid_until_its_failover_loses_jobs(tmp_path, monkeypatch) -> None:
    monkeypatch.chdir(tmp_path)
    Path("redis_queue.py").write_text(example(MODEL_GUIDE, "TotalQueue()"))
    ports = list(map(str, free_ports(2)))
    server = ["redis-server", "--bind", "127.0.0.1", "--save", "", "--repl-diskless-sync-delay", "0", "--port"]
    commands = [*server, ports[0]], [*server, ports[1]]
    with contextlib.ExitStack() as stack:
        for port, command in zip(ports, commands, strict=True):
            stack.callback(stack.enter_context(subprocess.Popen(command, stdout=subprocess.DEVNULL)).kill)
            eventually(
                lambda port=port: (
                    b"PONG"
                    in subprocess.run(["redis-cli", "-p", port, "PING"], capture_output=True, check=False).stdout
                )
            )
        for command, shown in transcript(example(MODEL_GUIDE, "--model total-queue")):
            if command.startswith("python"):
                subprocess.run([sys.executable, "redis_queue.py", *ports, *command.split()[4:]], check=True, timeout=60)
            else:
                assert_shown(shown, invoke(command, codes=[int("NOT" in shown)]))


def test_the_command_says_where_the_keys_come_from(tmp_path) -> None:
    (tmp_path / "pairs.edn").write_text(
        "{:process 0, :type :invoke, :f :write, :value [5 1]}\n{:process 0, :type :ok, :f :write, :value [5 1]}\n"
        "{:process 0, :type :invoke, :f :read, :value [5 nil]}\n{:process 0, :type :ok, :f :read, :value [5 1]}\n"
    )
    assert example(FORMATS, "keys: from") in invoke("paxoskv check", tmp_path / "pairs.edn")
