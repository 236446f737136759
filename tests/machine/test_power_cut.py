"""Cuts the power of a one-node cluster under load, with its data on ext4. No replica can hide a lost write.

qemu is killed, the drive loses its cache, and the machine boots on what is left. A boot is slow, so earlier cuts are
rebuilt from the drive's log and checked on the host, where e2fsck replays ext4's journal.
"""

import random
import shutil

import pytest
from harness.deployment import BIN
from harness.downloads import check
from machine.clients import Load, find_lost, wait_for_reply
from machine.drive import Drive
from machine.qemu import GUEST, WAIT_S_MAX, Machine, running, wait_for

WRITES = 1000
REPLAYED_CUTS = 12
# The control's drive ignores the flushes of about this many writes before the cut.
IGNORED_WRITES = 100


def boot_and_serve(machine, drive, config):
    machine.boot(init="/usr/local/sbin/init-for-power-cuts", drive=drive.path)
    machine.write("/run/cluster.toml", config.read_text())
    # A crashed node's error goes to the console's log.
    machine.run(
        "/opt/paxoskv/bin/paxoskv serve --config /run/cluster.toml --node 1 --data /mnt/data "
        "--listen-client 10.0.2.100:7401 >/dev/console 2>&1 &"
    )
    wait_for_reply("MSET", "ready:a", 1, "ready:b", 1)


def find_lost_on_host(contents, acknowledged, config):
    disk, data = config.with_name("cut.img"), config.with_name("data")
    disk.write_bytes(contents)
    check("e2fsck", "-y", "-E", "journal_only", disk, codes=(0, 1))
    shutil.rmtree(data, ignore_errors=True)
    check("debugfs", "-R", f"rdump /data {data.parent}", disk)
    with (
        config.with_name("node.log").open("w") as log,
        running(BIN / "paxoskv", "serve", "--config", config, "--node", "1", "--data", data, stderr=log),
    ):
        return find_lost(acknowledged)


def choose_cuts(flushes, rng):
    """Half fall anywhere under load, and half where the most is unflushed, as in a checkpoint."""
    under_load = [index for index, flush in enumerate(flushes[:-1]) if flush.acknowledged]
    under_load.sort(key=lambda index: sum(len(data) for _, data in flushes[index].writes))
    half = REPLAYED_CUTS // 2
    return sorted(rng.sample(under_load[:-half], half) + under_load[-half:])


@pytest.mark.parametrize("mode", ["paxos", "raft"])
def test_a_power_cut_loses_no_acknowledged_write_unless_the_drive_ignores_flushes(image, tmp_path, mode):
    config, empty, rng, load = tmp_path / "cluster.toml", tmp_path / "empty.img", random.Random(), Load()
    config.write_text(
        f'cluster = "cut"\nmode = "{mode}"\nepoch = 1\ninsecure = true\n'
        f'[[nodes]]\nid = 1\nclient = "{GUEST}:7401"\npeer = "{GUEST}:7501"\n'
    )
    check("mke2fs", "-t", "ext4", "-b", "4096", "-E", "lazy_itable_init=0", empty, "192M")
    machine, acknowledged = Machine(image, tmp_path, is_disposable=True), load.acknowledged

    with Drive(tmp_path / "nbd", empty.read_bytes(), acknowledged.__len__) as drive, machine:
        boot_and_serve(machine, drive, config)
        with load:
            wait_for(lambda: len(acknowledged) >= WRITES / 2)
            check(BIN / "paxoskv", "compact", "--endpoints", f"{GUEST}:7401", "--timeout", str(WAIT_S_MAX))
            target = len(acknowledged) + WRITES / 2
            wait_for(lambda: len(acknowledged) >= target)
            machine.cut_power()

    last = len(drive.flushes) - 1
    with Drive(tmp_path / "nbd", drive.contents_after_cut(last, rng), acknowledged.__len__) as survivor, machine:
        boot_and_serve(machine, survivor, config)
        lost = {last: find_lost(acknowledged)}

    for index in choose_cuts(drive.flushes, rng):
        before_cut = acknowledged[: drive.flushes[index].acknowledged]
        lost[index] = find_lost_on_host(drive.contents_after_cut(index, rng), before_cut, config)

    honoured = sum(flush.acknowledged < len(acknowledged) - IGNORED_WRITES for flush in drive.flushes)
    contents = drive.contents_after_cut(last, rng, ignore_flushes_from=honoured)
    lost_in_control = find_lost_on_host(contents, acknowledged, config)

    print(
        f"\n{mode}: {len(lost)} cuts (1 with a reboot, {len(lost) - 1} replayed), "
        f"{len(acknowledged)} acknowledged writes, {sum(map(len, lost.values()))} lost"
        f"\n{mode}, control that ignores the last {last - honoured} flushes: "
        f"1 cut, {len(acknowledged)} acknowledged writes, {len(lost_in_control)} lost"
    )
    assert {index: writes for index, writes in lost.items() if writes} == {}
    assert lost_in_control
