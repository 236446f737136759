"""A rejoin after damage that cannot finish leaves salvage all the files that it would have had without it (V6)."""

import asyncio
import json
import signal

import pytest
from backup.test_salvage_transactions import Replica
from harness.backups import read_backup, run
from harness.mutants import Mutant, planted
from harness.processes import running_cluster
from harness.rules import Rules
from harness.waiting import eventually

import paxoskv.sync
from paxoskv.backup.merge import Merge
from paxoskv.backup.survivor import Record
from paxoskv.core.slots import key_slot
from paxoskv.server.lifecycle import node_files
from paxoskv.server.lifecycle.data_directory import DataDirectory
from paxoskv.storage.directory import damaged_files, datafile, lost_votes

rules = Rules()
VALUES = {b"key %d" % number: b"value %d" % number for number in range(50)}


def salvage(folder, *directories):
    out = folder / "out.backup"
    out.unlink(missing_ok=True)
    result = run(None, "salvage", *directories, "--out", out, "--json", "--skip-damaged")
    return {key: entry[0] for key, entry in read_backup(out)[0].items()}, json.loads(result.stdout)


def write_and_damage(cluster):
    """Store VALUES on node 3, and leave it as after a crash and a damaged row."""
    with paxoskv.sync.connect(cluster.endpoints[2], discover=False, timeout=60) as kv:
        kv.put_many(VALUES | {b"damaged": b"precious"})
        assert cluster.stop(1) == 0  # Every later write needs node 3.
        kv.put_many(VALUES)
        assert cluster.stop(3) == 0
        cluster.start(1)
    data = cluster.config.node(3).data
    (data / datafile.FILE).write_bytes((data / datafile.FILE).read_bytes().replace(b"precious", b"qrecious"))
    lost_votes.mark(data, lost_votes.DAMAGE + "injected")  # The mark of a start would wait for a second check.
    return data


def admit_without_keys(cluster):
    """Let node 3 be admitted as node 4, which copies no key. Return its directory."""
    data = write_and_damage(cluster)
    # The node reaches its peers' client ports, but not their peer ports.
    routes = [
        ("--peer-route", str(cluster.config.node(peer).peer), str(cluster.config.node(3).client)) for peer in (1, 2)
    ]
    cluster.start(3, ["--data", str(data), *routes[0], *routes[1]])
    eventually(lambda: "event=admitted" in cluster.nodes[3].log_path.read_text())
    return data


@pytest.fixture(params=["paxos", "raft"])
def admitted(request, tmp_path):
    """The directory of node 3, which was admitted as node 4. Its peers were lost before it had copied any key."""
    with running_cluster(tmp_path / "old", mode=request.param) as cluster:
        data = admit_without_keys(cluster)
        for node in (1, 2, 3):
            cluster.signal(node, signal.SIGKILL)
    return data


def test_salvage_finds_the_old_files_at_every_step_of_a_rejoin(admitted, tmp_path):
    [aside] = damaged_files.list_all(admitted)
    assert salvage(tmp_path, admitted)[0] == VALUES
    assert salvage(tmp_path, admitted, aside)[0] == VALUES
    refused = run(None, "salvage", admitted, "--out", tmp_path / "other.backup", code=3)
    assert "--skip-damaged" in refused.stderr

    # Undo the steps one by one. The files move in the order of `set_aside_damaged`.
    for path in admitted.glob("paxoskv.*"):
        path.unlink()
    assert salvage(tmp_path, admitted)[0] == VALUES
    for name in (lost_votes.FILE, datafile.JOURNAL, f"{datafile.FILE}-wal", datafile.FILE):
        (aside / name).rename(admitted / name)
        assert salvage(tmp_path, admitted)[0] == VALUES
    assert DataDirectory(admitted).set_aside_damaged(aside.name) == aside
    assert salvage(tmp_path, admitted)[0] == VALUES


@pytest.mark.interpreted
@pytest.mark.parametrize("admitted", ["paxos"], indirect=True)
def test_a_mutant_that_overlooks_the_old_files_is_caught(admitted, tmp_path):
    mutant = Mutant("no old files", "V6", "paxoskv.backup.salvage:_list_kept", "if not _is_vacated(each)", "if False")
    with planted(mutant):
        assert salvage(tmp_path, admitted)[0] != VALUES


@pytest.mark.parametrize("mode", ["paxos", "raft"])
def test_salvage_ignores_the_old_files_of_a_rejoin_that_has_finished(tmp_path, mode):
    with running_cluster(tmp_path / "old", mode=mode) as cluster:
        data = write_and_damage(cluster)
        cluster.start(3)
        with paxoskv.sync.connect(cluster.endpoints[2], discover=False, timeout=60) as kv:
            eventually(lambda: 3 in node_files.departed_nodes(cluster.config.node(1).data))
            kv.delete(b"damaged")
    saved, summary = salvage(tmp_path, *[node.data for node in cluster.config.nodes.values()])
    assert (saved, summary["nodes"], summary["damaged_directories"]) == (VALUES, [1, 2, 4], [])

    [aside] = damaged_files.list_complete(data)
    (aside / datafile.FILE).write_bytes(bytes(8192))
    saved, summary = salvage(tmp_path, data)
    assert (saved, summary["damaged_directories"], summary["uncertain_slots"]) == (VALUES, [], [])


@pytest.mark.parametrize("lacks_keys", [False, True])
@rules.catches(
    "V6", "old files revive a key", "backup.merge:Merge._choose_former", "if any(", "if False and any(", False
)
def test_old_files_supply_a_key_without_a_record_only_if_no_complete_replica_remains(lacks_keys):
    replica, former = Replica(1, "paxos", []), Replica(3, "paxos", [Record(b"k", 9, b"old", 9, 0)])
    replica.lacks_keys = lacks_keys
    merge = Merge([replica], has_unreadable=False, former=[former])

    async def list_keys():
        return [record.key async for record in merge.records()]

    expected = ([b"k"], {key_slot(b"k")}) if lacks_keys else ([], set())
    assert (asyncio.run(list_keys()), merge.uncertain_slots()) == expected


@pytest.fixture(scope="module", params=["paxos", "raft"])
def departed(request, tmp_path_factory):
    """The directories of nodes 1 and 3. Node 3 has left the cluster, although its successor has copied no key."""
    with running_cluster(tmp_path_factory.mktemp("departed") / "old", mode=request.param) as cluster:
        with paxoskv.sync.connect(cluster.endpoints[2], discover=False, timeout=60) as kv:
            kv.put_many({b"rare": b"treasure", b"deleted": b"old"})
        data = admit_without_keys(cluster)
        cluster.signal(3, signal.SIGKILL)
        with paxoskv.sync.connect(cluster.endpoints[:2], timeout=60) as kv:
            kv.delete(b"deleted")
        run(cluster, "member", "abort")
        run(cluster, "member", "remove", "3", "--yes")
        first = cluster.config.node(1).data
        eventually(lambda: 3 in node_files.departed_nodes(first))
        assert cluster.stop(1) == 0
    (first / datafile.FILE).write_bytes((first / datafile.FILE).read_bytes().replace(b"treasure", b"xreasure"))
    return first, data


def test_the_old_files_of_a_node_that_has_left_supply_only_the_keys_that_would_be_lost(departed, tmp_path):
    saved, summary = salvage(tmp_path, *departed)
    assert saved == VALUES | {b"rare": b"treasure", b"damaged": b"precious"}
    assert [(each["key"], each["outcome"]) for each in summary["damaged_keys"]] == [("rare", "stale")]


@pytest.mark.interpreted
@pytest.mark.parametrize("departed", ["paxos"], indirect=True)
@pytest.mark.parametrize(
    ("where", "old", "new"),
    [
        ("merge:Merge._choose_former", "if any(", "if True or any("),
        ("salvage:_has_finished_rejoin", "return survivor.has_finished_joining and", "return"),
    ],
    ids=["never used", "every rejoin has finished"],
)
def test_a_mutant_that_misuses_the_old_files_is_caught(departed, tmp_path, where, old, new):
    with planted(Mutant("old files", "V6", f"paxoskv.backup.{where}", old, new)), pytest.raises(AssertionError):
        test_the_old_files_of_a_node_that_has_left_supply_only_the_keys_that_would_be_lost(departed, tmp_path)


test_mutant = rules.mutant_test()
