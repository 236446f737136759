"""Short runs of `paxoskv verify`."""

import json
import signal
import socket
import subprocess
import sys
from pathlib import Path

import pytest
from check import reading_reports
from click.testing import CliRunner
from harness.processes import running_cluster, started
from harness.waiting import eventually, lengthening

import paxoskv.sync
from paxoskv.cli import main
from paxoskv.cli.lab.verify import verify as verify_command
from paxoskv.core.errors import ConfigurationError, NotReached, Unavailable
from paxoskv.server import config
from paxoskv.sim.workload import key_names
from paxoskv.tools.film import make_reel
from paxoskv.tools.local import launcher
from paxoskv.tools.verify import run
from paxoskv.wire.trace import reading


def verify(*options: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [sys.executable, "-m", "paxoskv", "verify", *options], capture_output=True, text=True, check=False
    )


def test_the_history_under_all_faults_is_linearizable(tmp_path: Path) -> None:
    for seconds in lengthening(5, tmp_path / "out"):
        done = verify("--duration", str(seconds), "--seed", "3", "--out", str(tmp_path / "out"), "--trace", "--json")
        assert done.returncode == 0, done.stderr
        summary = json.loads(done.stdout)
        locks = [summary["locks"][kind] for kind in ("lock", "semaphore")]
        if summary["operations"] > 100 and all(each["timed_out"] + each["cancelled"] for each in locks):
            break
    assert summary == json.loads((tmp_path / "out" / "summary.json").read_text())
    assert summary["verdict"] == "ok"
    assert summary["faults"]
    assert summary["unread"] == 0
    assert summary["locks"]["verdict"] == "ok"
    for kind in ("lock", "semaphore"):
        assert summary["locks"][kind]["acquired"] >= 6, "three before the faults and three after them"
    assert CliRunner().invoke(main, ["check", "--model", "semaphore", summary["locks"]["history"]]).exit_code == 0
    lines = (tmp_path / "out" / "history.jsonl").read_text().splitlines()
    assert len(lines) == summary["operations"] + len(summary["faults"])
    page = reading_reports.read(tmp_path / "out" / "report.html")
    assert page.data["operations_shown"] == summary["operations"]
    assert sorted(fault["text"] for fault in page.data["faults"]) == sorted(
        fault["text"] for fault in summary["faults"]
    )

    trace = list(reading.read(tmp_path / "out" / "trace.jsonl"))
    assert sum(event["e"] == "call" for event in trace) >= summary["operations"] / 2, "most calls reach a node"
    texts = {event.get("text") for event in trace if event["e"] == "fault"}
    assert texts >= {fault["text"] for fault in summary["faults"] if fault["kind"] not in ("disk-stall", "clock")}
    assert make_reel(trace).events


def _is_under_load(path: Path) -> bool:
    """Whether the clients have written a key. They begin after the first round of locks, which a pass needs."""
    try:
        with paxoskv.sync.connect(str(config.load(path).node(1).client)) as kv:
            return any(kv.get(key).version for key in key_names(4))
    except ConfigurationError, NotReached, Unavailable:
        return False


def test_sigterm_writes_and_checks_the_partial_history(tmp_path: Path) -> None:
    command = [sys.executable, "-m", "paxoskv", "verify", "--duration", "600", "--out", str(tmp_path / "out"), "--json"]
    with started([*command, "--faults", "pause"], stdout=subprocess.PIPE) as process:
        eventually(lambda: _is_under_load(tmp_path / "out" / "cluster" / "cluster.toml"))
        process.terminate()
        output, _ = process.communicate(timeout=60)
    assert process.returncode == 0
    assert json.loads(output)["verdict"] == "ok"
    assert json.loads((tmp_path / "out" / "summary.json").read_text())["interrupted"] is True
    assert (tmp_path / "out" / "history.jsonl").stat().st_size


_SIGNALLED = """
import os, signal, sys
from paxoskv import check
from paxoskv.check.formats import jsonl
from paxoskv.cli import main
from paxoskv.tools.local.launcher import LocalCluster
from paxoskv.tools.verify import run

def signal_in(owner, name, times=1):
    real = getattr(owner, name)

    def signalled(*arguments, **options):
        for _ in range(times):
            os.kill(os.getpid(), int(sys.argv[1]))
        return real(*arguments, **options)

    setattr(owner, name, signalled)

def endless(history, **options):
    while True:
        pass

check.check = endless
run._CALM_S = 0
eval(sys.argv[2])
main(sys.argv[3:])
"""


def signalled(out: Path, number: int, when: str) -> str:
    """Send a signal to a run whose check never ends, and return its output."""
    options = ["verify", "--nodes", "1", "--duration", "0.5", "--faults", "none", "--out", str(out), "--trace"]
    command = [sys.executable, "-c", _SIGNALLED, str(int(number)), when, *options]
    with started(command, stderr=subprocess.PIPE) as process:
        _, stderr_text = process.communicate(timeout=60)
    assert process.returncode == 130
    [node] = config.load(out / run.CLUSTER_NAME / "cluster.toml").nodes.values()
    with pytest.raises(ConnectionRefusedError):
        socket.create_connection((node.client.host, node.client.port))
    return str(stderr_text)


@pytest.mark.parametrize(
    ("number", "when"),
    [
        (signal.SIGINT, "signal_in(check, 'check')"),
        (signal.SIGTERM, "signal_in(check, 'check')"),
        (signal.SIGTERM, "signal_in(jsonl, 'write')"),
        (signal.SIGINT, "signal_in(LocalCluster, 'stop_all')"),
    ],
)
def test_an_interrupted_check_can_be_rerun_from_the_history(tmp_path: Path, number: int, when: str) -> None:
    history = tmp_path / "out" / run.HISTORY_NAME
    assert f"paxoskv check {history}" in signalled(tmp_path / "out", number, when)
    assert history.stat().st_size
    assert (tmp_path / "out" / run.TRACE_NAME).stat().st_size


def test_a_truncated_history_is_never_left_behind(tmp_path: Path) -> None:
    """A truncated history could lack writes that its reads observed, and so appear not to be linearizable."""
    assert "paxoskv check" not in signalled(tmp_path / "out", signal.SIGINT, "signal_in(jsonl, 'write', 2)")
    assert not (tmp_path / "out" / run.HISTORY_NAME).exists()


@pytest.mark.parametrize(("left", "is_external"), [("cluster", False), ("history.jsonl", True)])
def test_an_earlier_run_is_not_overwritten(tmp_path: Path, left: str, is_external: bool, closed_port: int) -> None:
    options = ["--endpoints", f"127.0.0.1:{closed_port}"] if is_external else []
    (tmp_path / left).touch()
    done = verify("--out", str(tmp_path), *options)
    assert done.returncode == 2
    assert "earlier run" in done.stderr


def test_a_failed_start_leaves_no_directory(tmp_path: Path, closed_port: int) -> None:
    out = tmp_path / "verify"
    base_port = launcher.free_base_port(3)
    with socket.create_server(("127.0.0.1", base_port + 2)):
        done = verify("--out", str(out), "--base-port", str(base_port), "--trace")
    assert done.returncode == 2
    assert f"127.0.0.1:{base_port + 2}" in done.stderr
    done = verify("--out", str(out), "--endpoints", f"127.0.0.1:{closed_port}")
    assert done.returncode != 0
    assert not out.exists()


@pytest.mark.parametrize("option", ["--nodes", "--mode", "--base-port"])
def test_local_cluster_options_are_refused_with_endpoints(option: str, closed_port: int) -> None:
    value = "raft" if option == "--mode" else "5"
    done = CliRunner().invoke(verify_command, ["--endpoints", f"127.0.0.1:{closed_port}", option, value])
    assert done.exit_code == 2
    assert f"{option} applies only" in done.stderr


def test_process_faults_are_refused_for_an_external_cluster(closed_port: int) -> None:
    done = CliRunner().invoke(verify_command, ["--endpoints", f"127.0.0.1:{closed_port}", "--faults", "kill,clock"])
    assert done.exit_code == 2
    assert "cannot be given kill" in done.stderr


def test_faults_are_refused_if_the_cluster_disables_injection(tmp_path: Path) -> None:
    with running_cluster(tmp_path / "cluster", 1) as cluster:
        arguments = ("--endpoints", cluster.endpoints[0], "--duration", "2", "--out", str(tmp_path / "out"))
        done = verify(*arguments, "--faults", "disk-stall")
        assert done.returncode == 2, done.stdout
        assert f"{cluster.endpoints[0]}: this node was not started" in done.stderr
        done = verify(*arguments, "--faults", "none")
        assert done.returncode == 0, done.stdout + done.stderr


def test_an_external_cluster_can_be_verified_twice_and_keeps_its_other_keys(tmp_path: Path) -> None:
    with running_cluster(tmp_path / "cluster", 3, "--fault-injection") as cluster:
        with paxoskv.sync.connect(cluster.endpoints) as kv:
            version = kv.put("a", "mine")
        for seed in ("1", "2"):
            endpoints = ",".join(cluster.endpoints)
            out = tmp_path / seed
            done = verify(
                "--endpoints", endpoints, "--faults", "clock", "--duration", "2", "--seed", seed, "--out", str(out)
            )
            assert done.returncode == 0, done.stdout + done.stderr
            assert "linearizable" in done.stdout
            with paxoskv.sync.connect(cluster.endpoints) as kv:
                assert kv.get("a") == (b"mine", version)
                assert not list(kv.scan("paxoskv-verify/"))
            assert "left in place" in done.stdout or "none caused" in done.stdout


@pytest.mark.parametrize("options", [("--nodes", "4", "--replicas", "3"), ("--mode", "raft")], ids=["paxos", "raft"])
def test_membership_changes_under_faults_are_linearizable(tmp_path, options):
    faults = "membership,kill,pause,partition"
    done = verify(
        *options, "--faults", faults, "--duration", "4", "--clients", "6", "--out", str(tmp_path), "--trace", "--json"
    )
    assert done.returncode == 0, done.stdout + done.stderr
    summary = json.loads(done.stdout)
    assert summary["unread"] == 0
    assert any(fault["kind"] == "membership" and fault["finish"] for fault in summary["faults"])
