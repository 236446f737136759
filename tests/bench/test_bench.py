"""The benchmarks run and report every metric. The measured values are not checked."""

import json
import shutil
import subprocess
import sys
from pathlib import Path
from unittest.mock import Mock

import pytest

from bench import clusters, locks, overload
from paxoskv.tools.compare.load import Load
from paxoskv.tools.compare.scenario import Pace

REPOSITORY = Path(__file__).parents[2]
BATCHES = ["1", "16", "64", "256", "1000"]
# For each benchmark, the rows that it must report at every batch size, and their metrics.
ROWS = {
    "engine": (
        [
            "put, key held",
            "put, key held, cold caches",
            "put, key relayed",
            "put, key taken over",
            "put, fresh key",
            "get",
            "incr, one hot key",
        ],
        ["all_us", "asked_us", "other_us", "all_without_codec_us"],
    ),
    "wire": (
        ["pack puts, 64 bytes", "parse puts, 64 bytes", "pack Proposals, 64 bytes", "parse Proposals, 64 bytes"],
        ["us", "msgpack_us", "times_msgpack"],
    ),
    "storage": (["bare file", "bare file, in a thread", "journal"], ["p50_ms", "p99_ms", "times_bare"]),
}


def run(*arguments: str) -> str:
    done = subprocess.run(
        [sys.executable, "-W", "error", "-m", *arguments], cwd=REPOSITORY, capture_output=True, text=True, timeout=240
    )
    assert done.returncode == 0, done.stderr
    return done.stdout


@pytest.mark.parametrize("name", list(ROWS))
def test_a_quick_run_measures_every_row_at_every_batch_size(name: str, tmp_path: Path) -> None:
    """The engine benchmark also fails if an operation takes an unexpected code path."""
    path = tmp_path / "figures.json"
    printed = run("bench.run", "--only", name, "--quick", "--details", "--save", str(path))
    written = json.loads(path.read_text())
    assert list(written) == ["machine", name]
    rows, measured = ROWS[name]
    for row in rows:
        assert row in printed
        assert list(written[name][row]) == BATCHES
        for cell in written[name][row].values():
            assert all(cell[figure] > 0 for figure in measured)
    if name == "engine":
        assert all(cell["bytes"] > 0 for cell in written[name]["a cached key"].values())


def test_the_checker_is_measured_on_each_kind_of_history() -> None:
    printed = run("bench.run", "--only", "checker", "--quick")
    for row in ("with versions", "values alone", "values alone, 1 % without an answer"):
        assert f"check, {row}" in printed
    assert printed.count("CPU us per operation") == 3, "one table"


def test_a_run_is_compared_with_a_saved_run(tmp_path: Path) -> None:
    """The saved result is divided by 1000, so the new run must look much slower."""
    path = tmp_path / "before.json"
    run("bench.run", "--only", "wire", "--quick", "--save", str(path))
    before = json.loads(path.read_text())
    cell = before["wire"]["pack puts, 64 bytes"]["64"]
    cell["us"] /= 1000
    path.write_text(json.dumps(before))
    printed = run("bench.run", "--only", "wire", "--quick", "--against", str(path))
    [line] = [line for line in printed.splitlines() if "pack puts" in line]
    ratio = float(line.split()[-5])
    assert ratio > 50, line
    assert "compare single runs" in printed


@pytest.mark.skipif(not (REPOSITORY / ".git").exists(), reason="needs a git checkout")
def test_an_earlier_commit_is_interleaved_with_this_one() -> None:
    printed = run("bench.run", "--only", "wire", "--quick", "--rounds", "2", "--against", "HEAD")
    [line] = [line for line in printed.splitlines() if "parse Accepted" in line]
    assert len([part for part in line.split() if part.replace(".", "").isdecimal()]) == 6, "each round has a ratio"
    trees = subprocess.run(["git", "worktree", "list"], cwd=REPOSITORY, capture_output=True, text=True, check=True)
    assert "/bench-" not in trees.stdout, "the worktree is removed"


def test_an_unknown_baseline_is_refused() -> None:
    command = [sys.executable, "-m", "bench.run", "--against", "no-such-thing"]
    done = subprocess.run(command, cwd=REPOSITORY, capture_output=True, text=True, timeout=60)
    assert done.returncode == 2
    assert "nor a commit" in done.stderr


def test_the_profile_names_the_functions_of_the_engine() -> None:
    assert "(accept)" in run("bench.engine_profile", "put, key held", "64")


BUSY_METRICS = ["writes per s", "p99 ms", "slowest ms", "worst ms", "errors"]


@pytest.mark.parametrize(
    ("name", "rows", "row", "cells"),
    [
        (
            "idle",
            1,
            "3 nodes",
            {key: ["value"] for key in ("CPU ms per s", "busiest node's", "connections", "frames per s", "kB per s")},
        ),
        ("cores", 8, "transact on two keys", {count: ["us", "over one"] for count in ("1", "2")}),
        ("leader", 3, "3 replicas, 4 KiB", {name: ["us", "over others", "over Paxos"] for name in ("Paxos", "Raft")}),
        ("filling", 2, "evicting", {key: ["value"] for key in ("keys", "median ms", "slowest ms")}),
        (
            "planned_changes",
            9,
            "grow",
            {mode: ["slowest ms", "worst ms", "p99 ms", "writes", "errors"] for mode in clusters.MODES},
        ),
        ("busy_faults", 4, "throttle", {"paxos": [*BUSY_METRICS, "p99 ratio"], "raft": BUSY_METRICS}),
    ],
)
def test_a_benchmark_that_runs_a_scenario_keeps_its_json_keys(
    name: str, rows: int, row: str, cells: dict[str, list[str]], tmp_path: Path
) -> None:
    run(f"bench.{name}", "--quick", "--json", str(tmp_path / "figures.json"))
    figures = json.loads((tmp_path / "figures.json").read_text())
    assert len(figures) == rows
    assert {column: list(cell) for column, cell in figures[row].items()} == cells
    for cell in (cell for columns in figures.values() for cell in columns.values()):
        assert next(iter(cell.values())) > 0


@pytest.mark.parametrize(("call_s", "errors", "seconds"), [(0, {}, 1), (3, {}, 4), (99, {}, 8), (3, {"failed": 1}, 1)])
def test_an_empty_sample_is_taken_again_for_longer_up_to_a_limit(call_s: int, errors: dict, seconds: int) -> None:
    def measure(trial):
        length = trial.pace.seconds
        trial.record({}, {"operations": int(length > call_s), "errors": errors, "duration_s": length})

    with clusters.scenario_runner() as run_scenario:
        [sample] = run_scenario(Mock(run=measure), Mock(), Pace(1), Load())
    assert sample["duration_s"] == seconds


def test_the_memory_benchmark_reports_the_peak_and_the_rule_for_each_mode(tmp_path: Path) -> None:
    run("bench.memory", "--quick", "--json", str(tmp_path / "figures.json"))
    figures = json.loads((tmp_path / "figures.json").read_text())
    assert [list(row) for row in figures.values()] == [["peak", "rule"]] * 2


def test_failures_after_a_spike_count_as_a_share_of_all_calls() -> None:
    def client(began_unix: float, ok: list[int], failed: list[int], errors: dict[str, int]) -> dict:
        timeline = {"bin_ms": 1000, "ok": ok, "failed": failed, "slowest_ms": [1.0] * len(ok)}
        return {"began_unix": began_unix, "operations": sum(ok), "errors": errors, "timeline": timeline}

    steady = client(0.0, [50, 10, 0, 0], [0, 40, 50, 50], {"deadline exceeded": 140})
    spike = client(1.0, [10], [240], {"deadline exceeded": 195, "too many requests": 45})
    assert overload.summarize(steady, spike, spike_s=1.0, capacity=100.0) == pytest.approx(
        {
            "capacity per s": 100,
            "goodput": 0.2,
            "unknown %": 100 * 335 / 450,
            "refused %": 10,
            "other %": 0,
            "recovery s": 2,
        }
    )


def test_a_waiter_that_retakes_a_lock_overtakes_the_others_and_hands_nothing_over() -> None:
    def turns(*rows: tuple[int, float, float | None]) -> list[locks.Turn]:
        return [locks.Turn(waiter=waiter, arrived=arrived, served=served) for waiter, arrived, served in rows]

    fair = turns((0, 0, 1), (1, 0.1, 2), (2, 0.2, 3), (0, 1.5, 4), (1, 2.5, None))
    greedy = turns((0, 0, 1), (1, 0.1, 4), (2, 0.2, None), (0, 1.5, 2), (0, 2.5, 3))
    assert locks.summarize(fair, 2, 5) == (3, 0)
    assert locks.summarize(fair, 2, 4) == (2, 0)
    assert locks.summarize(greedy, 2, 4) == (0, 2)
    assert locks.summarize(greedy, 2, 5) == (1, pytest.approx(4 / 3))
    assert locks.summarize(turns((0, 0, 1), (0, 1.5, 2), (0, 2.5, 3)), 2, 5) == (2, 0), "a single waiter"


HAS_ETCD = bool(shutil.which("etcd") and shutil.which("go") and Path("/usr/share/gocode/src/go.etcd.io").exists())


@pytest.mark.parametrize(
    ("systems", "ratios"),
    [
        ("raft", []),
        pytest.param(
            "paxos,etcd,etcd-leader",
            ["paxos / etcd", "paxos / etcd-leader"],
            marks=pytest.mark.skipif(not HAS_ETCD, reason="etcd or its Go client is not installed"),
        ),
    ],
)
def test_lock_hand_overs_are_measured_on_each_system(systems: str, ratios: list[str], tmp_path: Path) -> None:
    run("bench.locks", "--quick", "--systems", systems, "--waiters", "1,3", "--json", str(tmp_path / "figures.json"))
    figures = json.loads((tmp_path / "figures.json").read_text())
    assert list(figures) == [*systems.split(","), *ratios]
    for system in systems.split(","):
        assert list(figures[system]) == ["1", "3"]
        alone = figures[system]["1"]
        assert list(alone) == ["hand-overs per s", "writes", "node CPU ms", "client CPU ms", "overtaken"]
        assert min(alone["hand-overs per s"], alone["writes"], alone["node CPU ms"]) > 0
        assert alone["overtaken"] == 0
    assert all(figures[ratio]["1"]["ratio"] > 0 for ratio in ratios)


@pytest.mark.parametrize(
    "systems",
    ["raft", pytest.param("paxos,etcd", marks=pytest.mark.skipif(not HAS_ETCD, reason="etcd is not installed"))],
)
def test_many_watchers_are_measured_on_each_system(systems: str, tmp_path: Path) -> None:
    run("bench.watchers", "--quick", "--systems", systems, "--json", str(tmp_path / "figures.json"))
    figures = json.loads((tmp_path / "figures.json").read_text())
    assert ("CPU over etcd's" in figures) == ("etcd" in systems)
    for system in systems.split(","):
        assert figures["write to last watcher, ms"][system]["median"] > 0
        assert figures["current after a death, ms"][system]["median"] > 0


def test_the_catch_up_benchmark_measures_an_idle_and_a_busy_cluster(tmp_path: Path) -> None:
    run("bench.catch_up", "--quick", "--json", str(tmp_path / "figures.json"))
    figures = json.loads((tmp_path / "figures.json").read_text())
    assert [row["keys per s"]["value"] > 0 for row in figures.values()] == [True] * 3
    assert figures["under load"]["client errors"]["value"] == 0


def test_each_storm_ends(tmp_path: Path) -> None:
    run("bench.storms", "--quick", "--patience", "120", "--json", str(tmp_path / "figures.json"))
    figures = {name: row["paxos"]["value"] for name, row in json.loads((tmp_path / "figures.json").read_text()).items()}
    assert figures["logins: % logged in"] == 100
    assert figures["locks: hand-overs per s at the end"] > 0
    assert figures["return: s until caught up"] < float("inf")


def test_the_idle_benchmark_follows_a_filled_cluster(tmp_path: Path) -> None:
    run("bench.idle", "--quick", "--keys", "500", "--json", str(tmp_path / "figures.json"))
    *_, last = json.loads((tmp_path / "figures.json").read_text()).values()
    assert last["since the last write"]["value"] > 0


@pytest.mark.skipif(not shutil.which("redis-benchmark"), reason="redis-benchmark is not installed")
def test_the_gateway_is_compared_with_direct_calls(tmp_path: Path) -> None:
    path = tmp_path / "figures.json"
    run("bench.gateway", "--quick", "--json", str(path))
    written = json.loads(path.read_text())
    assert written.pop("Failed or doubled")["gateway"] == {"value": 0}
    assert len(written) == 8
    assert all(cell["value"] > 0 for row in written.values() for cell in row.values())


def test_the_orders_of_a_redis_pipeline_are_compared(tmp_path: Path) -> None:
    path = tmp_path / "out.json"
    run("bench.redis_order", "--quick", "--json", str(path))
    written = json.loads(path.read_text())
    assert {"Bulk SET, gateway", "Bulk SET, node"} <= written.keys()
    assert all([row.keys() == {"full order", "key order", "ratio"} for row in written.values()])
