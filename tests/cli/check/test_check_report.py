"""`paxoskv check --html`."""

import json
from pathlib import Path

import pytest
from check import reading_reports
from check.report.examples import STALE
from click.testing import CliRunner, Result

from paxoskv.check import History, write_jsonl
from paxoskv.cli import main


def run(*arguments: str) -> Result:
    return CliRunner().invoke(main, ["check", *arguments], catch_exceptions=False)


@pytest.fixture
def history(tmp_path: Path) -> str:
    """The path of a history with a stale read."""
    write_jsonl(tmp_path / "history.jsonl", History(STALE))
    return str(tmp_path / "history.jsonl")


def test_the_report_is_written_and_named(history: str, tmp_path: Path) -> None:
    page = tmp_path / "out.html"
    done = run(history, "--html", str(page))
    assert done.exit_code == 1
    assert f"report: {page}" in done.stdout
    report = reading_reports.read(page)
    assert (report.data["verdict"], report.data["source"]) == ("illegal", history)
    assert "--html report.html" in run(history).stdout, "a violation suggests --html"
    done = run(history, "--html", str(page), "--json")
    assert json.loads(done.stdout)["report"] == str(page)


def test_an_invalid_report_path_is_refused_before_checking(history: str, tmp_path: Path) -> None:
    for path in (tmp_path / "nowhere" / "out.html", tmp_path):
        done = run(history, "--html", str(path))
        assert done.exit_code == 2
        assert "--html" in done.stderr
        assert not done.stdout


@pytest.mark.skipif(not Path("/dev/full").exists(), reason="needs /dev/full to simulate a full disk")
def test_the_verdict_is_printed_even_if_the_disk_is_full(history: str, tmp_path: Path) -> None:
    done = run(history, "--html", "/dev/full")
    assert done.exit_code == 1
    assert "/dev/full: No space" in done.stderr
    assert "NOT linearizable" in done.stdout
    assert "report: " not in done.stdout
    write_jsonl(tmp_path / "right.jsonl", History(STALE[:2]))
    assert run(str(tmp_path / "right.jsonl"), "--html", "/dev/full").exit_code == 2
