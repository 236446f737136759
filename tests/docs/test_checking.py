"""The examples in the checker's guides behave as described."""

import io
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from paxoskv.check import Verdict, check, read

GUIDES = Path(__file__).parents[2] / "docs" / "guides"
TEXT = "".join((GUIDES / name).read_text(encoding="utf-8") for name in ("check-a-history.md", "write-a-model.md"))
RIGHT = """
import threading


class Store:
    def __init__(self):
        self.values = {}

    def put(self, key, value):
        self.values[key] = value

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
CACHED = """
class Store:
    def __init__(self):
        self.values, self.cache, self.reads = {}, {}, 0

    def put(self, key, value):
        self.values[key] = value

    def get(self, key):
        self.reads += 1
        if self.reads % 3 == 0 or key not in self.cache:
            self.cache[key] = self.values.get(key)
        return self.cache[key]
"""


def block(language: str, after: str) -> str:
    """Return the first code block in this language that follows the text `after`."""
    found = re.search(rf"```{language}\n(.*?)```", TEXT[TEXT.index(after) :], re.DOTALL)
    assert found is not None
    return found[1]


def run(folder: Path, store: str) -> "subprocess.CompletedProcess[str]":
    """Run the guide's example test against this store's source."""
    (folder / "store.py").write_text(store)
    return run_pytest(folder, block("python", "<!-- test_store.py -->"))


def run_pytest(folder: Path, source: str) -> "subprocess.CompletedProcess[str]":
    """Run `source` as a test file."""
    (folder / "test_example.py").write_text(source)
    (folder / "pytest.ini").write_text("[pytest]\n")
    command = [sys.executable, "-m", "pytest", "-q", "-p", "no:cacheprovider", f"--basetemp={folder / 'tmp'}"]
    # On CI, pytest repeats the whole failure message in its summary.
    environment = {name: value for name, value in os.environ.items() if name not in ("CI", "BUILD_NUMBER")}
    return subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True, check=False)


@pytest.mark.extended
def test_the_example_passes_for_a_correct_store(tmp_path: Path) -> None:
    done = run(tmp_path, RIGHT)
    assert done.returncode == 0, done.stdout


@pytest.mark.extended
def test_the_example_fails_for_a_caching_store_with_an_explanation_and_a_report(tmp_path: Path) -> None:
    done = run(tmp_path, CACHED)
    assert done.returncode == 1
    assert done.stdout.count("the history is not linearizable\n") == 1, "the verdict is printed once"
    assert "but before it began put" in done.stdout
    (report,) = re.findall(r"^report: (.*)$", done.stdout, re.MULTILINE)
    assert Path(report).is_relative_to(tmp_path / "tmp")
    assert "Not linearizable" in Path(report).read_text(encoding="utf-8")
    with Path(report).with_suffix(".jsonl").open("rb") as file:
        assert check(read(file)).verdict is Verdict.ILLEGAL


@pytest.mark.extended
def test_the_model_example_finds_the_race(tmp_path: Path) -> None:
    # The race is real, so a run in which the threads happen not to overlap is correct and passes.
    for _ in range(10):
        done = run_pytest(tmp_path, block("python", "## Find a race"))
        if done.returncode:
            break
    assert done.returncode == 1, done.stdout
    assert re.search(r"cannot follow:\n +take\(\) -> \d+", done.stdout)
    (report,) = re.findall(r"^report: (.*)$", done.stdout, re.MULTILINE)
    assert "Longest valid order" in Path(report).read_text(encoding="utf-8")


@pytest.mark.extended
def test_the_model_example_passes_with_a_lock(tmp_path: Path) -> None:
    done = run_pytest(tmp_path, block("python", "## Find a race") + LOCKED)
    assert done.returncode == 0, done.stdout


def test_the_json_example_is_a_valid_history() -> None:
    history = read(io.BytesIO(block("json", "From other languages").encode()))
    assert check(history).verdict is Verdict.OK
    assert (len(history), len(history.faults)) == (3, 1)


def test_the_library_example_runs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "history.jsonl").write_text(block("json", "From other languages"))
    exec(compile(block("python", "## Use the library"), "check-a-history.md", "exec"), {})
    assert (tmp_path / "report.html").exists()
