"""Whole-system runs pass, replay exactly, and reach every rare branch."""

import json
import os
import subprocess
import sys
from dataclasses import replace

import pytest
from click.testing import CliRunner

from paxoskv.cli import main
from paxoskv.core.errors import StorageError
from paxoskv.server.checkpointer import Checkpointer
from paxoskv.sim.engine import run
from paxoskv.sim.system.branches import (
    BLANK_BRANCHES,
    CACHE_BRANCHES,
    GATEWAY_BRANCHES,
    PIPELINE_BRANCHES,
    RARE_BRANCHES,
    TRANSACTION_BRANCHES,
    TRIAL_BRANCHES,
)
from paxoskv.sim.system.faults import Nemesis
from paxoskv.sim.system.nodes import INJECTED_FAILURE
from paxoskv.sim.system.scenario import TRANSACTION_OPERATIONS, TRIALS, Fault, draw
from paxoskv.sim.system.seeds import SystemSimulations
from paxoskv.sim.system.simulation import simulate

both_modes = pytest.mark.parametrize("mode", ["paxos", "raft"])
SEEDS_MAX = 250
CACHE_SEED = 55
"""Where the search for a run with all of CACHE_BRANCHES starts."""
# These seeds reach every rare branch between them. Trying them first saves time, and the search goes on if they do not.
FIRST_SEEDS = {
    ("paxos", "--no-transactions"): (55, 42, 40, 1, 60, 34, 7, 32, 9, 13, 20, 66, 2, 3, 18, 27, 29, 57),
    ("paxos", "--transactions"): (338, 15, 4, 1, 12, 8, 18, 28),
    ("raft", "--no-transactions"): (55, 42, 10, 13, 17, 1, 40, 51, 14, 20, 8, 65, 66),
    ("raft", "--transactions"): (7, 12, 14, 11, 18),
}


@pytest.mark.parametrize("mode", ["paxos", "raft"])
def test_a_run_passes_and_answers_calls(mode):
    result = CliRunner().invoke(
        main, ["simulate", "--system", "--no-transactions", "--mode", mode, "--seeds", "1:3", "--jobs", "1", "--json"]
    )
    summary = json.loads(result.stdout)
    assert (result.exit_code, summary["failures"]) == (0, [])
    assert summary["outcomes"]["ok"] > 50


@both_modes
def test_runs_with_only_transactions_pass_and_commit(mode):
    arguments = f"simulate --system --transactions --mode {mode} --seeds 0:3 --jobs 1 --json"
    result = CliRunner().invoke(main, arguments.split())
    summary = json.loads(result.stdout)
    assert (result.exit_code, summary["failures"]) == (0, [])
    assert summary["marks"]["transaction commits"] > 10
    assert not summary["marks"]["lock acquired"]


def test_some_default_seeds_add_transactions_to_the_other_workloads():
    simulations = SystemSimulations("raft")
    seeds = [seed for seed in range(100) if simulations.configuration(seed).has_transactions]
    assert 10 < len(seeds) < 30
    report = simulations.simulate(min(seeds, key=lambda seed: len(simulations.configuration(seed).faults)))
    assert report.failure is None
    assert report.marks["transaction commits"] > 1


@both_modes
@pytest.mark.parametrize("trial", TRIALS)
def test_the_first_default_seed_with_each_trial_passes(mode, trial):
    simulations = SystemSimulations(mode)
    report = simulations.simulate(next(seed for seed in range(1000) if simulations.configuration(seed).trial == trial))
    assert report.failure is None, f"paxoskv simulate --system --mode {mode} --seeds {report.seed}"
    assert report.marks[f"trial {trial}"]


@pytest.mark.interpreted
@pytest.mark.parametrize("text", [INJECTED_FAILURE, "unexpected failure"])
def test_a_node_may_exit_when_any_task_meets_an_injected_disk_failure(monkeypatch, text):
    async def fail_once(checkpointer):
        monkeypatch.undo()
        raise StorageError(text)

    monkeypatch.setattr(Checkpointer, "_checkpoint", fail_once)
    report = simulate(replace(draw(1131, "raft"), journal_bytes=1))
    assert report.marks["storage failed, the process ends"]
    assert (report.failure is None) == (text == INJECTED_FAILURE), report.failure


@both_modes
@pytest.mark.parametrize("flag", ["--no-transactions", "--transactions"])
def test_random_seeds_pass_and_reach_every_rare_branch(mode, flag):
    totals = run.Totals()
    if flag == "--transactions":
        simulations = SystemSimulations(mode, operations=TRANSACTION_OPERATIONS, transactions=True)
        unreached = set(TRANSACTION_BRANCHES)
    else:
        simulations = SystemSimulations(mode, transactions=False)
        unreached = set(RARE_BRANCHES[mode]).difference(
            BLANK_BRANCHES, GATEWAY_BRANCHES, PIPELINE_BRANCHES, TRANSACTION_BRANCHES, TRIAL_BRANCHES
        )
        unreached -= {"fault spike", "spike refused"}  # Only default seeds have spikes. See test_overload.py.
    for report in map(simulations.simulate, [*FIRST_SEEDS.get((mode, flag), ()), *range(SEEDS_MAX)]):
        assert report.failure is None, f"paxoskv simulate --system {flag} --mode {mode} --seeds {report.seed}"
        totals.add(report)
        unreached.intersection_update(totals.unreached)
        if not unreached:
            break
    assert not unreached
    assert totals.undecided <= totals.runs // 20


@both_modes
def test_a_random_run_warms_shrinks_and_splits_caches_and_replays_under_any_hash_seed(mode, tmp_path):
    def replay(seed, hash_seed):
        command = f"simulate --system --no-transactions --mode {mode} --seeds {seed} --log {tmp_path / 'log'}"
        environment = os.environ | {"PYTHONHASHSEED": hash_seed}
        subprocess.run([sys.executable, "-m", "paxoskv", *command.split()], env=environment, check=True)
        return (tmp_path / "log").read_text().splitlines()

    simulations = SystemSimulations(mode, transactions=False)
    scenarios = map(simulations.configuration, range(CACHE_SEED, CACHE_SEED + SEEDS_MAX))
    reports = (simulate(each) for each in scenarios if each.other_cache_bytes and each.capacity.table_seed)
    report = next(each for each in reports if all(each.marks[name] for name in CACHE_BRANCHES))
    assert report.failure is None, report.seed
    assert replay(report.seed, "1") == replay(report.seed, "2")


@both_modes
@pytest.mark.parametrize("flag", ["--no-transactions", "--transactions"])
def test_a_seed_replays_exactly_in_another_process(mode, flag, tmp_path):
    """String hashes, object addresses and the credentials in the environment differ between the processes."""
    busiest = max(range(20), key=lambda seed: len({fault.kind for fault in draw(seed, mode).faults}))
    logs = []
    for environment in ({"PYTHONHASHSEED": "1"}, {"PYTHONHASHSEED": "2", "PAXOSKV_USER": "a", "PAXOSKV_PASSWORD": "b"}):
        command = ["simulate", "--system", flag, "--mode", mode, "--seeds", str(busiest), "--log", tmp_path / "log"]
        subprocess.run([sys.executable, "-m", "paxoskv", *command], env=os.environ | environment, check=True)
        logs.append((tmp_path / "log").read_text().splitlines())
    assert logs[0] == logs[1]
    assert len(logs[0]) > 100


@both_modes
def test_service_returns_after_an_outage_of_an_hour(mode):
    faults = (Fault("kill-all", 1, 4 * 3600, 0),)
    quiet = {"operations": 5, "redis_clients": 0, "watchers": 0, "lockers": 0, "expirers": 0, "clients": 1}
    report = simulate(replace(draw(0, mode, nodes=1), duration_s=3700, faults=faults, leases=0, **quiet))
    assert report.failure is None
    assert report.seconds > 3700


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ("--system --swarm", "only to the engine simulator"),
        ("--system --seeds 1 --trace t", "only to the engine simulator"),
        ("--seeds 1 --log t", "--log needs --system"),
        ("--system --log t", "give one seed"),
        ("--system --change loss=0", "unknown parameter 'loss'; choose from ambush,"),
        ("--system --change keys=0", "must be a whole number above 0"),
        ("--system --change disk_s=nan", "must be a number above 0"),
        ("--system --change trial=none", "is one of write-burst,"),
        ("--system --nodes 2 --change trial=thin-move", "at least 3 nodes"),
        ("--system --change faults=99", "seed 0 has"),
    ],
)
def test_invalid_options_are_refused(arguments, message, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    result = CliRunner().invoke(main, ["simulate", *arguments.split()])
    assert result.exit_code == 2
    assert message in result.stderr
    assert not list(tmp_path.iterdir())


def test_a_node_whose_write_fails_as_the_faults_end_is_restarted(monkeypatch):
    heal = Nemesis.heal

    def heal_too_late(self):
        heal(self)
        process = self._cluster.servers[0].process
        process.loop.call_soon(process.exit, 1)

    monkeypatch.setattr(Nemesis, "heal", heal_too_late)
    assert simulate(replace(draw(0, "paxos", nodes=3), faults=(), ambush=0.0, duration_s=0.5)).failure is None


def test_a_sole_founder_that_returns_empty_is_stopped_and_replaced():
    report = SystemSimulations("raft").simulate(739)
    assert report.failure is None
    assert report.marks["recovered by replacement"]
