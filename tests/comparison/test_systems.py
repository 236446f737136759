"""The command line and configuration of each system and its load generator."""

import dataclasses
import json
import socket
from pathlib import Path
from typing import Any

import pytest

from comparison.systems import ALL
from paxoskv import sync
from paxoskv.server import config
from paxoskv.storage.journal.durable import ThreadedFile
from paxoskv.tools.compare.load import Load
from paxoskv.tools.compare.processes import Missing
from paxoskv.tools.compare.system import Layout, System, node_folders
from paxoskv.tools.local import launcher

LOAD = Load(7, 1.5, 0.25, "rmw", "zipf", keys=123, value_size=9, timeout_s=2.0, prefix="p/", route="any")


@pytest.fixture
def folders(tmp_path: Path) -> list[Path]:
    return node_folders(tmp_path, 3)


def prepared(name: str, folders: list[Path], **more: Any) -> System:
    system = ALL[name]()
    system.layout = Layout(folders[: system.nodes_max], **more)
    system.prepare(system.layout)
    return system


class FakeLinks:
    """A fake `Links` whose proxy port is the peer's port plus 10,000."""

    def before(self, number: int, port: int) -> int:
        return port + 10_000

    def between(self, source, number, port):
        return port + 10_000


def option(command: list[str], name: str) -> str:
    return command[command.index(name) + 1]


@pytest.mark.parametrize("name", ["leaderless", "raft", "etcd", "zookeeper", "redis"])
def test_load_generators_that_take_flags_get_the_same_load(name: str, folders: list[Path]) -> None:
    system = prepared(name, folders)
    command = system.load_command(LOAD, system.numbers())
    for flag, value in {
        "--clients": "7",
        "--duration": "1.5",
        "--read-ratio": "0.25",
        "--op": "rmw",
        "--distribution": "zipf",
        "--keys": "123",
        "--value-size": "9",
        "--timeout": "2.0",
        "--prefix": "p/",
    }.items():
        assert option(command, flag) == value
    assert "--no-load" in command
    assert len(option(command, "--endpoints").split(",")) == min(3, system.nodes_max)


def test_only_scans_have_a_length() -> None:
    """`paxoskv bench` refuses --scan-length for other operations."""
    assert option(Load(op="scan", scan_length=7).options(), "--scan-length") == "7"
    assert "--scan-length" not in LOAD.options()


def test_etcd_gets_the_go_name_of_the_architecture(folders, monkeypatch):
    monkeypatch.setattr("platform.machine", lambda: "aarch64")
    assert prepared("etcd", folders).command(1)[1] == {"ETCD_UNSUPPORTED_ARCH": "arm64"}


def test_the_threaded_variant_runs_without_io_uring(folders):
    system = ALL["leaderless-threaded"]()
    system.start(Layout(folders[:1]))
    try:
        with sync.connect(system.endpoints([1])) as kv:
            assert kv.status()[0]["storage"]["journal_written_by"] == ThreadedFile.backend
    finally:
        system.stop()


@pytest.mark.parametrize("name", ["pysyncobj", "gryadka"])
def test_load_generators_that_take_json_get_the_same_load(name: str, folders: list[Path]) -> None:
    system = prepared(name, folders)
    given = json.loads(system.load_command(LOAD, system.numbers())[-1])
    assert given.items() >= dataclasses.asdict(LOAD).items()


def test_keys_are_preloaded_only_if_fill_is_set() -> None:
    assert "--no-load" not in Load(fill=True).options()
    assert "--no-load" in Load().options()


def test_a_load_on_one_node_gets_only_its_endpoint(folders: list[Path]) -> None:
    system = prepared("etcd", folders)
    all_endpoints = option(system.load_command(LOAD, [1, 2, 3]), "--endpoints").split(",")
    assert option(system.load_command(LOAD, [2]), "--endpoints") == all_endpoints[1]


@pytest.mark.parametrize("mode", ["paxos", "raft"])
def test_paxoskv_accepts_the_generated_configuration(mode: str, folders: list[Path]) -> None:
    system = prepared({"paxos": "leaderless", "raft": "raft"}[mode], folders, links=FakeLinks())
    command, _ = system.command(2)
    found = config.load(Path(option(command, "--config")))
    assert found.mode == mode
    assert [node.data for node in found.nodes.values()] == [folder / "data" for folder in folders]
    assert command[-3:] == ["--peer-route", str(found.node(3).peer), f"127.0.0.1:{found.node(3).peer.port + 10_000}"]


def test_etcd_advertises_proxy_ports_and_scales_timeouts_to_the_round_trip(folders: list[Path]) -> None:
    near, far = prepared("etcd", folders), prepared("etcd", folders, links=FakeLinks(), round_trip_s=0.2)
    assert not any("election-timeout" in part for part in near.command(1)[0])
    command, _ = far.command(1)
    assert {"--heartbeat-interval=200", "--election-timeout=2000"} <= set(command)
    [listens] = [part for part in command if part.startswith("--listen-peer-urls")]
    [members] = [part for part in command if part.startswith("--initial-cluster=")]
    own = int(listens.rpartition(":")[2])
    assert f"node1=http://127.0.0.1:{own + 10_000}," in members
    assert f"--data-dir={folders[0] / 'data'}" in command


def test_the_variants_of_etcd_add_keepalive_and_then_the_timeouts_of_raft_mode(folders):
    flags = {"--keepalive=10s", "--heartbeat-interval=50", "--election-timeout=400"}
    for name, expected in {"etcd": set(), "etcd-keepalive": {"--keepalive=10s"}, "etcd-tuned": flags}.items():
        system = prepared(name, folders)
        assert flags & {*system.command(1)[0], *system.load_command(LOAD, [1])} == expected
    assert ALL["etcd-tuned"].election_s == ALL["raft"].election_s


def test_zookeeper_listens_on_its_own_ports_and_reaches_others_through_links(folders: list[Path]) -> None:
    system = prepared("zookeeper", folders, links=FakeLinks())
    servers = {}
    for number in (1, 2):
        lines = Path(system.command(number)[0][-1]).read_text().splitlines()
        servers[number] = dict(line.split("=", 1) for line in lines if line.startswith("server."))
        assert f"dataDir={folders[number - 1] / 'data'}" in lines
    own, seen = servers[1]["server.1"], servers[2]["server.1"]
    assert [int(port) + 10_000 for port in own.split(":")[1:]] == [int(port) for port in seen.split(":")[1:]]


def test_redis_syncs_every_write(folders: list[Path]) -> None:
    command, _ = prepared("redis", folders).command(1)
    assert (option(command, "--appendonly"), option(command, "--appendfsync")) == ("yes", "always")
    command, _ = prepared("gryadka", folders).command(3)
    assert (option(command, "--appendonly"), option(command, "--appendfsync")) == ("yes", "always")


def test_gryadka_has_one_proposer_per_node_only_with_route_any(folders: list[Path]) -> None:
    system = prepared("gryadka", folders)
    one = json.loads(system.load_command(Load(), [1, 2, 3])[-1])
    three = json.loads(system.load_command(Load(route="any"), [1, 2, 3])[-1])
    assert (one["proposers"], three["proposers"]) == (1, 3)


def test_every_system_describes_its_durability_reads_and_client() -> None:
    for kind in ALL.values():
        assert kind.durability
        assert kind.reads
        assert kind.client
    assert "never syncs" in ALL["pysyncobj"].durability
    assert "not replicated" in ALL["redis"].durability


def test_ports_in_use_are_never_chosen(monkeypatch: pytest.MonkeyPatch) -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        base = taken.getsockname()[1] - 1
        monkeypatch.setattr(launcher, "FREE_BASE_PORTS", range(base, base + 1))
        with pytest.raises(OSError, match=f"from {base} to {base}"):
            launcher.free_ports(1)


def test_a_node_that_exits_is_reported_with_its_last_log_line(folders: list[Path]) -> None:
    class Failing(ALL["redis"]):
        def command(self, number):
            return ["sh", "-c", "echo the disk is full; exit 7"], {}

        def is_serving(self, number):
            return False

    with pytest.raises(Missing, match=r"node 1 .*code 7 .*disk is full"):
        Failing().start(Layout(folders[:1]))
