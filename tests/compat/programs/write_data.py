"""Leaves a cluster's data in a directory, with its expected contents in expected.json. Runs on released versions only.

Each kind of key exists twice: checkpointed into SQLite, and only in the journal. The scenarios are:

- clean, killed: node 3 is down during the deletes, so their tombstones cannot be collected and it still holds the
  deleted values.
- locked: like killed, with committed transactions and a backup of format 2. Afterwards, one transaction has committed
  but not released its keys, and another has locked its keys but not committed. From 0.3.0 on, it also has
  grouped transactions, an export and, in Paxos mode, keys that were written by take-overs.
- secure: like killed, with TLS and users. Node 3 has missed the second user. From 0.6.0 on, it also has a backup
  with both users.
- sharded: a fifth node has joined four with three replicas.
- moving: a fourth node has been admitted, but has copied nothing.
- replacing: an edit of cluster.toml replaces node 3 with node 4, which has copied nothing.

All but the first end with SIGKILL.
"""

import asyncio
import json
import os
import shutil
import socket
import subprocess
import sys
import time
from pathlib import Path

import pytest

import paxoskv.sync

try:
    from paxoskv.tools.local import launcher
except ImportError:
    try:
        from paxoskv.local import launcher
    except ImportError:
        from paxoskv.server import launcher

IS_FIRST_RELEASE = launcher.__name__ == "paxoskv.server.launcher"
HAS_GROUPS = Path(paxoskv.__file__).with_name("transactions").joinpath("group.py").exists()
HAS_PARTIAL_BACKUPS = Path(paxoskv.__file__).with_name("backup").joinpath("replacement.py").exists()
LONG_TTL_S = 50 * 365 * 86400
PLACES = ("checkpointed", "journaled")
OPTIONS = ["--journal-bytes", "1m"]


def run(endpoints, *arguments, stdin=None):
    environment = os.environ | {"PAXOSKV_ENDPOINTS": ",".join(endpoints), "PAXOSKV_TIMEOUT": "30"}
    command = [sys.executable, "-m", "paxoskv", *map(str, arguments)]
    subprocess.run(command, env=environment, input=stdin, text=True, check=True)


def wait_until(endpoints, condition):
    """Wait until the status of each of these nodes satisfies the condition."""
    deadline = time.monotonic() + 60
    for endpoint in endpoints:
        with paxoskv.sync.connect(endpoint, timeout=30, **{} if IS_FIRST_RELEASE else {"discover": False}) as kv:
            while not condition(status := kv.status()[0]):
                assert time.monotonic() < deadline, status
                time.sleep(0.01)


def start(cluster):
    cluster.start_all()
    wait_until(cluster.endpoints, lambda node: not node.get("joining", True))


def write_keys(kv, place, expected):
    def put(name, value, **options):
        expected["entries"][f"{place}/{name}"] = (value.hex(), kv.put(f"{place}/{name}", value, **options))

    put("overwritten", b"first")
    put("overwritten", b"second")
    put("empty", b"")
    put("binary é", bytes(range(256)) * 80)
    put("expiring", b"lease", ttl=LONG_TTL_S)
    expected["expires_at"][f"{place}/expiring"] = time.time() + LONG_TTL_S
    expected["entries"][f"{place}/counter"] = (b"41".hex(), kv.incr(f"{place}/counter", 41).version)
    expected["absent"][f"{place}/expired"] = kv.put(f"{place}/expired", "gone", ttl=2)
    assert kv.delete(f"{place}/deleted")


def write_transaction(kv, place, expected):
    keys = [f"{place}/a", f"{place}/b"]
    results = kv.atomic().put(keys[0], "both").put(keys[1], "both").commit()
    expected["entries"] |= {key: (b"both".hex(), result.version) for key, result in zip(keys, results, strict=True)}
    return keys


async def write_groups(endpoint, expected):
    """Run transactions on the same keys at once, which the node commits in groups."""
    keys = ["grouped/a", "grouped/b"]
    async with paxoskv.connect(endpoint, timeout=30, discover=False) as kv:
        await asyncio.gather(*[kv.atomic().incr(keys[0]).incr(keys[1]).commit() for _ in range(20)])
        assert (await kv.status())[0]["transactions"]["groups"]
        for key in keys:
            expected["entries"][key] = (b"20".hex(), (await kv.get(key)).version)


def leave_locks(cluster, expected):
    """See `abandon_transactions.py`. Node 2 cannot remove the locks alone."""
    with paxoskv.sync.connect(cluster.endpoints[0], timeout=5, discover=False) as kv:
        expected["after_backup"] = write_transaction(kv, "unfinished", expected)
        with pytest.raises(paxoskv.OutcomeUnknown):
            kv.atomic().incr("journaled/counter").delete("journaled/overwritten").commit()


def write_with_stale_node(directory, mode, scenario, expected):
    is_secure = scenario == "secure"
    config = launcher.prepare(directory, 3, launcher.free_base_port(3), mode, **{"secure": True} if is_secure else {})
    cluster = launcher.LocalCluster(config, OPTIONS)
    end = cluster.stop if scenario == "clean" else cluster.kill
    if is_secure:
        run([], "certs", "--config", config.path)
        os.environ["PAXOSKV_TLS_CA"] = str(directory / "certs" / "ca.crt")
    if scenario == "locked":
        launcher.own_python = lambda: [sys.executable, str(Path(__file__).with_name("abandon_transactions.py"))]
    start(cluster)
    if is_secure:
        run(cluster.endpoints, "user", "add", "root", "--admin", stdin="root-password")
        os.environ.update(PAXOSKV_USER="root", PAXOSKV_PASSWORD="root-password")
    with paxoskv.sync.connect(cluster.endpoints[2:], timeout=30) as kv:
        for place in PLACES:
            expected["absent"][f"{place}/deleted"] = kv.put(f"{place}/deleted", "stale")
        if scenario == "locked":  # Transactions turn on only while all members are up.
            write_transaction(kv, "checkpointed", expected)
    end(3)
    survivors = cluster.endpoints[:2]
    with paxoskv.sync.connect(survivors, timeout=30) as kv:
        kv.get("waits for a leader")
        write_keys(kv, "checkpointed", expected)
        records = len(expected["entries"]) + 2
        while not all(node["storage"]["record_count"] >= records for node in kv.status() if "storage" in node):
            expected["absent"]["filler"] = kv.put("filler", bytes(20_000))
        kv.delete("filler")
        wait_until(survivors, lambda node: node["storage"]["journal_bytes"] <= 500_000)
        write_keys(kv, "journaled", expected)
        if scenario == "locked":
            write_transaction(kv, "journaled", expected)
    if scenario == "locked" and HAS_GROUPS:
        asyncio.run(write_groups(survivors[0], expected))
        run(survivors, "export", "--out", directory / "export")
    if is_secure:
        run(survivors, "user", "add", "reader", "--read", "journaled/", stdin="reader-password")
    if HAS_GROUPS if is_secure else not IS_FIRST_RELEASE:
        run(survivors, "backup", directory / "backup", *["--allow-non-atomic"] * HAS_PARTIAL_BACKUPS)
    if scenario == "locked":
        leave_locks(cluster, expected)
    end(1)
    end(2)
    return cluster


def write_spread_keys(endpoints, place, expected):
    """Also write enough keys to reach every replica set."""
    with paxoskv.sync.connect(endpoints, timeout=30, discover=False) as kv:
        for number in range(40):
            expected["entries"][f"{place}/{number}"] = (b"v".hex(), kv.put(f"{place}/{number}", "v"))
        expected["absent"][f"{place}/deleted"] = kv.put(f"{place}/deleted", "stale")
        write_keys(kv, place, expected)


def is_settled(node):
    members = node["membership"]
    return not members["moving"] and all(each["state"] == "active" for each in members["members"])


def write_with_new_member(directory, mode, scenario, expected):
    nodes = 4 if scenario == "sharded" else 3
    replicas = 3 if mode == "paxos" and scenario != "replacing" else None
    config = launcher.prepare(directory, nodes, launcher.free_base_port(5), mode, replicas)
    with socket.socket() as closed_port:
        closed_port.bind(("127.0.0.1", 0))
        # The new node 4 cannot dial its peers, so it cannot catch up.
        unreachable = {(4, peer): f"127.0.0.1:{closed_port.getsockname()[1]}" for peer in (1, 2)}
        if scenario == "moving":
            unreachable[4, 3] = unreachable[4, 1]
        cluster = launcher.LocalCluster(config, OPTIONS, None if scenario == "sharded" else unreachable)
        start(cluster)
        survivors = cluster.endpoints[:2]
        write_spread_keys(survivors, "checkpointed", expected)
        run(survivors, "compact")
        if scenario == "replacing":
            cluster.stop_all()
            shutil.rmtree(config.node(3).data)
            launcher.replace(directory, [3])
            cluster = launcher.LocalCluster(launcher.prepare(directory, None, None, None), OPTIONS, unreachable)
            cluster.start_all()
        else:
            joined = cluster.join(nodes + 1).config
            cluster.wait_ready(nodes + 1)
            expected["joined"] = {"id": nodes + 1, "client": str(joined.client), "peer": str(joined.peer)}
        if scenario == "sharded":
            wait_until(cluster.endpoints, lambda node: len(node["membership"]["members"]) == 5 and is_settled(node))
        write_spread_keys(survivors, "journaled", expected)
        if scenario == "moving":
            wait_until(survivors, lambda node: node["membership"]["moving"])
        if scenario == "replacing":
            wait_until(cluster.endpoints[2:], lambda node: node["joining"])
        for number in cluster.nodes:
            cluster.kill(number)
    return cluster


def main(directory, mode, scenario):
    """After a failure, the nodes stop when this process exits."""
    expected = {"entries": {}, "expires_at": {}, "absent": {}}
    write = write_with_stale_node if scenario in ("clean", "killed", "locked", "secure") else write_with_new_member
    expected["cluster"] = write(directory, mode, scenario, expected).config.cluster
    (directory / "expected.json").write_text(json.dumps(expected))


if __name__ == "__main__":
    main(Path(sys.argv[1]), *sys.argv[2:])
