"""What the operator sees of damaged rows, and what a key that stays blank does to the nodes' other duties (H9, H10)."""

import asyncio
from functools import partial

import pytest
from harness.rules import Rules
from msgspec import structs

from paxoskv.client.requests.rpc import call
from paxoskv.core.errors import PaxosKVError
from paxoskv.server.monitoring import probes
from paxoskv.server.monitoring.findings import BLANK_S_MAX, DAMAGE_DAYS, DAY_S
from paxoskv.server.monitoring.health import check_stop, judge
from paxoskv.server.monitoring.own_view import own_view
from paxoskv.server.monitoring.repairs import NAMED_KEYS_MAX, delete_replaced_databases
from paxoskv.server.scrubber import INTERVAL_S
from paxoskv.storage.directory import rebuilds
from paxoskv.wire.vitals import BLANK_KEYS
from sim.system.faults import seen_by
from sim.system.scripted import run
from sim.system.test_damage_rejoin import mark
from sim.system.test_stop_gate import check_that_they_stay, run_gated, terminate

rules = Rules()
WATCH = "server.monitoring.repairs:RepairWatch."
KEYS = [b"secret/%02d\n" % number for number in range(NAMED_KEYS_MAX + 5)]
KEY = KEYS[0]


async def store(stage, kv):
    await kv.put_many(dict.fromkeys([*KEYS, b"other"], b"v"))
    await asyncio.sleep(INTERVAL_S * 2)


async def lose_rows(stage, keys, *nodes):
    """Damage rows while their nodes are down, so that no memory has the records."""
    for node in nodes:
        server = stage.server(node)
        server.kill()
        server.drive.is_damaged = server.drive.database.is_large = True
        for key in keys:
            server.drive.database.damage_row(key)
    await stage.start(*nodes)


def findings(stage, through=3):
    return {(each.kind, each.node): each.message for each in seen_by(stage, through).findings}


def view_of(stage, number):
    node = stage.server(number).node
    return own_view(node.context, node.peers, node.driver)


@rules.catches(
    "H10", "the engine is not told", "server.driver:Driver._rewrite_damaged_rows", "rows(keys, ", "rows([], "
)
@rules.catches("H10", "a restart ends the report", WATCH + "_record_damage", "if not self._is_saving", "if False")
def test_the_scrub_has_a_row_rewritten_and_the_report_outlasts_a_restart():
    async def script(stage, kv):
        await store(stage, kv)
        server = stage.server(1)
        server.drive.database.damage_row(KEY)
        server.node.context.spawn(server.drive.database.user.scrub(partial(asyncio.sleep, 0)))
        await asyncio.sleep(2)
        assert not server.drive.database.unreadable
        assert 'event="damaged rows" count=1' in stage.log(1)
        assert 'event="rows repaired" count=1' in stage.log(1)
        await stage.restart(1)
        await asyncio.sleep(5)
        assert list(findings(stage)) == [("disk-damaged", 1)]
        assert "it has had 1 damaged row, the last on 20" in findings(stage)["disk-damaged", 1]
        assert (seen_by(stage, 3).state, server.node.status()["damaged_rows"]) == ("healthy", 1)
        view = view_of(stage, 3)
        assert judge(structs.replace(view, now_s=view.now_s + (DAMAGE_DAYS - 0.1) * DAY_S)).findings
        assert not judge(structs.replace(view, now_s=view.now_s + DAMAGE_DAYS * DAY_S)).findings

    run(script)


def test_a_rebuild_is_reported():
    async def script(stage, _):
        await stage.stop(2)
        now_s = round(view_of(stage, 3).now_s)
        stage.server(2).drive.database.metadata |= {rebuilds.COUNT: "2", rebuilds.TIME: str(now_s)}
        await stage.start(2)
        await asyncio.sleep(5)
        assert "it has had 2 rebuilds, the last on" in findings(stage)["disk-damaged", 2]

    run(script)


def test_a_row_that_the_replay_needs_is_repaired_and_reported():
    async def script(stage, kv):
        await store(stage, kv)
        await kv.put(KEY, b"journaled")
        await asyncio.sleep(1)
        assert stage.server(1).drive.database.journal
        await lose_rows(stage, [KEY], 1)
        await stage.until_logged(1, 'event="rows repaired" count=1 from_replicas=1')
        await stage.stop(2)
        assert (await kv.get(KEY)).value == b"journaled"

    run(script)


def test_keys_that_wait_for_a_stopped_node_are_counted_in_findings_and_named_on_request():
    async def script(stage, kv):
        await store(stage, kv)
        await stage.stop(2)
        await lose_rows(stage, KEYS, 1)
        await asyncio.sleep(BLANK_S_MAX - 3)
        assert ("keys-blank", 1) not in findings(stage)
        await asyncio.sleep(8)
        assert findings(stage)["keys-blank", 1] == f"node 1 cannot repair {len(KEYS)} keys"
        assert seen_by(stage, 3).state == "no quorum"
        assert "secret" not in str([findings(stage), stage.server(1).node.status()])
        assert stage.log(1).count("keys stay blank") == 1
        named = await call(kv, BLANK_KEYS, None, list[bytes], node=1)
        assert len(named) == NAMED_KEYS_MAX
        assert set(named) < set(KEYS)
        await stage.start(2)
        await stage.until(lambda: list(findings(stage)) == [("disk-damaged", 1)], 15)
        assert stage.server(1).node.status()["engine"]["repaired_blanks"] == len(KEYS)
        assert seen_by(stage, 3).quorum

    run(script)


def test_a_key_that_is_blank_on_two_nodes_takes_neither_out_of_service():
    async def script(stage, kv):
        await store(stage, kv)
        await lose_rows(stage, [KEY], 1, 2)
        await asyncio.sleep(BLANK_S_MAX + 5)
        for _ in range(3):
            with pytest.raises(PaxosKVError):
                await kv.get(KEY, timeout=3)
            began = stage.now
            for key in KEYS[1:]:
                await kv.put(key, b"new")
            assert stage.now - began < 1
        health = seen_by(stage, 3)
        assert (health.state, health.quorum, health.tolerated_failures) == ("no quorum", False, -1)
        damaged = {(kind, node) for kind in ("keys-blank", "disk-damaged") for node in (1, 2)}
        # Node 3 has been without a quorum, and the blanks may hide a write that it has missed.
        assert set(findings(stage)) == damaged | {("node-lagging", 3)}
        for number in (1, 2, 3):
            async with stage.through(number) as direct:
                assert (await direct.get("other")).value == b"v"
            assert not check_stop(view_of(stage, number), [number]).safe
            node, results = stage.server(number).node, []

            async def probe(node=node, number=number, results=results):
                for check in (probes.check_node, probes.check_cluster):
                    results.append(await check(node.dispatcher, seen_by(stage, number)))

            node.context.spawn(probe())
            await asyncio.sleep(1)
            assert results == [None, None]

    run(script)


def test_a_blank_beside_a_lost_disk_admits_a_rejoin_but_no_remedy_advises_one():
    def remedies(stage):
        return {each.kind: each.remedy for each in seen_by(stage, 3).findings}

    async def script(stage, kv):
        await store(stage, kv)
        mark(stage.server(2))
        await lose_rows(stage, [KEY], 1)
        await asyncio.sleep(BLANK_S_MAX + 5)
        assert "replace" not in remedies(stage)["node-down"]
        assert all(word in remedies(stage)["keys-blank"] for word in ("overrides", "one lost disk", "salvage"))
        for attempt in (partial(kv.put, KEY, b"new"), partial(kv.delete, KEY)):
            with pytest.raises(PaxosKVError):
                await attempt(timeout=3)
        stage.server(2).start()
        await stage.until(lambda: stage.cluster.map.move and "move-waiting" in remedies(stage), 90)
        assert stage.cluster.map.move.joining == (4,)
        assert "blank keys first" in remedies(stage)["move-waiting"]
        assert "all members as active" in stage.log(2)
        assert seen_by(stage, 3).state == "no quorum"
        assert (await kv.get("other")).value == b"v"

    run(script)


def test_the_stop_gate_holds_an_intact_replica_until_a_blank_is_repaired():
    async def script(stage, kv):
        await store(stage, kv)
        with stage.cut_link(1, 2), stage.cut_link(1, 3):
            await lose_rows(stage, [KEY], 1)
            terminate(stage, 2)
            await check_that_they_stay(stage, 2)
        await stage.until(lambda: not stage.server(2).is_running, 60)
        assert "rows repaired" in stage.log(1)
        assert (await kv.get(KEY)).value == b"v"

    run_gated(script)


def test_replaced_databases_are_deleted_only_once_no_blank_remains():
    async def script(stage, kv):
        await store(stage, kv)
        await stage.stop(2)
        await lose_rows(stage, [KEY], 1)
        node, deletions = stage.server(1).node, []

        class Directory:
            def delete_replaced_databases(self):
                deletions.append(stage.server(1).drive.database.records[KEY])

        node.context.spawn(delete_replaced_databases(node.context, node.driver, Directory()))
        await asyncio.sleep(30)
        assert not deletions
        await stage.start(2)
        await stage.until(lambda: deletions, 15)
        assert deletions[0].endswith(b"v")

    run(script)


test_mutant = rules.mutant_test()
