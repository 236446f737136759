"""Follows docs/guides/hosts.md on three hosts with one or three nodes each, under load."""

import contextlib
import json
import shlex
import shutil
import subprocess
import sys

import pytest
from harness.deployment import START_UNITS
from harness.examples import commands, is_shown, transcript
from harness.manual import example
from harness.waiting import eventually
from hosts import clients
from hosts.cluster import PAXOSKV
from hosts.network import COMMAND_S_MAX
from hosts.systemd import Systemd

from paxoskv.core.cluster.map import ClusterMap
from paxoskv.core.cluster.placement import preferred_nodes

GUIDE = "docs/guides/hosts.md"
DEPLOY_GUIDE = "docs/guides/deploy.md"
NAMES = ("host-a", "host-b", "host-c")
START = example(DEPLOY_GUIDE, "systemctl enable --now")
STOP = example(GUIDE, "systemctl stop paxoskv\n")
RESIZE = example(GUIDE, "set-nodes-per-host 3")
[APPLY] = commands(example(GUIDE, "member apply --config cluster.toml\n"))
# The largest bound in tests/sim/system/test_no_stall.py for a single key.
NO_STALL_S = 0.25


class Site:
    """The hosts, and the operator's machine, which also runs the load."""

    def __init__(self, network, has_one_node=False, mode="paxos", start=START):
        self.has_one_node, self.mode, self._start = has_one_node, mode, start
        self.network, self.app = network, network.add_host("app")
        self.machines = {}
        if has_one_node:
            self.check(f"paxoskv config create {' '.join(NAMES)} --mode {mode} --insecure")
        else:
            self.expect(example(GUIDE, "config create").replace("--tls", "--insecure"))
        for name in NAMES:
            self.add_machine(name)
            self.install(name)
        export, status = commands(example(GUIDE, "paxoskv status"))
        self.app.environment.update([export.removeprefix("export ").split("=")])
        self.wait_until_safe("host-a")
        assert has_one_node or all(f"zone {name}" in self.check(status) for name in NAMES)

    def add_machine(self, name):
        self.machines[name] = Systemd(self.network.add_host(name))

    def install(self, name):
        shutil.copy(self.app.directory / "cluster.toml", self.machines[name].host.directory)
        self.on(name, self._start)

    def on(self, name, block):
        for line in commands(block):
            self.machines[name].run(line)

    def check(self, line):
        return self.app.check(*PAXOSKV, *shlex.split(line)[1:])

    def expect(self, block):
        [(line, shown)] = transcript(block)
        assert is_shown(shown, output := self.check(line)), output

    def is_safe_to_stop(self, name):
        return self.app.run(*PAXOSKV, "health", "--without", name).returncode == 0

    def wait_until_safe(self, name):
        eventually(lambda: self.is_safe_to_stop(name), timeout_s=COMMAND_S_MAX, interval_s=1)

    def change(self, line):
        """Run a command that must make exactly one move. Return the members' ids."""
        before = self.map()
        self.check(line)
        after = self.map()
        # A move has a joint map and a final one. In Paxos mode, a staged map precedes them if nodes join.
        is_staged = self.mode == "paxos" and after.last_id > before.last_id
        assert after.epoch == before.epoch + 2 + is_staged
        hosts = {member.id: member.peer.partition(":")[0] for member in after.members}
        assert all(len({hosts[node] for node in shard}) == 3 for shard in after.replica_sets())
        if not self.has_one_node:
            assert sorted(hosts[node] for node in preferred_nodes(after).values()) == sorted(set(hosts.values()))
        return list(hosts)

    def lose(self, name):
        self.network.unplug(self.machines[name].host)
        for process in self.machines[name].processes.values():
            process.kill()  # The nodes stop with their supervisor, but nobody hears of that.

    def replace(self, name, successor):
        """Replace a host with a new machine. Return the members' ids."""
        [edit] = commands(example(GUIDE, "config replace-host"))
        assert "warning" not in self.check(edit.replace("host-c", f"{name} --with {successor}"))
        self.add_machine(successor)
        self.install(successor)
        ids = self.change(APPLY)
        variables = self.app.environment
        variables["PAXOSKV_ENDPOINTS"] = variables["PAXOSKV_ENDPOINTS"].replace(name, successor)
        return ids

    def map(self):
        return ClusterMap.decode(bytes.fromhex(self.app.check(sys.executable, "-P", clients.__file__, "print_map")))

    @contextlib.contextmanager
    def load(self):
        """Increment counters meanwhile. Any error or wrong count fails. Yields a function that ends a measurement."""
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
        process = self.app.start(sys.executable, "-P", clients.__file__, "count_until_end_of_input", **pipes)

        def slowest_call_s():
            print(file=process.stdin, flush=True)
            line = process.stdout.readline()
            assert line.startswith("{"), line + process.stdout.read()
            return json.loads(line)["slowest_s"]

        slowest_call_s()
        yield slowest_call_s
        output = process.communicate("", COMMAND_S_MAX)[0]
        assert process.returncode == 0, output


@pytest.fixture
def site(network):
    return Site(network)


def test_a_host_is_lost_without_a_stall_and_is_replaced(site):
    with site.load() as slowest_call_s:
        site.lose("host-c")
        # Nine seconds cover the time until peers and clients give up their connections.
        during_fault_s = max(slowest_call_s() for _ in range(3))
        print(f"slowest call while the host failed: {during_fault_s * 1000:.0f} ms")
        assert during_fault_s < NO_STALL_S
        assert not site.is_safe_to_stop("host-a")

        site.expect(example(GUIDE, "config replace-host"))
        site.add_machine("host-c")
        site.install("host-c")
        assert site.change(APPLY) == [*range(1, 7), 10, 11, 12]

        # The counts must now come from the new host too.
        site.wait_until_safe("host-a")
        site.on("host-a", STOP)
        slowest_call_s()


def test_hosts_are_restarted_added_reused_and_removed(site):
    with site.load():
        eventually(lambda: site.expect(example(GUIDE, "health --without")) or True, interval_s=1)
        site.on("host-a", STOP)
        assert not site.is_safe_to_stop("host-b")
        site.on("host-a", example(GUIDE, "systemctl start paxoskv\n"))
        site.wait_until_safe("host-b")

        site.check(*commands(example(GUIDE, "config add-host")))
        site.add_machine("host-d")
        site.install("host-d")
        assert site.change(APPLY) == [*range(1, 13)]

        site.check(*commands(example(GUIDE, "config replace-host")))
        site.on("host-c", example(GUIDE, "paxoskv.old"))
        site.install("host-c")
        assert site.change(APPLY) == [*range(1, 7), *range(10, 16)]

        [remove] = commands(example(GUIDE, "member remove host-d"))
        assert site.change(remove) == [*range(1, 7), 13, 14, 15]
        assert site.machines["host-d"].exit_codes() == [0]
        refused = site.app.run(*PAXOSKV, "member", "remove", "host-c")
        assert (refused.returncode, "several replicas of a key" in refused.stdout) == (2, True), refused.stdout


def test_hosts_with_one_node_are_replaced_while_running_lost_and_reused(network, mode):
    site = Site(network, has_one_node=True, mode=mode)
    with site.load():
        assert site.replace("host-a", "host-d") == [2, 3, 4]
        assert site.machines["host-a"].exit_codes() == [0]

        site.wait_until_safe("host-b")
        site.lose("host-b")
        assert site.replace("host-b", "host-e") == [3, 4, 5]

        site.check(*commands(example(GUIDE, "config replace-host")))
        site.wait_until_safe("host-c")
        site.on("host-c", example(GUIDE, "paxoskv.old"))
        site.install("host-c")
        assert site.change(APPLY) == [4, 5, 6]


def copy_file(site):
    """Stands in for the printed `rsync` commands."""
    for machine in site.machines.values():
        shutil.copy(site.app.directory / "cluster.toml", machine.host.directory / "etc/paxoskv")


def grow_to_three_nodes_per_host(site):
    site.expect(RESIZE)
    copy_file(site)
    site.has_one_node = False
    assert site.change(APPLY) == [*range(1, 10)]
    listed = json.loads(site.check("paxoskv member list --json"))["members"]
    assert {round(each["share"], 2) for each in listed} == {0.33}


def test_hosts_go_back_to_one_node(network):
    site = Site(network, has_one_node=True)
    with site.load():
        grow_to_three_nodes_per_host(site)
        edit = json.loads(site.check("paxoskv config set-nodes-per-host 1 --config cluster.toml --json"))
        copy_file(site)
        remove, apply = edit["next"][1].split(" && ")
        site.has_one_node = True
        assert site.change(remove) == [1, 2, 3]
        site.check(apply)
        for name in NAMES:
            site.wait_until_safe(name)
            site.on(name, STOP)
            site.on(name, example(GUIDE, "systemctl start paxoskv\n"))
        site.wait_until_safe("host-a")


def test_hosts_change_from_a_unit_for_each_node_to_one_unit(network):
    site = Site(network, start=START_UNITS)
    with site.load():
        for name in NAMES:
            site.wait_until_safe(name)
            site.on(name, example(GUIDE, "systemctl disable --now"))
            assert [*site.machines[name].processes] == ["paxoskv"]
        site.wait_until_safe("host-a")
    assert site.map().ids == tuple(range(1, 10))


def test_hosts_grow_from_one_node_to_three_and_the_first_is_replaced(network):
    site = Site(network, has_one_node=True)
    with site.load() as slowest_call_s:
        grow_to_three_nodes_per_host(site)
        assert site.replace("host-a", "host-d") == [2, 3, 5, 6, *range(8, 13)]
        assert site.machines["host-a"].exit_codes() == [0]
        site.wait_until_safe("host-b")
        site.on("host-b", STOP)
        slowest_call_s()
