"""A real node recovers from a power cut, although its journal omits the values that its database has (U3)."""

import random
import shutil
import sys

from harness import appending_node, power_cut
from harness.appending_node import KEYS, value_after
from harness.processes import compiled_shim

import paxoskv.sync
from paxoskv.tools.local.launcher import LocalCluster, free_base_port, prepare


def test_a_power_cut_during_a_checkpoint_loses_no_append_to_a_large_value(tmp_path):
    cluster = LocalCluster(prepare(tmp_path / "cluster", 1, free_base_port(1), "paxos"), ())
    disk, [endpoint] = power_cut.Disk(tmp_path / "disk"), cluster.endpoints
    serve = [
        "serve",
        "--config",
        cluster.config.path,
        "--node",
        1,
        "--data",
        disk.root / "data",
        "--journal-bytes",
        "8k",
    ]
    program = [sys.executable, appending_node.__file__, endpoint, disk.root / power_cut.ACKNOWLEDGED, *serve]
    shim = compiled_shim(power_cut.SOURCE.read_text(), tmp_path)
    assert disk.run(shim, [str(each) for each in program]) == appending_node.KILLED

    acknowledgements = [at for at, each in enumerate(disk.log) if each.path.name == power_cut.ACKNOWLEDGED]
    under_load = range(acknowledgements[len(KEYS)], len(disk.log))
    journaled = sum(
        len(disk.log[at].data.strip(b"\0")) > 5000 for at in under_load if "journal" in disk.log[at].path.name
    )
    assert journaled < appending_node.CHANGES / 2, "the journal has omitted no value"
    # Just after a sync of the database, its records are ahead of a journal that has not been trimmed yet.
    saves = [at + 1 for at in under_load if disk.log[at].kind == "sync" and disk.log[at].path.name.endswith("-wal")]
    rng, data = random.Random(1), cluster.config.node(1).data
    for cut in sorted([*rng.sample(saves, 5), *rng.sample(under_load, 3)]):
        disk.follow(cut)
        disk.cut(tmp_path / "after")
        shutil.rmtree(data, ignore_errors=True)
        shutil.move(tmp_path / "after" / "data", data)
        cluster.start_all()
        try:
            with paxoskv.sync.connect(endpoint, timeout=30) as kv:
                for key in KEYS:
                    changes = disk.acknowledged.get(key, 0)
                    assert kv.get(key).value in (value_after(changes), value_after(changes + 1)), (cut, key, changes)
        finally:
            cluster.stop_all()
