"""Fills a three-node cluster and writes its expected contents to expected.json. Runs on the released version only.

Each kind of key exists twice: checkpointed into SQLite, and only in the journal. Node 3 is down during the deletes, so
their tombstones cannot be collected and it still holds the deleted values.
"""

import json
import sys
import time
from pathlib import Path

from paxoskv.server.launcher import LocalCluster, free_base_port, prepare

import paxoskv.sync

LONG_TTL_S = 50 * 365 * 86400
PLACES = ("checkpointed", "journaled")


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


def main(directory, mode, ending):
    config = prepare(directory, 3, free_base_port(3), mode)
    expected = {"cluster": config.cluster, "entries": {}, "expires_at": {}, "absent": {}}
    cluster = LocalCluster(config, ["--journal-bytes", "1m"])
    end = cluster.kill if ending == "killed" else cluster.stop
    cluster.start_all()
    try:
        with paxoskv.sync.connect(cluster.endpoints, timeout=30) as kv:
            while any(node.get("joining", True) for node in kv.status()):
                time.sleep(0.01)
        with paxoskv.sync.connect(cluster.endpoints[2:], timeout=30) as kv:
            for place in PLACES:
                expected["absent"][f"{place}/deleted"] = kv.put(f"{place}/deleted", "stale")
        end(3)
        with paxoskv.sync.connect(cluster.endpoints[:2], timeout=30) as kv:
            kv.get("waits for a leader")
            write_keys(kv, "checkpointed", expected)
            while not all(node["storage"]["record_count"] >= 7 for node in kv.status()):
                expected["absent"]["filler"] = kv.put("filler", bytes(20_000))
            kv.delete("filler")
            while any(node["storage"]["journal_bytes"] > 500_000 for node in kv.status()):
                time.sleep(0.01)
            write_keys(kv, "journaled", expected)
        end(1)
        end(2)
    finally:
        cluster.stop_all()
    (directory / "expected.json").write_text(json.dumps(expected))


if __name__ == "__main__":
    main(Path(sys.argv[1]), *sys.argv[2:])
