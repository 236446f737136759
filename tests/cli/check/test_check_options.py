"""`paxoskv check` with several files, models, limits and progress."""

import contextlib
import json
import os
import pty
import shlex
import subprocess
import sys
from pathlib import Path

import pytest
from check.formats.jepsen_lines import call
from click.testing import CliRunner, Result

from paxoskv.check.models import BUILT_IN
from paxoskv.cli import main

CASES = Path(__file__).parents[2] / "check" / "reader_cases"
GOOD = str(CASES / "nemesis-without-time.good.edn")
BAD = str(CASES / "equal-times.bad.edn")
MUTEX = str(CASES / "mutex.good.edn")
COMMAND = [sys.executable, "-m", "paxoskv", "check"]
MODELS = """
import os
from paxoskv.check import Model

class Sum(Model):
    def initial(self):
        return 0
    def step(self, state, operation):
        if operation.may_return(sum(operation.argument)):
            yield state

class Dying(Sum):
    def step(self, state, operation):
        os._exit(9)
"""


def run(*arguments: str, text: str = "") -> Result:
    return CliRunner().invoke(main, ["check", *arguments], input=text)


@pytest.mark.parametrize("name", sorted(path.name for path in CASES.iterdir()))
def test_each_case_gets_the_verdict_in_its_name(name: str) -> None:
    stem, verdict, _ = name.split(".")
    flags = [f"--model={model}" for model in BUILT_IN if f"{stem}-".startswith(f"{model}-")]
    flags += ["--initial", "0"] if stem == "register-starts-at-zero" else []
    done = run(str(CASES / name), *flags)
    assert done.exit_code == {"good": 0, "bad": 1}[verdict], done.output


@pytest.mark.parametrize("jobs", ["1", "2"])
def test_files_are_checked_separately_and_reported_in_order(jobs: str) -> None:
    done = run("--json", "--jobs", jobs, MUTEX, BAD, GOOD)
    found = [(each["file"], each.get("verdict") or each["error"]) for each in map(json.loads, done.stdout.splitlines())]
    assert found == [(MUTEX, "unreadable"), (BAD, "illegal"), (GOOD, "ok")]
    assert done.exit_code == 1


@pytest.mark.parametrize(("files", "code"), [((GOOD, GOOD), 0), (("-", GOOD), 3), ((MUTEX, "-"), 2), ((BAD, MUTEX), 1)])
def test_the_most_serious_outcome_sets_the_exit_code(files: tuple[str, ...], code: int) -> None:
    done = run(*files, text="0 :invoke :write 1\n")
    assert done.exit_code == code
    assert f"2 files: {files.count(GOOD)} linearizable, {files.count(BAD)} not" in done.stdout


def test_every_output_form_counts_ignored_entries() -> None:
    assert "ignored nemesis entries: 1" in run(GOOD).stdout
    assert "ignored nemesis entries: 1" in run(GOOD, BAD).stdout
    assert json.loads(run("--json", GOOD).stdout)["ignored"] == {"nemesis entries": 1}


@pytest.mark.parametrize(
    ("text", "value"),
    [
        (call("read", result=0) + call("write", 0), "0"),
        (call("cas", '["a b" 1]'), '"a b"'),
        (call("read", result="[1 2]") + call("append", 3), "[1 2]"),
        (call("read", result='"1"') + call("append", '"b"'), '"1"'),
        (call("read", result=5) + call("add", 1), "5"),
        ('{"client": 1, "kind": "get", "start": 0, "finish": 1, "result": "a b"}', "a b"),
    ],
    ids=["register", "cas", "list", "string", "counter", "jsonl"],
)
def test_the_suggested_initial_value_makes_the_history_pass(text: str, value: str) -> None:
    done = run("-", text=text)
    assert done.exit_code == 1
    assert f"--initial {shlex.quote(value)}\n" in done.stdout
    assert run("-", "--initial", value, text=text).exit_code == 0


def test_no_initial_value_is_suggested_if_a_violation_would_remain() -> None:
    done = run("-", text=call("read", result=0) + call("write", 1) + call("read", result=0))
    assert done.exit_code == 1
    assert "--initial" not in done.stdout


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ([GOOD, BAD, "--html", os.devnull], "--html needs a single FILE"),
        (["-", "-"], "only once"),
        ([GOOD, "--model", "stack"], "one of auto, register"),
        ([GOOD, "--model", "no_such_module:Model"], "cannot load model"),
        ([GOOD, "--model", "mutex"], "line 1: the mutex model"),
        ([MUTEX, "--model", "mutex", "--initial", "1"], "locked or unlocked"),
        ([str(CASES / "numbers-as-values.good.jsonl"), "--model", "set"], "needs Jepsen entries"),
        ([GOOD, "--timeout", "nan"], "--timeout"),
    ],
)
def test_bad_usage_is_explained(arguments: list[str], message: str) -> None:
    done = run(*arguments)
    assert done.exit_code == 2
    assert message in done.stderr


def test_a_model_violation_has_a_counterexample_and_a_report(tmp_path: Path) -> None:
    page = tmp_path / "report.html"
    done = run(str(CASES / "queue.bad.edn"), "--model", "queue", "--json", "--html", str(page))
    assert json.loads(done.stdout)["keys"][0]["counterexample"]
    assert "dequeue" in page.read_text(encoding="utf-8")


@pytest.mark.parametrize(
    ("model", "code", "expected"), [("Sum", 1, ["ok", "illegal", "model-error"]), ("Dying", 3, ["unknown"] * 3)]
)
def test_a_user_model_runs_in_workers(tmp_path: Path, model: str, code: int, expected: list[str]) -> None:
    (tmp_path / "mine.py").write_text(MODELS)
    files = {"a": call("sum", "[1 2]", 3), "b": call("sum", "[1 2]", 4), "c": call("sum", 1)}
    for name, text in files.items():
        (tmp_path / name).write_text(text)
    command = [*COMMAND, *files, "--model", f"mine:{model}", "--jobs", "2", "--json"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, check=False)
    assert (done.returncode, done.stderr) == (code, b"")
    assert [each.get("verdict") or each["error"] for each in map(json.loads, done.stdout.splitlines())] == expected


@pytest.mark.parametrize("timeout", ["1e-9", "0.3"])
def test_a_timeout_leaves_the_verdict_undecided(timeout: str) -> None:
    # The elements repeat, so the queue needs a search.
    concurrent = "".join(f"{at} :{kind} :enqueue {at % 39}\n" for kind in ("invoke", "ok") for at in range(40))
    text = concurrent + "0 :invoke :dequeue nil\n0 :ok :dequeue 99\n"
    done = run("-", "--model", "queue", "--timeout", timeout, text=text)
    assert done.exit_code == 3
    assert done.stdout.splitlines()[-1].startswith("undecided: timed out")


@pytest.mark.skipif(sys.platform != "linux", reason="needs RLIMIT_AS and /proc")
def test_running_out_of_memory_is_reported_and_the_next_file_is_checked(tmp_path: Path) -> None:
    large = tmp_path / "large.edn"
    large.write_text(call("write", '"' + "x" * 20_000_000 + '"', "nil"))
    script = """
import pathlib, resource, paxoskv.cli.check
used = int(pathlib.Path("/proc/self/statm").read_text().split()[0]) * resource.getpagesize()
resource.setrlimit(resource.RLIMIT_AS, (used + 30_000_000,) * 2)
paxoskv.cli.main()
"""
    done = subprocess.run([sys.executable, "-c", script, "check", large, GOOD], capture_output=True, check=False)
    assert (done.returncode, done.stderr) == (3, b"")
    assert b"undecided: out of memory" in done.stdout
    assert b"1 linearizable" in done.stdout


def test_a_terminal_shows_progress() -> None:
    controller, terminal = pty.openpty()
    environment = os.environ | {"TERM": "xterm", "COLUMNS": "100"}
    shown = b""
    with subprocess.Popen([*COMMAND, GOOD], stdout=subprocess.DEVNULL, stderr=terminal, env=environment):
        os.close(terminal)
        with contextlib.suppress(OSError):  # Linux reports a closed terminal as EIO.
            while data := os.read(controller, 4096):
                shown += data
    os.close(controller)
    assert b"checking: 1 of 1 keys" in shown
