"""The manual's commands for the simulators, `verify`, `demo` and `film` work as written, in shortened runs."""

import json
import subprocess
from pathlib import Path

import pytest
from harness.deployment import Hosts
from harness.examples import commands, invoke
from harness.manual import example

VERIFYING = "docs/guides/verify.md"
ANIMATING = "docs/guides/animate-a-trace.md"
SIMULATION = "docs/internals/simulation.md"
UNDECIDED = 3
"""The exit code of a run that was too short for a verdict."""


@pytest.fixture(autouse=True)
def _in_empty_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def output_of(command):
    """The directory that a `verify` command writes to."""
    words = command.split()
    return Path(words[words.index("--out") + 1] if "--out" in words else "verify")


def verify(command, *options):
    """Run `verify` briefly. On a slow machine, too few calls may succeed for a pass, but none may be wrong."""
    invoke(command, "--duration", 0.5, "--clients", 4, *options, codes=[0, UNDECIDED])
    return json.loads((output_of(command) / "summary.json").read_text())


def animate(command):
    invoke(command)
    assert "<script" in Path(command.split()[-1]).read_text(encoding="utf-8")


def test_the_simulator_commands_run_and_write_their_files():
    engine = example(SIMULATION, "paxoskv simulate --seeds 0:100")
    engine += example(SIMULATION, "--change damage=")
    for command in commands(engine + example("docs/internals/system-simulation.md", "paxoskv simulate --system")):
        assert "no violation" in invoke(command, "--seeds", 17, "--ops", 3, "--jobs", 1, "--change", "faults=")
    assert Path("17.jsonl").stat().st_size
    assert Path("17.log").stat().st_size


def test_the_model_checker_commands_start_a_search():
    move = example("docs/internals/sharding.md", "--move-to")
    for command in commands(example(SIMULATION, "paxoskv explore") + move):
        assert " transitions" in invoke(command, "--states", 30, codes=[0, UNDECIDED])


def test_the_readme_records_and_checks_a_history(shared_cluster):
    record, check = commands(example("README.md", "paxoskv verify"))
    verify(record, "--endpoints", ",".join(shared_cluster("paxos").endpoints), "--no-locks")
    assert invoke(check).endswith("\nlinearizable\n")
    assert Path("report.html").exists()


def test_the_lock_history_of_verify_can_be_checked_again():
    [record] = commands(example(VERIFYING, "paxoskv verify --duration"))
    [check] = commands(example(VERIFYING, "/locks.jsonl"))
    assert verify(record)["locks"]["violations"] == []
    assert all((output_of(record) / name).exists() for name in ("history.jsonl", "report.html", "locks.html"))
    assert invoke(check).endswith("\nlinearizable\n")


def test_the_transaction_histories_of_verify_can_be_checked_again(shared_cluster):
    plain, sharded = commands(example(VERIFYING, "verify --transactions"))
    endpoints = ",".join(shared_cluster("paxos").endpoints)
    assert verify(plain, "--no-locks", "--endpoints", endpoints)["workload"] == "transactions"
    assert verify(sharded, "--no-locks", "--nodes", 4)["workload"] == "transactions"
    for check in commands(example(VERIFYING, "/bank.jsonl")):
        assert "consistency strict-serializable" in invoke(check, codes=[0, UNDECIDED])


def test_the_demo_loses_no_write():
    [command] = commands(example("docs/guides/handle-failures.md", "paxoskv demo"))
    invoke(command, "--seconds", 1, "--clients", 3)
    assert Path("paxoskv-demo/report.html").exists()


def test_a_scenario_and_a_simulation_are_animated():
    animate(*commands(example(ANIMATING, "--scenario")))
    record, film = commands(example(ANIMATING, "paxoskv simulate"))
    invoke(record, "--ops", 10, "--jobs", 1)
    animate(film)


def test_a_run_of_verify_is_animated():
    record, film = commands(example(ANIMATING, "paxoskv verify"))
    verify(record, "--no-locks", "--nodes", 1, "--faults", "none")
    animate(film)


def test_requests_to_a_local_cluster_are_animated(tmp_path):
    start, film = commands(example(ANIMATING, "paxoskv cluster"))
    with Hosts(tmp_path) as hosts:
        hosts.shell["PAXOSKV_BASE_PORT"] = str(hosts.base)
        assert any("PAXOSKV_ENDPOINTS=" in line for line in hosts.start(0, start, stdout=subprocess.PIPE).stdout)
        hosts.run("paxoskv put traced-key hello")
        hosts.stop(0)
    assert any("traced-key" in path.read_text() for path in Path("traces").glob("*.jsonl"))
    animate(film)
