"""Replacing a node through cluster.toml, on real processes: docs/reference/replacement.md.

tests/sim/system/test_edited_file.py has the other edits and orders, in both modes.
"""

import pytest
from harness.members import edit_members, growable_cluster, read_keys, restart, settled, write_keys

import paxoskv


async def test_an_edit_replaces_a_node_and_the_previous_file_is_then_refused(tmp_path):
    with growable_cluster(tmp_path, 3, "paxos") as cluster:
        old_file = cluster.config.path.read_text()
        async with paxoskv.connect(cluster.endpoints) as kv:
            await settled(kv, 1, 2, 3)
            expected = await write_keys(kv)
            cluster.kill(3)
            edit_members(cluster, replacing=[3])
            cluster.start(4)
            await restart(cluster, 1)
            await settled(kv, 1, 2, 4)
            cluster.kill(1)
            assert await read_keys(kv) == expected
        cluster.config.path.write_text(old_file)
        with pytest.raises(paxoskv.ConfigurationError, match=r"used with epoch 2, and its cluster\.toml has epoch 1"):
            await restart(cluster, 1)
