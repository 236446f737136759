"""For each incident in the manual, `paxoskv health` names the right node and the right first step.

Each incident runs in both modes, with and without users, and before and after a change of members. The command is given
every node's address, and is also run through each single node that can answer it.
"""

import asyncio
import contextlib
import random
import re
from typing import NamedTuple
from unittest import mock

import pytest

import paxoskv
from paxoskv.client.admin import members
from paxoskv.client.requests.rpc import call
from paxoskv.core.errors import AuthenticationFailed, PaxosKVError
from paxoskv.server.auth.tls import NodeTls
from paxoskv.server.monitoring.health import check_stop
from paxoskv.server.monitoring.survey import ask_cluster, assess, view_of
from paxoskv.server.scrubber import INTERVAL_S
from paxoskv.sim.system import disk
from paxoskv.wire import peer_refusal, users
from paxoskv.wire.members import Remove
from paxoskv.wire.security.users import Rights
from sim.system.changes import apply, edit_settings, replace_disk, settled, write_kept
from sim.system.faults import break_links, pause, seen_by
from sim.system.scripted import run
from sim.system.test_stop_gate import expiring

MODES = pytest.mark.parametrize("mode", ["paxos", "raft"])
DETECTION_S = 8
pytestmark = pytest.mark.usefixtures("quick_logins")


class Site(contextlib.ExitStack):
    """A cluster of three nodes, and what can go wrong with it."""

    def __init__(self, stage):
        super().__init__()
        self.stage, self.login = stage, {"user": ""}

    def connect(self, endpoints, **options):
        return paxoskv.connect(endpoints, tls=False, **self.login, **options)

    async def add_users(self, kv):
        await call(kv, users.ADD, users.UserChange("root", "secret", Rights(admin=True)), object)
        self.login = {"user": "root", "password": "secret"}
        await asyncio.sleep(2)

    async def health(self, *nodes):
        """Do what the command does."""

        async def ask(addresses):
            client = self.connect(addresses, timeout=1, discover=False)
            try:
                return await client.status()
            finally:
                await client.close()

        endpoints = ",".join([self.stage.server(node).client_address for node in nodes])
        given, discovered = await ask_cluster(endpoints, ask)
        return assess(given + discovered)

    async def write(self):
        async with self.connect(self.stage.cluster.first_endpoints, timeout=2) as kv:
            with contextlib.suppress(PaxosKVError):
                await kv.put("key", "value")

    async def kill(self, *nodes):
        for node in nodes:
            self.stage.server(node).kill()

    async def freeze(self, *nodes):
        for node in nodes:
            pause(self.stage, node, 100)

    async def empty(self, *nodes):
        await self.kill(*nodes)
        for node in nodes:
            replace_disk(self.stage, self.stage.server(node)).start()

    async def restore_image(self, node):
        image = self.stage.server(node).drive.take_image()
        await self.write()
        await asyncio.sleep(3)
        await self.kill(node)
        self.stage.server(node).drive.restore(image)
        self.stage.server(node).start()

    async def damage(self, node):
        running = self.stage.server(node).node
        running.context.spawn(running.driver.checkpointer.checkpoint_now())
        await asyncio.sleep(1)
        assert self.stage.server(node).drive.damage_page(disk.FLIPPED_BIT, random.Random(0))
        self.stage.server(node).drive.database.ceiling = None  # Without blanks, any damage costs a mark.
        await self.stage.until(lambda: self.stage.server(node).drive.is_marked, INTERVAL_S + 5)

    async def fill(self, *nodes):
        for node in nodes:
            self.stage.server(node).drive.fill(True)
        await self.write()

    async def hang(self, *nodes):
        for node in nodes:
            self.stage.server(node).drive.hung_until[disk.JOURNAL] = self.stage.now + 100
        await self.write()

    async def cut(self, *links):
        break_links(self.stage, links)

    async def change_limits(self, node):
        await self.kill(node)
        edit_settings(self.stage.server(node), limits={"key_bytes_max": 2000})
        self.stage.server(node).start()

    async def swap_certificates(self, *nodes):
        """tests/server/monitoring/test_findings.py does this with real certificates."""

        def check_peer(tls, transport, cluster, node, address):
            if node in nodes:
                raise peer_refusal.Incompatible("wrong certificate", peer_refusal.WRONG_CERTIFICATE, node)

        self.enter_context(mock.patch.object(NodeTls, "check_peer", check_peer))
        await self.kill(*nodes)
        for node in nodes:
            self.stage.server(node).start()

    async def expire(self, *nodes):
        self.enter_context(expiring(self.stage, nodes, in_s=-60))

    async def set_clock(self, node):
        self.stage.host(node).wall_error_s = 100


class Incident(NamedTuple):
    steps: dict
    """Methods of `Site`, with their arguments."""
    first_step: str
    """A pattern for the remedy of the first finding that is not the general advice to read on."""
    named: dict
    """By node: the kind of its first finding. No other node may have one."""
    has_quorum: bool = True
    is_data_lost: bool = False


START_2, MOUNT = "Start or reconnect node 2\\.", "If the wrong volume is mounted"
DOWN, REFUSED = "node-down", "node-refused"
INCIDENTS = {
    "a node is down": Incident({"kill": [3]}, "Start or resume", {3: DOWN}),
    "a node is frozen": Incident({"freeze": [3]}, "Start or resume", {3: DOWN}),
    "two nodes are down": Incident({"kill": [2, 3]}, "Start or reconnect nodes 2 and 3", {2: DOWN, 3: DOWN}, False),
    "a disk is empty": Incident({"empty": [3]}, MOUNT, {3: REFUSED}),
    "a disk is empty and a node is down": Incident({"kill": [2], "empty": [3]}, START_2, {2: DOWN, 3: REFUSED}, False),
    "two disks are empty": Incident(
        {"empty": [2, 3]}, "Start nodes 2 and 3 on the latest data", {2: REFUSED, 3: REFUSED}, False, True
    ),
    "a disk is an old image": Incident({"restore_image": [3]}, "Start or resume.*replace it", {3: DOWN}),
    "a disk is damaged": Incident({"damage": [3]}, "Start or resume.*replace it", {3: DOWN}),
    "a disk is damaged and a node is down": Incident(
        {"damage": [3], "kill": [2]}, "Start or reconnect nodes 2 and 3.*keep all", {2: DOWN, 3: DOWN}, False
    ),
    "a disk is full": Incident({"fill": [3]}, "Free space", {3: "disk-full"}),
    "all disks are full": Incident({"fill": [1, 2, 3]}, "Free space", dict.fromkeys((1, 2, 3), "disk-full"), False),
    "a disk is full and a node is down": Incident(
        {"fill": [3], "kill": [2]}, START_2, {2: DOWN, 3: "disk-full"}, False
    ),
    "a disk hangs": Incident({"hang": [3]}, "Repair the device", {3: "disk-hangs"}),
    "a node is cut off": Incident({"cut": [(1, 3), (2, 3)]}, "Check the firewall", {3: "link-broken"}),
    "all links are cut": Incident(
        {"cut": [(1, 2), (1, 3), (2, 3)]}, "Check the firewall", {1: "link-broken", 2: "link-broken"}, False
    ),
    "a node has other limits": Incident({"change_limits": [3]}, "Start the node with the same", {3: REFUSED}),
    "a node has other limits and a node is down": Incident(
        {"kill": [2], "change_limits": [3]}, START_2, {1: "link-broken", 2: DOWN}, False
    ),
    "a certificate is wrong": Incident({"swap_certificates": [3]}, "Give the node the directory", {3: REFUSED}),
    "two certificates are wrong": Incident(
        {"swap_certificates": [2, 3]}, "Give the node the directory", {2: REFUSED, 3: REFUSED}, False
    ),
    "a certificate has expired": Incident({"expire": [3]}, "Renew", {3: "certificate-expired"}),
    "a clock is wrong": Incident({"set_clock": [3]}, "Synchronize the clock", {3: "clock-wrong"}),
}


def check_advice(health, incident):
    # Catching up and a missing leader are consequences of the incident, and pass with it.
    findings = [each for each in health.findings if each.kind not in ("node-lagging", "no-leader")]
    named = {each.node: each.kind for each in reversed(findings) if each.node}
    remedies = [each.remedy for each in findings if "Act on the findings below" not in each.remedy]
    assert (named, health.quorum) == (incident.named, incident.has_quorum), findings
    assert re.match(incident.first_step, remedies[0]), findings
    assert any("salvage" in each.remedy + each.message for each in findings) == incident.is_data_lost, findings


@MODES
@pytest.mark.parametrize("has_changed", [False, True], ids=["founders", "changed"])
@pytest.mark.parametrize("has_users", [False, True], ids=["open", "users"])
@pytest.mark.parametrize("name", INCIDENTS)
def test_health_names_the_right_node_and_the_right_first_step(name, has_users, has_changed, mode):
    incident = INCIDENTS[name]

    async def script(stage, kv):
        await write_kept(kv)
        if has_changed:
            stage.cluster.add_joiner()
            await settled(kv, 1, 2, 3, 4)
            await apply(kv, Remove((4,)))
            await asyncio.sleep(5)
        with Site(stage) as site:
            if has_users:
                await site.add_users(kv)
            for step, arguments in incident.steps.items():
                await getattr(site, step)(*arguments)
            await asyncio.sleep(DETECTION_S)
            check_advice(await site.health(1, 2, 3), incident)
            check_advice(await site.health(3, 2, 1), incident)
            for node in (1, 2, 3):
                # A node that has lost its disk knows no users, so it can only reject the command.
                with contextlib.suppress(AuthenticationFailed):
                    if (health := await site.health(node)).members:
                        check_advice(health, incident)

    run(script, mode)


@pytest.mark.parametrize(
    ("mode", "full", "killed", "restarted", "is_readable"),
    [
        ("paxos", [1, 2, 3], [], [], True),
        ("paxos", [1, 2, 3], [], [1, 2, 3], True),
        ("paxos", [2], [3], [], True),
        ("paxos", [1], [2, 3], [], False),
        ("raft", [1, 2, 3], [], [], True),
        ("raft", [1, 2, 3], [], [1, 2, 3], False),
    ],
)
def test_with_full_disks_health_says_that_reads_work_exactly_when_they_do(mode, full, killed, restarted, is_readable):
    async def script(stage, kv):
        await kv.put("stored", "1")
        await asyncio.sleep(1)
        site = Site(stage)
        await site.kill(*killed)
        await site.fill(*full)
        await site.kill(*restarted)
        for node in restarted:
            stage.server(node).start()
        await asyncio.sleep(DETECTION_S)
        await site.write()
        await asyncio.sleep(DETECTION_S)
        health, value = await site.health(1, 2, 3), None
        with contextlib.suppress(PaxosKVError):
            value = (await kv.get("stored")).value
        assert (health.quorum, value == b"1") == (False, is_readable)
        assert ["reads still work" in text for text in (health.summary, health.findings[0].message)] == [
            is_readable
        ] * 2
        assert ("unavailable" in health.findings[0].message) != is_readable

    run(script, mode)


@MODES
def test_a_nodes_own_report_does_not_blame_it_for_the_empty_disk_of_a_peer(mode):
    async def script(stage, kv):
        stage.cluster.add_joiner()
        await settled(kv, 1, 2, 3, 4)
        await apply(kv, Remove((4,)))
        await asyncio.sleep(5)
        await Site(stage).kill(2)
        await Site(stage).empty(3)
        await asyncio.sleep(DETECTION_S)
        check_advice(seen_by(stage, 1), INCIDENTS["a disk is empty and a node is down"])
        assert "event=refused" not in stage.log(1)

    run(script, mode)


@MODES
@pytest.mark.parametrize(("started", "missing"), [((1,), "nodes 2 and 3"), ((1, 2), "node 3")])
def test_a_cluster_that_is_still_forming_asks_for_its_remaining_nodes(mode, started, missing):
    async def script(stage, _):
        await stage.start(*started)
        await asyncio.sleep(30)
        for health in (await Site(stage).health(1, 2, 3), seen_by(stage, 1)):
            assert re.match(f"Start {missing}\\..*a new cluster", health.findings[0].remedy)
            assert not re.search("salvage|replace", str(health.findings))

    run(script, mode, is_formed=False)


@MODES
def test_a_normal_join_of_two_nodes_brings_no_advice_but_to_wait(mode):
    async def script(stage, kv):
        site, remedies = Site(stage), set()
        await kv.put_many({f"key/{number}": bytes(20_000) for number in range(100)})
        joiners = [stage.cluster.add_joiner(), stage.cluster.add_joiner()]
        for joiner in joiners:
            stage.limit_bandwidth(4_000_000, joiner.host)
        while len((health := await site.health(1, 2, 3)).members) < 5 or health.findings:
            remedies |= {each.remedy for each in health.findings}
            await asyncio.sleep(0.05)
        assert remedies
        assert [each for each in remedies if not each.startswith("Wait")] == []
        assert "another move is in progress" in stage.log(joiners[0]) + stage.log(joiners[1])
        assert not any("abort" in stage.log(server) for server in stage.cluster.servers)

    run(script, mode)


@MODES
def test_the_member_list_says_why_active_members_tolerate_no_failure(mode):
    async def script(stage, kv):
        with stage.killed(3):
            await asyncio.sleep(3)
            await kv.put_many({f"key/{number}": bytes(20_000) for number in range(100)})
            stage.limit_bandwidth(4_000_000, 3)
        reasons = set()
        async with stage.through(1) as direct:
            while (found := await members.list_members(direct)).tolerated_failures < 1:
                if all(each.up for each in found.members):
                    reasons.add(found.margin_reason.partition(" (")[0])
                await asyncio.sleep(0.05)
        assert "node 3 is catching up" in reasons
        assert "" not in reasons

    run(script, mode)


@MODES
def test_a_replacement_that_returns_empty_under_its_predecessors_id_is_named(mode):
    async def script(stage, kv):
        (successor := replace_disk(stage, stage.server(3), rejoin=True)).start()
        await settled(kv, 1, 2, 4)
        await asyncio.sleep(5)
        replace_disk(stage, successor, rejoin=False).start()
        await asyncio.sleep(DETECTION_S)
        for health in (await Site(stage).health(1, 2, 3), seen_by(stage, 1)):
            check_advice(health, Incident({}, MOUNT, {4: REFUSED}))

    run(script, mode)


@MODES
def test_a_node_of_another_cluster_is_named_and_proves_no_outage(mode):
    async def script(stage, _):
        edit_settings(stage.server(3), cluster="other")
        await Site(stage).empty(3)
        await asyncio.sleep(DETECTION_S)
        check_advice(await Site(stage).health(1), Incident({}, "Start the node with this cluster's", {3: REFUSED}))
        assert (await Site(stage).health(3, 2, 1)).state != "no quorum"

    run(script, mode)


def test_a_forming_cluster_names_the_node_with_other_settings():
    async def script(stage, _):
        edit_settings(stage.server(3), limits={"key_bytes_max": 2000})
        await stage.start(1, 2, 3)
        await asyncio.sleep(DETECTION_S)
        named = {1: "node-joining", 2: "node-joining", 3: REFUSED}
        check_advice(await Site(stage).health(1, 2, 3), Incident({}, "Start the node with the same", named, False))

    run(script, is_formed=False)


def test_a_disagreement_that_has_no_majority_is_not_blamed_on_the_firewall():
    async def script(stage, _):
        await Site(stage).kill(4, 5)
        await Site(stage).change_limits(3)
        await asyncio.sleep(DETECTION_S)
        [link] = [each for each in (await Site(stage).health(1, 2, 3)).findings if each.kind == "link-broken"]
        assert (link.node, link.remedy.split()[:3]) == (3, ["Compare", "the", "cluster.toml"])

    run(script, nodes=5)


@pytest.mark.parametrize("is_typed", [False, True])
@pytest.mark.parametrize(("reporter", "other"), [(3, "1"), (1, "3")])
def test_lost_votes_on_either_end_of_a_link_make_a_stop_unsafe(reporter, other, is_typed):
    async def script(stage, kv):
        statuses = await kv.status()
        assert check_stop(view_of(statuses), [1]).safe
        link = statuses[reporter - 1]["peers"][other]
        link |= {"state": "down", "reason": "node 3 has lost votes: ...", "cause": {"kind": "lost-votes", "node": 3}}
        if not is_typed:
            del link["cause"]
        assert "votes were lost on node 3" in check_stop(view_of(statuses), [1]).summary

    run(script)
