"""Verdicts, outages and report formats."""

import copy
import io
from xml.etree import ElementTree

import pytest
from rich.console import Console

from paxoskv.tools.compare import runner, scenarios
from paxoskv.tools.compare.report import conclusion, content, page, svg, terminal, verdict
from paxoskv.tools.compare.scenario import Pace
from paxoskv.tools.compare.scenarios.failure import measure_outage
from paxoskv.tools.compare.series import Series
from paxoskv.tools.compare.tables import Cell

WRITES = {"mix": "writes", "connections": "shared", "clients": 16}


@pytest.fixture(scope="module")
def empty_results(tmp_path_factory):
    """Shared, because describing the machine runs two small benchmarks."""
    return runner.new_results(runner.Plan([], [], 3, Pace(), tmp_path_factory.mktemp("report")))


@pytest.fixture
def results(empty_results):
    found = copy.deepcopy(empty_results)
    found.about["systems"] = {
        "leaderless": {"title": "Paxos mode"},
        "raft": {"title": "Raft mode", "election_s": [0.4, 0.8]},
    }
    return found


def add(results, scenario, point, figure, paxos, raft, **data):
    for system, values in (("leaderless", paxos), ("raft", raft)):
        for repeat, value in enumerate(values):
            trial = {"scenario": scenario, "system": system, "repeat": repeat}
            results.records.append(trial | {"point": point, "data": {figure: value, **data}})
    return content.sections(results, scenarios.ALL.values())


@pytest.mark.parametrize(
    ("figure", "paxos", "raft", "winner"),
    [
        ("ops_per_s", [120, 121, 122], [100, 101, 102], "paxos"),
        ("ops_per_s", [100, 101, 102], [120, 121, 122], "raft"),
        ("p99_ms", [120, 121, 122], [100, 101, 102], "raft"),
        ("ops_per_s", [90, 200, 210], [100, 101, 102], None),
        ("ops_per_s", [105, 106, 107], [100, 101, 102], None),
        ("ops_per_s", [60, 120, 240], [100, 200, 400], "raft"),
        ("ops_per_s", [105, 200, 200], [100] * 3, None),
        ("ops_per_s", [105] + [200] * 4, [100] * 5, "paxos"),
        ("ops_per_s", [200] * 7 + [90], [100] * 8, "paxos"),
        ("ops_per_s", [200] * 6 + [90] * 2, [100] * 8, None),
        ("ops_per_s", [200, 201], [100, 101], None),
        ("ops_per_s", [200], [100], None),
        ("ops_per_s", [200, 201], [100], None),
        ("ops_per_s", [0, 0], [0, 0], None),
    ],
)
def test_a_mode_wins_only_beyond_the_noise(results, figure, paxos, raft, winner):
    [finding] = verdict.findings(add(results, "clients", WRITES, figure, paxos, raft))
    assert finding.winner == winner


@pytest.mark.parametrize(
    ("paxos", "raft", "text"),
    [
        ([100, 100, 300], [200, 400, 400], "2.00 (1.33\N{EN DASH}4.00), wins"),
        ([100, 100, 800], [200, 400, 400], "2.00 (0.50\N{EN DASH}4.00), undecided"),
        ([0, 10, 0], [500, 500, 500], "0 against 500, wins"),
        ([500, 500, 500], [0, 10, 0], "500 against 0, loses"),
        ([0, 0, 0], [0, 0, 0], "0 against 0, ties"),
        ([10, 10, 10], [20, 20, 20], "2.00, ties"),
        ([None, 100, 200, 300, 1], [1, 200, 400, 600], "2.00, wins"),
        ([None, 100, 200], [1, 200, 400], "2.00, undecided"),
        ([100], [200], "2.00"),
    ],
)
def test_the_summary_pairs_rounds_and_respects_zeros_and_the_resolution(results, paxos, raft, text):
    sections = add(results, "failure", {"fault": "pause"}, "nobody_ms", paxos, raft)
    assert verdict.summary(sections).rows == [["Node failure: outage in ms", "node paused", text]]
    assert "Raft mode 0.4 to 0.8 s" in sections[0].notes[0]


@pytest.mark.parametrize(("count", "dropped"), [(1, 0), (5, 0), (7, 0), (8, 1), (11, 2), (20, 5), (25, 7)])
def test_the_interval_is_that_of_the_sign_test(count, dropped):
    assert verdict.Interval.of(range(count))[1:] == (dropped, count - 1 - dropped)


@pytest.mark.parametrize(
    ("paxos", "outcome"),
    [
        ([88, 95, 97, 104, 112], "ties"),
        ([70, 95, 97, 104, 112], "undecided"),
        ([70, 92, 95, 96, 97, 104, 112, 140], "ties"),
        ([70, 80, 85, 86, 87, 88, 95, 140], "loses"),
    ],
)
def test_more_rounds_decide_what_outliers_left_open(paxos, outcome):
    rival = Series(dict.fromkeys(range(8), 100))
    assert verdict.compare(Series(dict(enumerate(paxos))), rival, "higher").outcome == outcome


def test_the_samples_of_an_interrupted_trial_name_no_winner(results):
    results.skipped = ["clients, raft, round 3"]
    [finding] = verdict.findings(add(results, "clients", WRITES, "ops_per_s", [200] * 3, [100] * 3))
    assert (finding.paxos, finding.winner, finding.undisturbed_rounds) == (200, None, 2)


def test_the_json_keeps_the_plain_ratio_beside_the_advantage(results):
    [finding] = verdict.findings(add(results, "clients", WRITES, "p99_ms", [10, 10, 10], [40, 40, 40]))
    assert (finding.ratio["median"], finding.advantage["median"]) == (0.25, 4.0)


def printed(results, sections, **options):
    results.about["machine"]["other_cpu_share"] = 0.0
    console = Console(file=io.StringIO(), width=200)
    terminal.render(console, results, sections, **options)
    return console.file.getvalue()


def test_the_conclusion_groups_situations_by_outcome_with_all_ratios_pointing_one_way(results):
    add(results, "clients", WRITES | {"clients": 256}, "ops_per_s", [800] * 3, [1000] * 3)
    add(results, "failure", {"fault": "kill"}, "nobody_ms", [0] * 3, [20] * 3)
    add(results, "failure", {"fault": "pause"}, "nobody_ms", [50] * 3, [500] * 3)
    add(results, "throttled", {"rate": 1000}, "p99_ms", [15] * 3, [60] * 3)
    add(results, "more-nodes", {"nodes": 9}, "estimated_ops_per_s", [900] * 3, [])
    add(results, "more-nodes", {"nodes": 3}, "separate_ops_per_s", [], [900] * 3, separate_clusters=3)
    assert [[row[0], *row[2:]] for row in conclusion.rows(conclusion.of_modes(results))] == [
        ["wins", "50", "500", "10"],
        ["", "15", "60", "4.00"],
        ["ties", "0", "20", ""],
        ["loses", "800", "1,000", "0.80"],
        ["is not the cause", "900", "900", "1.00, ties"],
    ]


def test_the_report_ends_with_the_conclusion_and_has_the_rest_on_request(results):
    add(results, "clients", WRITES, "ops_per_s", [1] * 3, [1] * 3, errors={"unavailable": 7})
    sections = add(results, "throttled", {"rate": 1000}, "p99_ms", [15] * 3, [60] * 3)
    brief, full = (printed(results, sections, with_details=each) for each in (False, True))
    assert full.split()[-3:] == ["15", "60", "4.00"]
    assert ("Writes per second" in brief, "Writes per second" in full) == (False, True)
    assert all(each in brief for each in ("4.00", "--details", "timeout is 400 ms", "Paxos mode 21, Raft mode 21"))


def test_a_run_without_a_conclusion_prints_its_tables_and_one_round_names_no_winner(results):
    text = printed(results, add(results, "clients", WRITES, "ops_per_s", [900], [100]), with_details=False)
    assert text.split()[-3:] == ["16", "clients", "9.00"]
    assert "name no winner" in text
    assert "own connections" not in text


@pytest.mark.parametrize(
    ("before", "during", "words"),
    [(0.5, 0.0, "50% of the CPU before the run"), (0.0, 0.4, "in 1 of 2 trials (at most 40%)"), (None, 0.02, None)],
)
def test_the_text_and_the_page_warn_of_a_busy_machine(results, before, during, words):
    results.about["machine"]["other_cpu_share"] = before
    results.done = [
        {"scenario": "clients", "system": "raft", "repeat": repeat, "other_cpu_share": share}
        for repeat, share in enumerate([during, 0.0])
    ]
    sections = add(results, "clients", WRITES, "ops_per_s", [1, 2], [1, 2])
    console = Console(file=io.StringIO(), width=10_000)
    terminal.render(console, results, sections)
    for text in (console.file.getvalue(), page.render(results, sections)):
        assert ("The machine was busy" in text) == bool(words)
        assert (words or "at most 2% of the CPU in any trial") in text


def test_a_mode_that_was_not_measured_does_not_lose(results):
    assert verdict.summary(add(results, "clients", WRITES, "ops_per_s", [100], [])) is None


def test_failed_calls_are_reported(results):
    [section] = add(results, "clients", WRITES, "ops_per_s", [1, 2], [], errors={"unavailable": 7})
    assert section.notes == ["Failed calls in all rounds: Paxos mode 14."]


@pytest.mark.parametrize(
    ("successes", "outage_ms", "unfinished"),
    [([0] * 50 + [1] * 150, 0, False), ([1] * 100 + [0] * 30 + [1] * 70, 300, False), ([1] * 100, 1000, True)],
)
def test_an_outage_is_the_longest_gap_after_the_fault(successes, outage_ms, unfinished):
    assert measure_outage(successes, 1.0, 2.0) == {"nobody_ms": outage_ms, "unfinished": unfinished}


def test_a_cell_shows_the_median_and_range():
    assert str(Cell.of([12345, 999.9, 20000])) == "12,300 (1,000\N{EN DASH}20,000)"


@pytest.mark.parametrize("values", [[0, 0], [1, 1], [0.01, 1e6]])
def test_plots_stay_inside_their_canvas(results, values):
    add(results, "clients", WRITES | {"clients": 1}, "ops_per_s", values, [])
    [section] = add(results, "clients", WRITES, "ops_per_s", values, values)
    root = ElementTree.fromstring(svg.plot(section.tables[0], ["leaderless", "raft"]))
    *_, width, height = map(float, root.get("viewBox").split())
    points = [(each.get("x", each.get("cx")), each.get("y", each.get("cy"))) for each in root]
    assert all(0 <= float(x) <= width and 0 <= float(y) <= height for x, y in points if x)
    assert "Raft mode" in "".join(root.itertext())


@pytest.mark.parametrize(
    ("builds", "words"),
    [
        (("compiled", "compiled"), "its compiled build."),
        (("interpreted", None), "its interpreted build."),
        (("interpreted", "compiled"), "except where a title says compiled"),
    ],
)
def test_the_page_names_the_build_if_the_results_record_it(results, builds, words):
    assert "build" not in page.render(results, [])
    for system, build in zip(results.about["systems"].values(), builds, strict=True):
        system["build"] = build
    assert words in page.render(results, [])


def test_the_page_escapes_html(results):
    results.about["systems"]["raft"]["title"] = "<script>"
    results.failures.append({"scenario": "clients", "system": "raft", "repeat": 0, "text": "<script>"})
    html = page.render(results, add(results, "clients", WRITES, "ops_per_s", [1], [2]))
    assert "<script>" not in html
    assert "round 1 failed: &lt;script&gt;" in html
