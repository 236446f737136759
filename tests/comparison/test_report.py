"""The published report and figures match the raw results."""

import shutil
from pathlib import Path

import pytest
from click.testing import CliRunner
from harness.manual import REPOSITORY, assert_generated

from comparison import charts, headline
from comparison.__main__ import RESULTS, load_published, main, published_files
from paxoskv.tools.compare.results import Results

PLANS = published_files()


@pytest.mark.parametrize("path", PLANS, ids=lambda path: path.stem)
def test_the_published_run_is_complete_and_measured_one_committed_package(path):
    results, parts = Results.load(path), PLANS[path].parts
    assert headline.is_publishable(results)
    assert (results.complete, results.skipped) == (True, [])
    for run in (results.about, *results.about.get("resumed", ())):
        assert (run["package"], run["clean"], run.get("again")) == (results.about["package"], True, None)
    assert {record["scenario"] for record in results.records} == {part.scenario for part in parts}
    assert set(results.about["systems"]) == {system for part in parts for system in part.systems}
    for part in parts:
        for system in part.systems:
            assert len(list(results.select(part.scenario, system, **part.point))) >= part.rounds, (part, system)


def test_the_published_files_match_the_raw_results():
    runs = load_published()
    for page, blocks in headline.blocks(runs).items():
        for name, text in blocks.items():
            assert_generated(page, name, text)
    for name, chart in charts.draw(runs.faults).items():
        assert (REPOSITORY / name).read_text() == chart, "run python -m comparison --render"


@pytest.mark.parametrize(
    ("source", "option", "text"),
    [
        (Path(__file__).with_name("recorded.json"), "--render", "| paxoskv (leaderless) |"),
        (RESULTS, "--predict", "Extrapolated, not measured"),
        (RESULTS, "--render", "| Advantage over etcd |"),
    ],
    ids=["released results", "extrapolation", "ratios"],
)
def test_saved_results_are_rendered(tmp_path, source, option, text):
    result = CliRunner().invoke(main, [option, "--out", str(shutil.copy(source, tmp_path))], catch_exceptions=False)
    assert result.exit_code == 0
    assert text in (tmp_path / "README.md").read_text()
