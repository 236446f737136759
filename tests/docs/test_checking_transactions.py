"""The examples in the guide to checking transactions behave as described."""

import contextlib
import io
import re
import shlex

import pytest
from click.testing import CliRunner
from docs.test_checking import GUIDES, run_pytest

from paxoskv.check import check_transactions, read_transactions
from paxoskv.cli import main

TEXT = (GUIDES / "check-transactions.md").read_text(encoding="utf-8")


def block(language, after, text=TEXT):
    return re.search(rf"```{language}\n(.*?)```", text[text.index(after) :], re.DOTALL)[1]


def test_the_commands_and_the_library_example_print_what_the_guide_shows(tmp_path, capsys):
    (tmp_path / "skew.edn").write_text(block("clojure", "## Check a file"))
    with contextlib.chdir(tmp_path):
        for example in block("console", "## Check a file").split("$ paxoskv ")[1:]:
            command, shown = example.split("\n", 1)
            pattern = ".*".join(map(re.escape, shown.split("...\n")))
            assert re.fullmatch(pattern, CliRunner().invoke(main, shlex.split(command)).stdout, re.DOTALL)
        exec(block("python", "## Use the library"), {})
    assert capsys.readouterr().out.startswith("G2-item ['T1 precedes T2")


def test_the_json_lines_example_is_valid():
    reference = (GUIDES.parent / "reference" / "history-format.md").read_text(encoding="utf-8")
    history = read_transactions(io.BytesIO(block("json", "## Transactions\n", reference).encode()))
    assert check_transactions(history).confirmed


@pytest.mark.extended
def test_the_example_passes_for_sqlite(tmp_path):
    done = run_pytest(tmp_path, block("python", "<!-- test_sqlite.py -->"))
    assert done.returncode == 0, done.stdout


@pytest.mark.extended
def test_the_example_fails_if_some_commits_are_rolled_back(tmp_path):
    source = block("python", "<!-- test_sqlite.py -->")
    done = run_pytest(tmp_path, source.replace('"COMMIT"', '"COMMIT" if rng.random() < 0.9 else "ROLLBACK"'))
    assert (done.returncode, "NOT strictly serializable" in done.stdout) == (1, True), done.stdout
