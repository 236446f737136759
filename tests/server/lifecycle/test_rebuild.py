"""A real node with a damaged page keeps its id and its other rows. It rejoins only if it cannot rebuild (H11)."""

import contextlib
import json
import sqlite3

import pytest
from harness.backups import run
from harness.processes import running_cluster
from harness.waiting import eventually

import paxoskv.sync
from paxoskv.core.errors import PaxosKVError
from paxoskv.server.lifecycle.run import EXIT_FAILED_COMMIT
from paxoskv.storage.database import checksum, schema, summary
from paxoskv.storage.directory import datafile, lost_votes, rebuilds

VALUES = {b"key/%04d" % number: (b"value-%04d" % number).ljust(900, b".") for number in range(2000)}
"""More than the cache holds."""
TABLE_LEAF = 13


@contextlib.contextmanager
def filled_cluster(folder):
    with running_cluster(folder, 3, "--cache-bytes", "1m") as cluster:
        with paxoskv.sync.connect(cluster.endpoints, timeout=60) as kv:
            assert not any(isinstance(each, Exception) for each in kv.put_many(VALUES))
        eventually(lambda: not json.loads(run(cluster, "health", "--json").stdout)["findings"], timeout_s=60)
        run(cluster, "compact")
        yield cluster


def zero_page(cluster, node, key):
    with (cluster.config.node(node).data / datafile.FILE).open("r+b") as file:
        while page := file.read(schema.PAGE_BYTES):
            if page[0] == TABLE_LEAF and VALUES[key] in page:
                file.seek(-len(page), 1)
                file.write(bytes(len(page)))


def read_all(endpoints):
    with paxoskv.sync.connect(endpoints, timeout=60) as kv:
        return {entry.key: entry.value for entry in kv.scan()}


def wait_until_repaired(cluster, node):
    data = cluster.config.node(node).data
    cluster.wait_ready(node)
    log = data.with_name(f"node-{node}.log").read_text()
    assert 'event="database rebuilt"' in log
    assert "repaired once a majority" in log
    eventually(lambda: not list(data.glob("replaced-*")), timeout_s=60)
    assert (lost_votes.read(data), list(data.glob("damaged-*"))) == (None, [])


def test_all_nodes_start_with_a_zeroed_page_and_repair_it(tmp_path):
    with filled_cluster(tmp_path) as cluster:
        for node in (1, 2, 3):
            assert cluster.stop(node) == 0
            zero_page(cluster, node, b"key/%04d" % (500 * node))
        cluster.start_all()
        for node in (1, 2, 3):
            wait_until_repaired(cluster, node)
        cluster.stop(3)
        assert read_all(cluster.endpoints[:2]) == VALUES


def test_a_running_node_that_finds_a_zeroed_page_is_restarted_and_repairs_it(tmp_path):
    with filled_cluster(tmp_path) as cluster:
        zero_page(cluster, 1, b"key/0500")
        process = cluster.nodes[1].process

        def has_exited():
            with contextlib.suppress(PaxosKVError):
                assert read_all(cluster.endpoints) == VALUES
            return process.poll() is not None

        eventually(has_exited, timeout_s=60)
        assert cluster.nodes[1].wait(10) == EXIT_FAILED_COMMIT
        assert lost_votes.writes_of(lost_votes.read(cluster.config.node(1).data))
        cluster.start(1)
        wait_until_repaired(cluster, 1)
        cluster.stop(2)
        assert read_all(cluster.endpoints) == VALUES


def test_a_node_with_a_stale_engine_record_rejoins(tmp_path):
    with filled_cluster(tmp_path) as cluster:
        data, stale = cluster.config.node(3).data, bytes(8)
        assert cluster.stop(3) == 0
        with contextlib.closing(sqlite3.connect(data / datafile.FILE, isolation_level=None)) as database:
            row = (checksum.of_record(b"", stale), stale)
            database.execute("INSERT OR REPLACE INTO records VALUES (x'', 0, ?, x'', ?)", row)
        cluster.start(3)
        eventually(lambda: list(data.glob(f"damaged-*/{lost_votes.FILE}")), timeout_s=60)
        assert 'event="database not rebuilt"' in (tmp_path / "node-3.log").read_text()
        assert not list(data.glob("replaced-*"))
        assert read_all(cluster.endpoints) == VALUES


@pytest.mark.parametrize(("replicas", "is_allowed"), [(1, False), (3, True)])
def test_a_start_knows_the_number_of_replicas_before_it_has_a_map(tmp_path, replicas, is_allowed):
    with running_cluster(tmp_path, 3, replicas=replicas) as cluster:
        path = cluster.config.node(1).data / datafile.FILE

        def has_decided():
            with contextlib.closing(sqlite3.connect(f"{schema.uri(path)}?mode=ro", uri=True)) as database:
                meta = dict(database.execute("SELECT name, value FROM meta"))
            return "record-repair" in meta["app/features"] and summary.allows_blanks(meta) == is_allowed

        eventually(has_decided, timeout_s=30)


def test_nodes_that_cannot_rejoin_try_a_failed_rebuild_again(tmp_path):
    with filled_cluster(tmp_path) as cluster:
        obstacles = []
        for node in (1, 2):
            data, key = cluster.config.node(node).data, b"key/%04d" % (500 * node)
            assert cluster.stop(node) == 0
            with contextlib.closing(sqlite3.connect(data / datafile.FILE, isolation_level=None)) as database:
                row = (checksum.of_record(key, bytes(20)), bytes(20), key)
                database.execute("UPDATE records SET crc = ?, record = ? WHERE key = ?", row)
            obstacles.append(data / rebuilds.NEW_FILE)
            obstacles[-1].mkdir()  # Like a full disk or a read error, this fails the rebuild for a while.
        logs = [tmp_path / f"node-{node}.log" for node in (1, 2)]
        for node in (1, 2):
            cluster.start(node)
        eventually(lambda: all('event="database not rebuilt"' in log.read_text() for log in logs), timeout_s=30)
        for obstacle in obstacles:
            obstacle.rmdir()
        eventually(lambda: all('event="database rebuilt"' in log.read_text() for log in logs), timeout_s=70)
        assert read_all(cluster.endpoints) == VALUES
