"""`paxoskv cluster`: output, shutdown and errors."""

import json
import os
import shlex
import shutil
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import pytest
from cli.calling import PROGRAM, program
from harness.processes import is_running, running_cluster, started, wait_for_nodes
from harness.waiting import eventually

import paxoskv.sync
from paxoskv.core.address import Address
from paxoskv.core.errors import ConfigurationError
from paxoskv.server import config
from paxoskv.storage.directory import datafile, lost_votes
from paxoskv.tools.local.launcher import BEGUN_NAME, LocalCluster, answers, free_base_port, prepare
from paxoskv.tools.local.roster import Roster
from paxoskv.tools.local.secure import SecureSetup

pytestmark = pytest.mark.real_start


class Running:
    """A running `paxoskv cluster` process and its output so far."""

    def __init__(self, *arguments: str, **environment: str) -> None:
        self.process = subprocess.Popen(
            [*PROGRAM, "cluster", *arguments],
            env=os.environ | environment,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        )
        self.lines: list[str] = []

    def line(self) -> str:
        assert self.process.stdout is not None
        self.lines.append(self.process.stdout.readline())
        assert self.lines[-1], self.process.communicate()[1]
        return self.lines[-1].rstrip("\n")

    def until(self, beginning: str) -> str:
        while not self.line().startswith(beginning):
            pass
        return self.lines[-1].rstrip("\n")

    def next_commands(self) -> str:
        """Read the commands that follow the greeting."""
        first = len(self.lines)
        while not self.line().endswith("get greeting"):
            pass
        return "".join(self.lines[first:])

    def end(self, signal_number: int = signal.SIGINT) -> tuple[int, str, str]:
        """Send the signal, and return the exit code, the remaining stdout and stderr."""
        self.process.send_signal(signal_number)
        output, errors = self.process.communicate(timeout=60)
        return self.process.returncode, output, errors


@contextmanager
def running(*arguments: str, **environment: str) -> Iterator[Running]:
    cluster = Running(*arguments, **environment)
    try:
        yield cluster
    finally:
        if cluster.process.poll() is None:
            cluster.end()
        for stream in (cluster.process.stdout, cluster.process.stderr):
            assert stream is not None
            stream.close()


def test_a_damaged_node_is_restarted_and_keeps_its_place_under_a_new_id(tmp_path: Path) -> None:
    folder, base = tmp_path / "data", free_base_port(3)
    value, endpoints = b"precious " * 20_000, [f"127.0.0.1:{base + number}" for number in (1, 2, 3)]

    def has_rejoined() -> bool:
        health = json.loads(program("health", "--json", "--endpoints", endpoints[0]).stdout)
        found = [(each["kind"], each["node"]) for each in health["findings"]]
        return health["tolerated_failures"] == 1 and len(health["members"]) == 3 and ("disk-damaged", 4) in found

    with running("--dir", str(folder), "--base-port", str(base), "--cache-bytes", "1m") as cluster:
        cluster.next_commands()
        with paxoskv.sync.connect(endpoints, timeout=30) as kv:
            kv.put("key", value)
            kv.put_many({f"other {number}": bytes(100_000) for number in range(40)})  # These evict it.
        assert program("compact", "--endpoints", ",".join(endpoints), "--timeout", "60").returncode == 0
        with (folder / "node-3" / datafile.FILE).open("r+b") as file:
            # The node would repair a row or a page. Without its metadata, it must rejoin.
            size = len(file.read())
            file.seek(4096)
            file.write(bytes(size - 4096))
        with suppress(paxoskv.PaxosKVError), paxoskv.sync.connect(endpoints[2], discover=False, timeout=2) as kv:
            list(kv.scan())
        assert "and restarts; see " in cluster.until("node 3 has found its files damaged")
        eventually(has_rejoined, interval_s=0.5)
    with running("--dir", str(folder)) as cluster:
        assert f"clients {endpoints[2]}" in cluster.until("node 4 ready")
        cluster.until("all 3 nodes ready")
        with paxoskv.sync.connect(endpoints[2], discover=False, timeout=30) as kv:
            assert kv.get("key").value == value

    for number in (2, 3):
        lost_votes.mark(folder / f"node-{number}", lost_votes.DAMAGE + "injected")
    done = program("cluster", "--dir", str(folder))
    assert done.returncode != 0
    assert b"salvage --skip-damaged" in done.stderr


def test_it_reports_ready_nodes_and_a_working_next_command(tmp_path: Path) -> None:
    stale = dict.fromkeys(["PAXOSKV_TLS_CA", "PAXOSKV_USER", "PAXOSKV_PASSWORD"], "stale")
    folder, base = tmp_path / "data", free_base_port(3)
    with running("--nodes", "3", "--dir", str(folder), "--base-port", str(base), **stale) as cluster:
        for number in (1, 2, 3):
            ready = (
                f"node {number} ready: clients 127.0.0.1:{base + number}, peers 127.0.0.1:{base + 100 + number}, pid "
            )
            assert cluster.line().startswith(ready)
        assert cluster.line() == "all 3 nodes ready. Next, in another shell:"
        pasted = subprocess.run(
            cluster.next_commands(),
            shell=True,
            capture_output=True,
            text=True,
            cwd="/",
            env=os.environ | stale,
            check=True,
        )
        assert pasted.stdout.splitlines()[1:] == ["hello"]
        assert config.load(folder / "cluster.toml").nodes.keys() == {1, 2, 3}
        assert all((folder / f"node-{number}.log").stat().st_size for number in (1, 2, 3))
        assert cluster.end() == (0, "stopping\nstopped\n", "")
    for number in (1, 2, 3):
        with socket.socket() as probe:
            assert probe.connect_ex(("127.0.0.1", base + number)) != 0, "a node is still listening"

    with running("--dir", str(folder), "--json") as cluster:
        events = [json.loads(cluster.line()) for _ in range(4)]
        assert [event["event"] for event in events] == ["ready"] * 3 + ["all-ready"]
        assert events[0].keys() == {"event", "node", "client", "peer", "pid", "seconds"}
        with paxoskv.sync.connect(events[3]["endpoints"]) as kv:
            assert kv.get("greeting").value == b"hello", "the data must survive a restart"
        code, output, errors = cluster.end(signal.SIGTERM)
        assert (code, errors) == (0, "")
        assert [json.loads(line)["event"] for line in output.splitlines()] == ["stopping", "stopped"]


@pytest.mark.skipif(not hasattr(signal, "SIGRTMIN"), reason="this system has no signals without a name")
def test_a_node_killed_by_an_unnamed_signal_does_not_stop_the_others(tmp_path: Path) -> None:
    with running("--dir", str(tmp_path), "--base-port", str(free_base_port(3))) as cluster:
        pid = int(cluster.until("node 2 ready").rsplit(" ", 1)[1])
        cluster.until("all 3 nodes ready")
        os.kill(pid, signal.SIGRTMIN + 1)
        assert f"signal {signal.SIGRTMIN + 1};" in cluster.until("node 2 was")
        assert cluster.end()[0] == 0


def test_it_stops_when_its_output_is_blocked(tmp_path: Path) -> None:
    reading, writing = os.pipe()
    os.set_blocking(writing, False)
    with suppress(BlockingIOError):
        while True:
            os.write(writing, bytes(4096))
    os.set_blocking(writing, True)
    command = [*PROGRAM, "cluster", "--nodes", "1", "--dir", str(tmp_path), "--base-port", str(free_base_port(1))]
    with open(reading, "rb"), open(writing, "wb") as output, started(command, stdout=output) as process:
        while not (tmp_path / BEGUN_NAME).exists():
            assert process.poll() is None
            time.sleep(0.01)
        process.terminate()
        assert process.wait(30) == 0


def test_a_cluster_that_has_lost_all_its_data_refuses_to_start_empty(tmp_path: Path) -> None:
    with running_cluster(tmp_path, nodes=1):
        pass
    shutil.rmtree(tmp_path / "node-1")
    with pytest.raises(ConfigurationError, match="node 1 is gone"):
        prepare(tmp_path, None, None, None)


def test_a_replacement_with_a_wrong_option_changes_nothing(tmp_path: Path) -> None:
    with running_cluster(tmp_path):
        pass
    shutil.rmtree(tmp_path / "node-3")
    before = (tmp_path / "cluster.toml").read_text()
    refused = program("cluster", "--dir", str(tmp_path), "--replace", "3", "--mode", "raft")
    assert (refused.returncode, b"in paxos mode, not raft" in refused.stderr) == (2, True)
    assert (tmp_path / "cluster.toml").read_text() == before


def test_a_dead_node_is_reported_with_its_restart_command(tmp_path: Path) -> None:
    base = free_base_port(3)
    with running("--dir", str(tmp_path), "--base-port", str(base), "--cache-bytes", "2m") as cluster:
        pid = int(cluster.until("node 2 ready").rsplit(" ", 1)[1])
        cluster.until("all 3 nodes ready")
        cluster.next_commands()
        assert f"node 1 answers at 127.0.0.1:{base + 1}" in refusal("--dir", str(tmp_path))
        os.kill(pid, signal.SIGKILL)
        assert cluster.line() == (
            "node 2 was killed by SIGKILL; the other nodes keep running. To start it again, in another shell:"
        )
        command = shlex.split(cluster.line())
        assert command[-2:] == ["--cache-bytes", str(2 << 20)]
        with started(command, cwd="/", stdin=subprocess.DEVNULL, stderr=subprocess.PIPE) as node:
            assert node.stderr is not None
            assert any("event=ready" in line for line in node.stderr)
            with paxoskv.sync.connect(f"127.0.0.1:{base + 2}") as kv:
                kv.put("k", "v")
            node.terminate()
            node.stderr.read()
        assert node.returncode == 0


def test_the_restart_command_does_not_resolve_symlinks(tmp_path: Path) -> None:
    path = tmp_path / "data" / "cluster.toml"
    with running_cluster(path.parent):
        pass
    path.symlink_to(path.rename(tmp_path / "elsewhere.toml"))
    with running("--dir", str(path.parent)) as cluster:
        pid = int(cluster.until("node 2 ready").rsplit(" ", 1)[1])
        cluster.until("all 3 nodes ready")
        os.kill(pid, signal.SIGKILL)
        cluster.until("node 2 was killed")
        assert str(path) in shlex.split(cluster.line())


def test_loss_of_the_majority_is_reported(tmp_path: Path) -> None:
    with running("--dir", str(tmp_path), "--base-port", str(free_base_port(3))) as cluster:
        pids = [int(cluster.until(f"node {number} ready").rsplit(" ", 1)[1]) for number in (1, 2)]
        cluster.until("all 3 nodes ready")
        cluster.next_commands()
        os.kill(pids[0], signal.SIGKILL)
        assert "the other nodes keep running" in cluster.line()
        cluster.line()
        os.kill(pids[1], signal.SIGKILL)
        assert "1 of 3 answers" in cluster.line()


def test_an_externally_restarted_node_counts_as_running(tmp_path: Path) -> None:
    with running("--dir", str(tmp_path), "--base-port", str(free_base_port(3))) as cluster:
        pids = [int(cluster.until(f"node {number} ready").rsplit(" ", 1)[1]) for number in (1, 2)]
        cluster.until("all 3 nodes ready")
        cluster.next_commands()
        os.kill(pids[0], signal.SIGKILL)
        cluster.line()
        command = shlex.split(cluster.line())
        with started(command, stdin=subprocess.DEVNULL, stderr=subprocess.PIPE) as node:
            assert node.stderr is not None
            assert any("event=ready" in line for line in node.stderr)
            os.kill(pids[1], signal.SIGKILL)
            assert "the other nodes keep running" in cluster.line()
            node.terminate()
            node.stderr.read()


def test_a_cluster_can_be_restarted_after_ctrl_c_during_startup(tmp_path: Path) -> None:
    folder = tmp_path / "data"
    with running("--dir", str(folder), "--base-port", str(free_base_port(3))) as cluster:
        while not (folder / "node-1.log").exists():  # Wait only until the first node has been spawned.
            assert cluster.process.poll() is None
        code, output, errors = cluster.end()
        assert (code, errors) == (0, "")
        assert output.endswith("stopped\n")
    with running("--dir", str(folder)) as cluster:
        cluster.until("all 3 nodes ready")


@pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")
def test_nodes_exit_when_the_launcher_is_killed(tmp_path: Path) -> None:
    with running("--nodes", "1", "--dir", str(tmp_path), "--base-port", str(free_base_port(1))) as cluster:
        pid = int(cluster.until("node 1 ready").rsplit(" ", 1)[1])
        cluster.process.kill()
        eventually(lambda: not is_running(pid))


def refusal(*arguments: str) -> str:
    """Return a failed command's one-line error, and check that --json agrees."""
    done = program("cluster", *arguments)
    assert (done.returncode, done.stdout) == (2, b"")
    message = done.stderr.decode()
    assert message.startswith("configuration: ")
    assert message.count("\n") == 1
    as_json: dict[str, Any] = json.loads(program("cluster", *arguments, "--json").stdout)
    assert f"configuration: {as_json['message']}\n" == message
    return message


def test_a_startup_failure_is_one_line(tmp_path: Path) -> None:
    base = free_base_port(3)
    folder = str(tmp_path / "data")
    with socket.socket() as occupant:
        occupant.bind(("127.0.0.1", base + 102))
        occupant.listen()
        message = refusal("--dir", folder, "--base-port", str(base))
    assert f"peer port of node 2, 127.0.0.1:{base + 102}" in message
    # No node started, so the directory is removed and does not pin these ports.
    assert not (tmp_path / "data").exists()
    prepare(tmp_path / "data", 3, base, None)
    assert "3 nodes, not 5" in refusal("--dir", folder, "--nodes", "5")
    (tmp_path / "other").touch()
    assert "no cluster.toml" in refusal("--dir", str(tmp_path))


def test_a_lost_data_directory_is_not_recreated(tmp_path: Path) -> None:
    with running("--nodes", "3", "--dir", str(tmp_path), "--base-port", str(free_base_port(3))) as cluster:
        cluster.until("all 3 nodes ready")
    shutil.rmtree(tmp_path / "node-3")
    assert "node 3 is gone" in refusal("--dir", str(tmp_path))
    for number in (1, 2):
        shutil.rmtree(tmp_path / f"node-{number}")
    assert "1, 2 and 3 is gone" in refusal("--dir", str(tmp_path))


@pytest.mark.parametrize("arguments", [["--nodes", "0"], ["--nodes", "10"], ["--cache-bytes", "much"], []])
def test_bad_usage_exits_with_2(tmp_path: Path, arguments: list[str]) -> None:
    folder = ["--dir", str(tmp_path / "data")] if arguments else []
    done = program("cluster", *arguments, *folder)
    assert done.returncode == 2
    assert b"Error: " in done.stderr
    assert not (tmp_path / "data").exists()


def test_traces_may_go_into_the_folder_of_a_new_cluster(tmp_path: Path) -> None:
    folder, base = tmp_path / "data", str(free_base_port(1))
    with running("--nodes", "1", "--dir", str(folder), "--base-port", base, "--trace", str(folder / "t")) as cluster:
        cluster.until("all 1 nodes ready")
    assert os.listdir(folder / "t") == ["node-1.jsonl"]


def test_a_custom_cluster_toml_is_used_unchanged(tmp_path: Path) -> None:
    base = free_base_port(1)
    text = config.render("mine", "paxos", [(5, f"127.0.0.1:{base + 1}", f"127.0.0.1:{base + 101}", "five")])
    (tmp_path / "cluster.toml").write_text(text)
    with running("--dir", str(tmp_path)) as cluster:
        cluster.until("node 5 ready")
        assert answers(config.load(tmp_path / "cluster.toml").node(5), "mine")


def test_every_option_can_be_an_environment_variable(tmp_path: Path) -> None:
    folder, base, traces = tmp_path / "data", free_base_port(1), tmp_path / "traces"
    variables = {"DIR": str(folder), "NODES": "1", "BASE_PORT": str(base), "TRACE": str(traces), "MODE": "raft"}
    with running(**{f"PAXOSKV_{name}": value for name, value in variables.items()}) as cluster:
        assert cluster.until("all ").startswith("all 1 nodes ready")
        cluster.next_commands()
        assert cluster.end()[0] == 0
    assert config.load(folder / "cluster.toml").mode == "raft"
    assert os.listdir(traces) == ["node-1.jsonl"]


def test_a_restart_runs_joined_nodes_in_its_directory_and_names_the_others(tmp_path: Path) -> None:
    folder = tmp_path / "data"
    local = LocalCluster(prepare(folder, 1, free_base_port(2), None))
    try:
        local.start_all()
        local.join(2)
        local.wait_ready(2)
        wait_for_nodes(local, lambda node: [1, 2] in node["replica_sets"])
        local.kill(1)
    finally:
        local.stop_all()
    with running("--dir", str(folder), PAXOSKV_USER="stale", PAXOSKV_PASSWORD="stale") as cluster:
        assert cluster.until("all ").startswith("all 2 nodes ready")
        os.kill(int(cluster.lines[1].split()[-1]), signal.SIGKILL)
        assert "1 of 2 answers" in cluster.until("node 2 was killed")
        assert cluster.line().endswith(f"serve --data {folder}/node-2")
        os.kill(int(cluster.lines[0].split()[-1]), signal.SIGKILL)  # Without a quorum, a clean stop can take 5 s.
    (folder / "node-2").rename(folder / "node-2.copy")
    with running("--dir", str(folder)) as cluster:
        cluster.until("all 1 nodes ready")
        assert cluster.lines[1].startswith(f"node 2 ({local.endpoints[1]}) is down")
        assert "serve --data" in cluster.lines[2]
        os.kill(int(cluster.lines[0].split()[-1]), signal.SIGKILL)


@pytest.mark.parametrize(
    ("up", "text"), [({1, 2, 4, 5}, "the other nodes"), ({1, 2, 3, 4}, "some keys"), ({1, 4}, "nothing")]
)
def test_availability_is_judged_per_replica_set(up: set[int], text: str) -> None:
    members = Roster({node: Address("127.0.0.1", node) for node in range(1, 7)}, [[1, 2, 3], [4, 5, 6]])
    assert members.describe_availability(up).startswith(text)


def test_a_restart_updates_only_the_endpoints_in_client_env(tmp_path: Path) -> None:
    path = tmp_path / "client.env"
    setup = SecureSetup(prepare(tmp_path, 1, None, None, secure=True), path)
    rest = "# Ada's login\nexport PAXOSKV_PASSWORD='a b'\n"
    path.write_text("export PAXOSKV_ENDPOINTS=127.0.0.1:1\n" + rest)
    setup.update_endpoints(["127.0.0.1:2"])
    assert path.read_text() == "export PAXOSKV_ENDPOINTS=127.0.0.1:2\n" + rest
    assert setup.read_environment()["PAXOSKV_PASSWORD"] == "a b"


def test_the_election_timeout_is_written_to_a_new_raft_cluster_and_must_match_later(tmp_path):
    with pytest.raises(ConfigurationError, match="no elections"):
        prepare(tmp_path, None, None, None, election_s=0.1)
    assert prepare(tmp_path, None, None, "raft", election_s=0.07).election_s == pytest.approx(0.07)
    for given in (None, 0.07):
        assert prepare(tmp_path, None, None, None, election_s=given).election_s == pytest.approx(0.07)
    with pytest.raises(ConfigurationError, match=r'of 70 ms.*change the setting to election_timeout = "400ms"'):
        prepare(tmp_path, None, None, None, election_s=0.4)


def test_a_cluster_with_the_default_election_timeout_accepts_that_value(tmp_path):
    created = prepare(tmp_path, None, None, "raft")
    assert prepare(tmp_path, None, None, None, election_s=0.4) == created
    with pytest.raises(ConfigurationError, match="with the default timeout"):
        prepare(tmp_path, None, None, None, election_s=0.3)
