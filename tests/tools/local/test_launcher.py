"""The directories and processes of a local cluster."""

import os
import shutil
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
from harness import power_cut
from harness.power_cut import Disk
from harness.processes import compiled_shim, fill, running_cluster, small_disk

from paxoskv.core.cluster.membership import Identity
from paxoskv.core.errors import ConfigurationError
from paxoskv.server import config
from paxoskv.storage.directory import datafile
from paxoskv.storage.sqlite import SqliteStorage
from paxoskv.tools.local import launcher
from paxoskv.tools.local.launcher import LocalCluster, free_base_port, prepare

pytestmark = pytest.mark.real_start


def refusal(folder: Path, nodes: int | None = None, base_port: int | None = None) -> str:
    with pytest.raises(ConfigurationError) as refused:
        prepare(folder, nodes, base_port, None)
    return str(refused.value)


@contextmanager
def stopped(cluster: LocalCluster) -> Iterator[None]:
    try:
        yield
    finally:
        cluster.stop_all()


def test_a_new_folder_gets_a_configuration_with_ports_derived_from_the_base_port(tmp_path: Path) -> None:
    found = prepare(tmp_path / "deep" / "down", 3, 9000, None)
    assert [str(node.client) for node in found.nodes.values()] == [f"127.0.0.1:900{i}" for i in (1, 2, 3)]
    assert [str(node.peer) for node in found.nodes.values()] == [f"127.0.0.1:910{i}" for i in (1, 2, 3)]
    assert [node.data for node in found.nodes.values()] == [tmp_path / "deep" / "down" / f"node-{i}" for i in (1, 2, 3)]


def test_the_default_is_three_nodes_on_base_port_7400(tmp_path: Path) -> None:
    assert [node.client.port for node in prepare(tmp_path, None, None, None).nodes.values()] == [7401, 7402, 7403]


def test_the_same_folder_is_the_same_cluster(tmp_path: Path) -> None:
    first = prepare(tmp_path, 5, 9000, None)
    assert prepare(tmp_path, None, None, None) == first
    assert prepare(tmp_path, 5, 9000, first.mode) == first


def test_two_folders_are_two_clusters(tmp_path: Path) -> None:
    """Otherwise a mix-up of ports could let a node join the wrong cluster."""
    assert prepare(tmp_path / "a", 1, 9000, None).cluster != prepare(tmp_path / "b", 1, 9000, None).cluster


def test_a_directory_of_another_cluster_is_refused_with_a_remedy(tmp_path: Path) -> None:
    prepare(tmp_path, 3, 9000, None)
    assert "3 nodes, not 5" in refusal(tmp_path, 5)
    assert "port 9000, not 9500" in refusal(tmp_path, 3, 9500)


def test_an_unrelated_directory_is_left_unchanged(tmp_path: Path) -> None:
    (tmp_path / "thesis.tex").touch()
    assert "no cluster.toml" in refusal(tmp_path)
    assert f"{tmp_path}/thesis.tex is a file" in refusal(tmp_path / "thesis.tex")
    assert "Not a directory" in refusal(tmp_path / "thesis.tex" / "data")
    assert [path.name for path in tmp_path.iterdir()] == ["thesis.tex"]


def test_creation_can_be_retried_after_a_full_disk(tmp_path: Path) -> None:
    with small_disk(tmp_path / "disk") as disk:
        fill(disk / "filler")
        assert "No space left" in refusal(disk / "data")
        (disk / "filler").unlink()
        assert len(prepare(disk / "data", 3, 9000, None).nodes) == 3


def test_a_directory_name_need_not_be_utf8(tmp_path: Path) -> None:
    with_data(tmp_path / "b\udcffd", 1, 1)


def test_a_lost_data_directory_is_not_recreated(tmp_path: Path) -> None:
    found = prepare(tmp_path, 3, 9000, None)
    for number in (1, 3):
        found.node(number).data.mkdir()
        (found.node(number).data / datafile.FILE).touch()
    message = refusal(tmp_path)
    assert "node 2 is gone" in message
    assert "--replace 2," in message


def with_data(folder: Path, nodes: int, *numbers: int) -> config.ClusterConfig:
    """Create data directories, without votes, for these nodes."""
    found = prepare(folder, nodes, free_base_port(nodes), None)
    for number in numbers:
        found.node(number).data.mkdir()
        identity = Identity(found.cluster, number, found.mode, tuple(found.nodes), found.epoch)
        datafile.prepare(found.node(number).data / datafile.FILE, identity)
    return found


def test_a_new_node_takes_the_place_and_the_ports_of_one_that_is_lost(tmp_path: Path) -> None:
    before = with_data(tmp_path, 3, 1, 3)
    assert launcher.replace(tmp_path, [2]) == {2: 4}
    after = prepare(tmp_path, 3, None, None)
    assert (after.epoch, set(after.nodes)) == (2, {1, 3, 4})
    assert after.node(4).client == before.node(2).client
    assert after.node(4).data == tmp_path / "node-4"
    assert [after.node(number) for number in (1, 3)] == [before.node(number) for number in (1, 3)]
    # Once the replacement has run, it can be replaced in turn.
    (tmp_path / "node-4.log").touch()
    assert "node 4 is gone" in refusal(tmp_path)


def test_two_of_five_are_replaced_together(tmp_path: Path) -> None:
    with_data(tmp_path, 5, 1, 3, 5)
    assert "--replace 2 --replace 4," in refusal(tmp_path)
    assert launcher.replace(tmp_path, [4, 2, 4]) == {2: 6, 4: 7}
    after = prepare(tmp_path, 5, None, None)
    assert (after.epoch, set(after.nodes), after.node(7).data) == (2, {1, 3, 5, 6, 7}, tmp_path / "node-7")


@pytest.mark.parametrize(("nodes", "left"), [(1, ()), (2, (1,)), (3, (2,)), (3, ())])
def test_nothing_is_replaced_without_a_surviving_majority(tmp_path: Path, nodes: int, left: tuple[int, ...]) -> None:
    lost = sorted(set(with_data(tmp_path, nodes, *left).nodes) - set(left))
    (tmp_path / launcher.BEGUN_NAME).touch()
    assert "another --dir: no majority" in refusal(tmp_path)
    with pytest.raises(ConfigurationError, match="no majority"):
        launcher.replace(tmp_path, lost)


def test_a_failed_first_start_can_be_retried(tmp_path: Path) -> None:
    found = with_data(tmp_path, 1)
    (tmp_path / "node-1.log").write_text("Error: there is no room\n")
    assert prepare(tmp_path, None, None, None) == found


def test_a_relative_folder_may_begin_like_a_uri(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    (data := Path("file:y")).mkdir()
    datafile.prepare(data / datafile.FILE, Identity("c", 1, "paxos", (1,), 1))
    assert [path.name for path in tmp_path.iterdir()] == ["file:y"]


def test_a_power_cut_while_a_node_is_replaced_leaves_the_old_configuration_or_the_new(tmp_path: Path) -> None:
    root = tmp_path / "disk"
    path = with_data(root, 3, 1, 3).path
    before = path.read_text()
    disk = Disk(root)
    program = (
        "import sys, pathlib; from paxoskv.tools.local.launcher import replace; replace(pathlib.Path(sys.argv[1]), [2])"
    )
    shim = compiled_shim(power_cut.SOURCE.read_text(), tmp_path)
    assert disk.run(shim, [sys.executable, "-c", program, str(root)]) == 0
    after = path.read_text()
    found = []
    for done in range(len(disk.log) + 1):
        disk.follow(done)
        disk.cut(tmp_path / "after")
        found.append((tmp_path / "after" / path.name).read_text())
    assert set(found) == {before, after}
    assert found[-1] == after


async def test_a_node_that_has_not_joined_does_not_count_towards_the_surviving_majority(tmp_path: Path) -> None:
    found = with_data(tmp_path, 3, 1, 2)
    before = found.path.read_text()

    async def make_voter(number: int) -> None:
        data = found.node(number).data
        storage = await SqliteStorage.open(data, datafile.read_identity(data / datafile.FILE))
        await storage.remember(lambda membership: membership.joined(founding=False))
        await storage.close()

    await make_voter(1)
    with pytest.raises(ConfigurationError, match=r"node 3 .* without node 2"):
        launcher.replace(tmp_path, [3])
    assert found.path.read_text() == before
    await make_voter(2)
    assert launcher.replace(tmp_path, [3]) == {3: 4}


def test_an_impossible_replacement_changes_nothing(tmp_path: Path) -> None:
    found = with_data(tmp_path, 3, 1, 2)
    before = found.path.read_text()

    def objection(number: int) -> str:
        with pytest.raises(ConfigurationError) as refused:
            launcher.replace(tmp_path, [number])
        assert found.path.read_text() == before
        return str(refused.value)

    assert "has no node 7" in objection(7)
    assert "node 2 is intact" in objection(2)  # Node 3 has lost its data.
    with socket.socket() as occupant:
        occupant.bind(("127.0.0.1", found.node(1).client.port))
        occupant.listen()
        assert "already in use" in objection(3)
    before = before.replace('data = "node-3"', 'data = "/mnt/three"')
    found.path.write_text(before)
    assert "node 3 another id" in objection(3)
    assert not found.path.with_suffix(".new").exists()
    shutil.rmtree(found.node(2).data)
    assert "node 3 cannot be replaced" in objection(3)


@pytest.mark.parametrize(
    ("offset", "what"), [(2, "the client port of node 2"), (launcher.PEER_PORT_OFFSET + 3, "peer")]
)
def test_a_port_in_use_is_named_before_anything_is_started(tmp_path: Path, offset: int, what: str) -> None:
    base = free_base_port(3)
    cluster = LocalCluster(prepare(tmp_path, 3, base, None))
    with socket.socket() as occupant:
        occupant.bind(("127.0.0.1", base + offset))
        occupant.listen()
        with pytest.raises(ConfigurationError, match=rf"{what}.*127\.0\.0\.1:{base + offset}, .*Address al"):
            cluster.start_all()
    assert cluster.nodes == {}


def test_a_foreign_address_is_not_reported_as_in_use(tmp_path: Path) -> None:
    path = prepare(tmp_path, 1, free_base_port(1), None).path
    path.write_text(path.read_text().replace("127.0.0.1", "192.0.2.1"))
    with pytest.raises(ConfigurationError, match=r"192\.0\.2\.1:\d+, .*Cannot assign"):
        LocalCluster(config.load(path)).check_ports()


def test_a_failed_start_shows_the_log_and_stops_the_other_nodes(tmp_path: Path) -> None:
    cluster = LocalCluster(prepare(tmp_path, 2, free_base_port(2), None))
    damaged = cluster.config.node(2).data
    damaged.mkdir()
    (damaged / datafile.FILE).write_bytes(b"not a database" * 1000)
    with pytest.raises(ConfigurationError, match=r"node 2 .*code 3 .*node-2\.log: storage: .*\.db"):
        cluster.start_all()
    assert all(node.process.poll() is not None for node in cluster.nodes.values())


def test_nodes_do_not_inherit_per_node_variables(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = LocalCluster(prepare(tmp_path / "cluster", 1, free_base_port(1), None))
    monkeypatch.setenv("PAXOSKV_DATA", str(tmp_path / "elsewhere"))
    monkeypatch.setenv("PAXOSKV_LISTEN_CLIENT", "127.0.0.1:1")
    monkeypatch.setenv("PAXOSKV_CONFIG", "nowhere")
    monkeypatch.setenv("PAXOSKV_NODE", "9")
    monkeypatch.setenv("PAXOSKV_TRACE", str(tmp_path / "one trace for all"))
    monkeypatch.setenv("PAXOSKV_LOG_LEVEL", "debug")
    with stopped(cluster):
        cluster.start_all()
        assert (tmp_path / "cluster" / "node-1" / datafile.FILE).exists()
    assert not (tmp_path / "elsewhere").exists()
    assert not (tmp_path / "one trace for all").exists()


def test_waiting_for_a_node_can_be_cancelled_once_all_nodes_have_data(tmp_path: Path) -> None:
    """A cluster that is stopped earlier would appear to have lost a node's data."""
    cluster = LocalCluster(prepare(tmp_path, 2, free_base_port(2), None))
    with stopped(cluster):
        for number in (1, 2):
            cluster.start(number)
        for number in (1, 2):
            cluster.wait_ready(number, given_up=lambda: True)
        assert all((node.data / datafile.FILE).exists() for node in cluster.config.nodes.values())
    prepare(tmp_path, None, None, None)


def test_a_free_base_port_is_free(tmp_path: Path) -> None:
    base = free_base_port(9)
    LocalCluster(prepare(tmp_path, 9, base, None)).check_ports()


def test_last_line_handles_long_and_empty_logs(tmp_path: Path) -> None:
    log = tmp_path / "node-1.log"
    log.write_text("x\n" * 100_000 + "the end\n\n")
    assert launcher.last_line(log) == "the end"
    assert launcher.last_line(log, log.stat().st_size) == "it logged nothing"
    os.truncate(log, 0)
    assert launcher.last_line(log) == "it logged nothing"


def test_a_fresh_volume_counts_as_empty(tmp_path: Path) -> None:
    (tmp_path / "lost+found").mkdir()
    assert list(launcher.prepare(tmp_path, 1, None, None).nodes) == [1]


def test_the_cluster_directory_and_its_files_are_private(tmp_path: Path) -> None:
    with running_cluster(tmp_path / "kv", 1):
        assert (tmp_path / "kv").stat().st_mode & 0o777 == 0o700
        assert {path.stat().st_mode & 0o777 for path in tmp_path.glob("kv/*") if path.is_file()} == {0o600}


@pytest.mark.parametrize("workers", [2, 3, 4, 16])
def test_parallel_test_workers_never_share_a_port(workers, monkeypatch):
    monkeypatch.setenv("PYTEST_XDIST_WORKER_COUNT", str(workers))
    highest = 0
    for worker in range(workers):
        monkeypatch.setenv("PYTEST_XDIST_WORKER", f"gw{worker}")
        bases = launcher.own_base_ports()
        assert bases[0] > highest
        highest = bases[-1] + launcher.API_PORT_OFFSET + 99


def test_a_command_that_a_test_runs_chooses_among_the_ports_of_its_worker(monkeypatch):
    monkeypatch.setenv("PYTEST_XDIST_WORKER_COUNT", "16")
    monkeypatch.setenv("PYTEST_XDIST_WORKER", "gw5")
    program = "from paxoskv.tools.local.launcher import free_base_port; print(free_base_port(3))"
    assert int(subprocess.check_output([sys.executable, "-c", program])) in launcher.own_base_ports()
