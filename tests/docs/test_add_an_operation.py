"""CONTRIBUTING's steps to add an operation give one that works in both modes, and is safe during an upgrade."""

import re
import shutil
import sys
import textwrap
from pathlib import Path

import pytest
from compat.clusters import new_cluster, wait_until_connected
from compat.release import MODES, Release
from harness.waiting import eventually

ROOT = Path(__file__).parents[2]
# Prints the results of raising one key through each node in turn, and then in a transaction.
PROGRAM = """
import asyncio, sys
import paxoskv
from paxoskv.core import operations, transaction

async def main(base, *endpoints):
    for number, endpoint in zip((5, 3, 8), endpoints):
        async with paxoskv.connect(endpoint, timeout=30 if base else 1, discover=False) as kv:
            await kv.put("other", "v", timeout=30)
            try:
                print(await kv.maximum("n", base + number))
            except paxoskv.Unavailable as error:
                print("off" if "off until all nodes are upgraded" in str(error) else error)
    async with paxoskv.connect(endpoints[-1], timeout=30 if base else 1, discover=False) as kv:
        builder = kv.atomic()._add(transaction.Action(operations.MAXIMUM, b"n", base + 9)).put("other", "w")
        try:
            print((await builder.commit())[0].value)
        except paxoskv.Unavailable as error:
            print("off" if "off until all nodes are upgraded" in str(error) else error)

asyncio.run(main(int(sys.argv[1]), *sys.argv[2:]))
"""


@pytest.fixture(scope="module")
def extended(tmp_path_factory):
    """A copy of the package with the guide's changes."""
    source = tmp_path_factory.mktemp("extended")
    shutil.copytree(ROOT / "paxoskv", source / "paxoskv")
    blocks = re.findall(r"```diff\n(.*?\n) *```", (ROOT / "CONTRIBUTING.md").read_text(), re.DOTALL)
    for name, hunk in re.findall(r"^# (\S+)\n((?:[ +].*\n)+)", "".join(map(textwrap.dedent, blocks)), re.MULTILINE):
        lines = hunk.splitlines(keepends=True)
        old, new = ("".join(["\n", *[line[1:] for line in lines if line[0] in marks]]) for marks in (" ", " +"))
        text = (source / name).read_text()
        assert text.count(old) == 1, f"{name} no longer has the guide's line {old}"
        (source / name).write_text(text.replace(old, new))
    return Release(source)


@pytest.mark.interpreted
@pytest.mark.parametrize("mode", MODES)
def test_the_operation_is_refused_until_the_last_upgrade_and_then_survives_a_crash(extended, mode, tmp_path):
    def use(base):
        return extended.run([sys.executable, "-c", PROGRAM, str(base), *cluster.endpoints]).splitlines()

    cluster = new_cluster(tmp_path, mode)
    try:
        extended.start_node(cluster, 1)
        extended.start_node(cluster, 2)
        cluster.start(3)
        wait_until_connected(cluster)
        assert use(0) == ["off"] * 4
        cluster.stop(3)
        extended.start_node(cluster, 3)
        eventually(lambda: all("maximum" in each["features"] for each in wait_until_connected(cluster)))
        assert use(100) == ["105", "105", "108", "109"]
        for node in cluster.config.nodes:
            cluster.kill(node)
        with extended.running(cluster):
            assert use(1) == ["109"] * 4
    finally:
        cluster.stop_all()
