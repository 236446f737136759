"""The examples in the guide to checking transactions behave as described."""

import contextlib
import io

import pytest
from harness.examples import assert_shown, invoke, run_pytest, transcript
from harness.manual import example

from paxoskv.check import check_transactions, read_transactions

GUIDE = "docs/guides/check-transactions.md"


def test_the_commands_and_the_library_example_print_what_the_guide_shows(tmp_path, capsys):
    (tmp_path / "skew.edn").write_text(example(GUIDE, ":f :txn"))
    with contextlib.chdir(tmp_path):
        for command, shown in transcript(example(GUIDE, "$ paxoskv check skew.edn")):
            assert_shown(shown, invoke(command, codes=[1 if "NOT" in shown else 0]))
        exec(example(GUIDE, "write_html("), {})
    assert capsys.readouterr().out.startswith("G2-item ['T1 precedes T2")


def test_the_json_lines_example_is_valid():
    history = read_transactions(io.BytesIO(example("docs/reference/history-format.md", '"kind": "txn"').encode()))
    assert check_transactions(history).confirmed


@pytest.mark.extended
def test_the_example_passes_for_sqlite(tmp_path):
    done = run_pytest(tmp_path, example(GUIDE, "def test_sqlite"))
    assert done.returncode == 0, done.stdout


@pytest.mark.extended
def test_the_example_fails_if_some_commits_are_rolled_back(tmp_path):
    source = example(GUIDE, "def test_sqlite")
    done = run_pytest(tmp_path, source.replace('"COMMIT"', '"COMMIT" if rng.random() < 0.9 else "ROLLBACK"'))
    assert (done.returncode, "NOT strictly serializable" in done.stdout) == (1, True), done.stdout
