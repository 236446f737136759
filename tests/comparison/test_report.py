"""The published report and figures match the raw results."""

import shutil
from pathlib import Path

import pytest
from click.testing import CliRunner
from harness.manual import assert_generated

from comparison import headline, published
from comparison.__main__ import RESULTS, main
from paxoskv.tools.compare.results import Results


def test_the_published_run_is_one_complete_run_of_a_clean_commit():
    results = Results.load(RESULTS)
    assert results.complete
    for run in (results.about, *results.about.get("resumed", ())):
        assert (run["commit"], run["clean"], run.get("again")) == (results.about["commit"], True, None)
    assert {record["scenario"] for record in results.records} == set(published.SCENARIOS)
    assert set(results.about["systems"]) == set(published.SYSTEMS)
    for figure in published.FIGURES:
        assert {figure.cell(results, system).rounds for system in figure.systems} == {figure.rounds}


def test_the_published_files_match_the_raw_results():
    results = Results.load(RESULTS)
    for page, blocks in headline.blocks(results).items():
        for name, text in blocks.items():
            assert_generated(page, name, text)


@pytest.mark.parametrize(
    ("source", "option", "text"),
    [
        (Path(__file__).with_name("recorded.json"), "--render", "| paxoskv (leaderless) |"),
        (RESULTS, "--predict", "Extrapolated, not measured"),
        (RESULTS, "--render", "| Over etcd |"),
    ],
    ids=["released results", "extrapolation", "ratios"],
)
def test_saved_results_are_rendered(tmp_path, source, option, text):
    result = CliRunner().invoke(main, [option, "--out", str(shutil.copy(source, tmp_path))], catch_exceptions=False)
    assert result.exit_code == 0
    assert text in (tmp_path / "README.md").read_text()
