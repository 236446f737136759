"""The published report and figures match the raw results."""

import shutil
from pathlib import Path

import pytest
from click.testing import CliRunner
from harness.manual import REPOSITORY, assert_generated

from comparison import charts, headline, published
from comparison.__main__ import RESULTS, WORKERS_RESULTS, load_published, main
from paxoskv.tools.compare.results import Results

PLANS = {RESULTS: published.PARTS, WORKERS_RESULTS: [published.WORKERS_PART]}


# Without the workers' results, the pages have no figures for them, which the next test checks.
@pytest.mark.parametrize("path", [RESULTS, *filter(Path.exists, [WORKERS_RESULTS])], ids=lambda path: path.stem)
def test_the_published_run_is_complete_and_measured_one_committed_package(path):
    results, parts = Results.load(path), PLANS[path]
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
    results, workers = load_published()
    for page, blocks in headline.blocks(results, workers).items():
        for name, text in blocks.items():
            assert_generated(page, name, text)
    for name, chart in charts.draw(results).items():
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
