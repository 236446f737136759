"""A run that ends without a result leaves no earlier report, and empties nothing else."""

import subprocess
from pathlib import Path

import pytest
from check.formats.jepsen_lines import call
from cli.calling import PROGRAM
from click.testing import CliRunner

from paxoskv.cli import main
from paxoskv.tools.compare import runner
from paxoskv.tools.compare.report import page
from paxoskv.tools.local import launcher

REGISTER = call("write", 1) + call("read", result=1)
QUEUE = call("enqueue", 1) + call("dequeue", result=1)
OUTPUTS = "--html report.html --linearization order.jsonl"


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("good.edn").write_text(REGISTER)
    Path("cut.edn").write_text(REGISTER[:-10])


def run(command):
    return CliRunner().invoke(main, command.split()).exit_code


def sizes():
    return [Path(name).stat().st_size for name in ("report.html", "order.jsonl")]


@pytest.mark.parametrize(
    ("arguments", "code"),
    [("cut.edn", 2), ("missing.edn", 2), ("good.edn --model missing.py:Model", 2), ("good.edn --timeout 1e-9", 3)],
)
@pytest.mark.parametrize(("model", "history"), [("register", REGISTER), ("queue", QUEUE)], ids=["register", "queue"])
def test_a_check_without_a_verdict_empties_the_earlier_outputs(model, history, arguments, code):
    Path("earlier.edn").write_text(history)
    assert run(f"check earlier.edn --model {model} {OUTPUTS}") == 0
    assert all(sizes())
    assert run(f"check {arguments} {OUTPUTS}") == code
    assert sizes() == [0, 0]


def test_the_report_on_transactions_is_emptied_too():
    Path("earlier.edn").write_text(call("txn", "[[:append 1 1]]"))
    assert run("check earlier.edn --html report.html") == 0
    assert run("check cut.edn --html report.html") == 2
    assert not Path("report.html").read_bytes()


@pytest.mark.parametrize(
    "content",
    [
        REGISTER.encode(),
        b'{"client": 1, "kind": "get", "key": "k", "start": 0, "finish": 1, "outcome": "ok", "result": null}\n',
        b'<!doctype html>\n<html lang="en">\n<head>\n<meta charset="utf-8">\n<title>My page</title>',
        b"{\xff\x00",
    ],
    ids=["edn", "jsonl", "page", "binary"],
)
@pytest.mark.parametrize("command", ["check cut.edn --html", "check cut.edn --linearization", "film cut.edn --html"])
def test_a_file_that_is_no_report_is_not_emptied(command, content):
    Path("precious").write_bytes(content)
    assert run(f"{command} precious") == 2
    assert Path("precious").read_bytes() == content


def test_an_earlier_output_that_is_now_the_input_is_not_emptied():
    assert run(f"check good.edn {OUTPUTS}") == 0
    before = sizes()
    Path("link").symlink_to("order.jsonl")
    assert run(f"check link {OUTPUTS}") == 2
    with Path("order.jsonl").open() as stdin:
        done = subprocess.run([*PROGRAM, "check", "-", *OUTPUTS.split()], stdin=stdin, capture_output=True, timeout=60)
    assert b"is also the input file" in done.stderr
    assert sizes() == before


def test_a_film_that_fails_empties_the_earlier_one():
    assert run("film --scenario one-round") == 0
    assert run("film cut.edn") == 2
    assert not Path("film.html").read_bytes()


def interrupt(*arguments):
    raise KeyboardInterrupt


def test_a_comparison_that_measures_nothing_empties_the_earlier_report(monkeypatch):
    Path("report.html").write_text(page._HEAD)
    monkeypatch.setattr(runner, "new_results", interrupt)
    assert run("compare --quick --html report.html") != 0
    assert not Path("report.html").read_bytes()


def test_a_demo_that_does_not_start_empties_the_earlier_report(monkeypatch):
    assert run("check good.edn --html report.html") == 0
    monkeypatch.setattr(launcher, "prepare", interrupt)
    assert run("demo --out .") != 0
    assert not Path("report.html").read_bytes()


def test_an_output_of_the_other_kind_is_not_emptied():
    assert run(f"check good.edn {OUTPUTS}") == 0
    before = sizes()
    assert run("check cut.edn --html order.jsonl --linearization report.html") == 2
    assert sizes() == before
