"""Salvage treats a stored blank as a damaged row. In the directories, node 3 has missed the last write of KEY."""

import json
import shutil

import pytest
from harness.backups import read_backup, run
from harness.blanks import store_blank
from harness.mutants import Mutant, planted
from harness.processes import running_cluster

import paxoskv.sync
from paxoskv.core.system_keys import USERS_KEY
from paxoskv.paxos.ballot import STEP_BITS
from paxoskv.storage.directory import datafile, rebuilds

KEY, OTHER = b"key", b"other"


@pytest.fixture(scope="module")
def stopped(tmp_path_factory):
    root = tmp_path_factory.mktemp("stopped")
    with running_cluster(root) as cluster:
        with paxoskv.sync.connect(cluster.endpoints, timeout=30) as kv:
            kv.put_many({KEY: b"old", OTHER: b"intact"})
        run(cluster, "user", "add", "root", "--admin", stdin="secret-password\n")
        login = {"user": "root", "password": "secret-password"}
        run(cluster, "compact", PAXOSKV_USER="root", PAXOSKV_PASSWORD="secret-password")
        assert cluster.stop(3) == 0
        with paxoskv.sync.connect(cluster.endpoints[:2], timeout=30, **login) as kv:
            kv.put(KEY, b"new")
        assert (cluster.stop(1), cluster.stop(2)) == (0, 0)
        return {node: cluster.config.node(node).data for node in (1, 2, 3)}


@pytest.fixture
def nodes(stopped, tmp_path):
    return {node: shutil.copytree(path, tmp_path / f"node-{node}") for node, path in stopped.items()}


def salvage(*directories):
    """Return the saved values, each damaged key's outcome, and the highest version."""
    out = directories[0].parent / "out.backup"
    report = json.loads(run(None, "salvage", *directories, "-o", out, "--skip-damaged", "--json").stdout)
    assert report["uncertain_slots"] == []
    entries, highest = read_backup(out)
    outcomes = {each["key"].encode(): each["outcome"] for each in report["damaged_keys"]}
    return {key: entry[0] for key, entry in entries.items()}, outcomes, highest


def test_a_blank_is_refused_without_skip_damaged(nodes, tmp_path):
    store_blank(nodes[1], KEY)
    error = run(None, "salvage", *nodes.values(), "-o", tmp_path / "out.backup", code=3).stderr
    assert all(text in error for text in (str(nodes[1]), "blank keys: 1", "--skip-damaged"))


@pytest.mark.parametrize(
    ("blank", "value", "outcome"), [((1,), b"new", "recovered"), ((1, 2), b"old", "stale"), ((1, 2, 3), None, "lost")]
)
def test_a_blank_has_the_outcomes_of_a_damaged_row(nodes, blank, value, outcome):
    bound = max([store_blank(nodes[node], KEY, margin=1 << 20) for node in blank])
    saved, outcomes, highest = salvage(*nodes.values())
    assert (saved.get(KEY), saved[OTHER], outcomes) == (value, b"intact", {KEY: outcome})
    assert highest == bound + 1 << STEP_BITS


def test_a_replaced_database_supplies_a_key_that_no_replica_has(nodes):
    for number, node in enumerate((1, 3), 1):
        (kept := nodes[1] / f"{rebuilds.PREFIX}{number}").mkdir()
        shutil.copy(nodes[node] / datafile.FILE, kept)
    (nodes[1] / f"{rebuilds.PREFIX}3").mkdir()
    (nodes[1] / f"{rebuilds.PREFIX}3" / datafile.FILE).write_bytes(b"no database" * 500)
    for directory in nodes.values():
        store_blank(directory, KEY)
    before = sorted(nodes[1].rglob("*"))
    saved, outcomes, _ = salvage(*nodes.values())
    assert (saved[KEY], outcomes) == (b"new", {KEY: "stale"})
    assert sorted(nodes[1].rglob("*")) == before


def test_blank_users_do_not_pass_for_a_cluster_without_users(nodes, tmp_path):
    for directory in nodes.values():
        store_blank(directory, USERS_KEY)
    result = run(None, "salvage", *nodes.values(), "-o", tmp_path / "out.backup", "--skip-damaged")
    assert "damaged or lost" in result.stderr


@pytest.mark.interpreted
def test_a_mutant_that_takes_a_blank_for_an_absent_key_is_caught(nodes):
    where = "paxoskv.backup.survivor:PaxosSurvivor.remove_blanks"
    mutant = Mutant("a blank is an absent key", "H10", where, "self.damage.keys.update(keys)", "pass")
    with planted(mutant), pytest.raises(AssertionError):
        test_a_blank_has_the_outcomes_of_a_damaged_row(nodes, (1, 2), b"old", "stale")
