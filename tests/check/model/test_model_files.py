"""`--model file.py:Class`."""

import json
import subprocess
import sys
from pathlib import Path

import pytest
from click.testing import CliRunner
from harness.examples import commands, invoke
from harness.manual import example

from check.formats.jepsen_lines import call
from paxoskv.check import ModelError
from paxoskv.check.models import load_model
from paxoskv.cli import main

CASES = Path(__file__).parents[1] / "model_cases"
GUIDE = "docs/guides/write-a-model.md"
OWN = "from paxoskv.check.models import Queue\nclass Own(Queue):\n    name = {!r}\n"


@pytest.fixture(autouse=True)
def keep_path(monkeypatch):
    monkeypatch.setattr(sys, "path", list(sys.path))


def test_the_guides_model_checks_a_history_of_maps(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("accounts.py").write_text(example(GUIDE, "class Accounts"))
    [command] = commands(example(GUIDE, "--model accounts.py"))

    def run(history, *arguments, code):
        Path("history.edn").write_text(history)
        return invoke(command, *arguments, codes=[code])

    good = (CASES / "map-result-never-equals-dict.good.edn").read_text()
    run(good, code=0)
    run(good, "--initial", "{0 70, 1 30}", code=1)
    assert "read() -> {0 45, 1 50} by client 2 (lines 2 to 4" in run(example(GUIDE, ":f :transfer"), code=1)
    assert "Longest valid order" in Path("report.html").read_text(encoding="utf-8")


def test_a_file_name_may_be_taken_or_not_be_an_identifier(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name in ("json.py", "a/json.py", "b: é/my-model.v2.py", "./no-extension"):
        Path(name).parent.mkdir(exist_ok=True)
        Path(name).write_text(OWN.format(name), encoding="utf-8")
        assert load_model(f"{name}:Own").name == name
    assert sys.modules["json"] is json


@pytest.mark.parametrize(
    ("source", "message"),
    [
        (None, "there is no file /.*model.py"),
        (OWN.replace("Own", "Other"), r"'Own'.*Other$"),
        ("\ndef", r"SyntaxError: .*model.py, line 2"),
        ("\n1 / 0", r"ZeroDivisionError: .*\(model.py, line 2\)"),
        ("raise SystemExit(0)", "SystemExit"),
        ("from . import sibling", "relative imports"),
        ("from paxoskv.check import Model\nclass Own(Model):\n    initial = int", "does not define step"),
    ],
    ids=range(7),
)
def test_a_file_that_cannot_be_loaded_is_explained(tmp_path, source, message):
    if source is not None:
        (tmp_path / "model.py").write_text(source.format(""))
    with pytest.raises(ModelError, match=message):
        load_model(f"{tmp_path}/model.py:Own")


@pytest.mark.parametrize("files", [["history.edn"], ["history.edn"] * 2], ids=["keys", "files"])
def test_workers_get_the_model_its_siblings_and_the_initial_value(tmp_path, files):
    (tmp_path / "models").mkdir()
    (tmp_path / "models" / "sibling.py").write_text(OWN.format(""))
    (tmp_path / "models" / "queue.py").write_text("import sibling\nclass Mine(sibling.Own): pass\n")
    results = ("{:a true}", '{"a" true}')
    text = "".join(call("dequeue", result=result, extra=f", :key {key}") for key, result in enumerate(results))
    (tmp_path / "history.edn").write_text(text)
    options = ["--model", "models/queue.py:Mine", "--initial", "[{:a true}]", "--jobs", "2", "--json", "--exhaustive"]
    command = [sys.executable, "-m", "paxoskv", "check", *files, *options]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, check=False)
    assert (done.returncode, done.stderr) == (1, b"")
    outputs = [json.loads(line)["keys"] for line in done.stdout.splitlines()]
    assert [[key["verdict"] for key in keys] for keys in outputs] == [["ok", "illegal"]] * len(files)
    assert outputs[0][1]["counterexample"]["state"] == "[{:a true}]"


def run_source(tmp_path, source, *arguments):
    (tmp_path / "model.py").write_text(f"import sys\nfrom paxoskv.check.models import Queue\n{source}")
    (tmp_path / "history.edn").write_text("".join(call("enqueue", 1, extra=f", :key {key}") for key in (1, 2)))
    return ["check", "--model", f"{tmp_path}/model.py:Own", str(tmp_path / "history.edn"), "--json", *arguments]


NOISY = """print("loading")
class Own(Queue):
    def step(self, state, operation):
        print("stepping")
        yield state
"""
MUTATING = """class Box: pass
class Own(Queue):
    initial = Box
    def step(self, state, operation):
        state.last = operation.argument
        yield state
"""
EXITING_STATE = """class State:
    def __hash__(self): return 0
    def __eq__(self, other): sys.exit()
class Own(Queue):
    initial = State
    def is_read_only(self, operation): return True
    def step(self, state, operation): yield State()
"""


@pytest.mark.parametrize(
    ("source", "message"), [(MUTATING, "changed the state"), (EXITING_STATE, "SystemExit")], ids=["mutates", "exits"]
)
def test_a_faulty_model_in_a_file_is_an_error(tmp_path, source, message):
    done = CliRunner().invoke(main, run_source(tmp_path, source))
    assert done.exit_code == 2
    assert message in done.stdout


def test_what_a_model_prints_goes_to_standard_error(tmp_path):
    done = CliRunner().invoke(main, run_source(tmp_path, NOISY))
    assert json.loads(done.stdout)["verdict"] == "ok"
    assert done.stderr.startswith("loading\nstepping\n")


def test_what_a_model_prints_in_a_worker_goes_to_standard_error(tmp_path):
    command = [sys.executable, "-m", "paxoskv", *run_source(tmp_path, NOISY, "--jobs", "2")]
    done = subprocess.run(command, capture_output=True, check=True)
    assert json.loads(done.stdout)["verdict"] == "ok"
    assert b"stepping" in done.stderr
