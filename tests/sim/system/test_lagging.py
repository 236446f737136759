"""A replica is called ok, and another one safe to stop, only if it holds the writes from before its outage ended."""

import asyncio
import contextlib
import itertools
from dataclasses import replace

import pytest
from harness.mutants import Mutant, planted

from paxoskv.client.admin import members
from paxoskv.frontends.request_stats import RequestStats
from paxoskv.paxos.records import Record
from paxoskv.runtime.histogram import Histogram
from paxoskv.server.monitoring import probes
from paxoskv.server.monitoring.health import check_stop, judge
from paxoskv.server.monitoring.metrics import Scrape
from paxoskv.server.monitoring.survey import view_of
from paxoskv.wire.members import SetRouting
from sim.system.faults import leader_of, probe, seen_by
from sim.system.scripted import run

MODES = pytest.mark.parametrize("mode", ["paxos", "raft"])
KEYS = [b"key/%04d" % number for number in range(600)]
DETECTION_S = 4


def running(stage):
    return [number for number, server in enumerate(stage.cluster.servers, 1) if server.is_running and server.node]


async def until_running(stage, node):
    assert await stage.world.wait_until(lambda: node in running(stage), 10, poll_s=0.0002)


def engine_of(stage, node):
    return stage.server(node).node.driver.engine


async def ask(stage):
    """Return what `paxoskv health` would see at this very instant, without waiting for connections."""
    statuses = []

    async def report(server):
        statuses.append(server.node.status() | {"up": True, "address": server.client_address})

    nodes = running(stage)
    for node in nodes:
        stage.server(node).node.context.spawn(report(stage.server(node)))
    await stage.world.wait_until(lambda: len(statuses) == len(nodes), 1, poll_s=0.0001)
    return view_of(statuses)


def stored_version(stage, node, key):
    engine = engine_of(stage, node)
    if key in engine.records.resident:
        return engine.acceptor.store.read([key], use=False)[0][0]
    blob = stage.server(node).drive.database.records.get(key)
    return Record.from_blob(key, blob).accepted if blob else 0


def note_writes(stage, victim):
    """Return a function that counts the writes, of those acknowledged so far, that the victim's disk lacks."""
    others = [node for node in running(stage) if node != victim]
    if "raft" in engine_of(stage, others[0]).status():
        committed = max(engine_of(stage, node).log.committed for node in others)
        return lambda: max(committed - engine_of(stage, victim).journal.durable_index, 0)
    placement = engine_of(stage, others[0]).context.placement
    keys = [key for key in KEYS if victim in placement.replicas(key).nodes]
    newest = {key: max(stored_version(stage, node, key) for node in others) for key in keys}
    return lambda: sum(stored_version(stage, victim, key) < version for key, version in newest.items())


async def watch_return(stage, victim, count_missing, within_s=10):
    """Check every report from now until the victim is ok. Return the findings that were about it."""
    began, seen = stage.now, []
    while True:
        view = await ask(stage)
        health = judge(view)
        seen += [each for each in health.findings if each.node == victim and each.kind == "node-lagging"]
        [member] = [each for each in health.members if each.node == victim]
        fellow = next(node for nodes in view.replica_sets if victim in nodes for node in nodes if node != victim)
        is_ok = not member.problem and not member.lagging and not view.lacks_leader
        if is_ok or (len(view.replica_sets[0]) == 3 and check_stop(view, [fellow]).safe):
            assert not count_missing(), "called ok without the writes"
            return seen
        assert stage.now < began + within_s, health
        await asyncio.sleep(max(0.002, (stage.now - began) / 20))


async def write(stage, node, keys=KEYS, value="new"):
    """Overwrite and delete existing keys, so that key counts reveal nothing."""
    async with stage.through(node, timeout=30) as kv:
        await kv.put_many((key, value) for key in keys)
        await asyncio.gather(*[kv.delete(key) for key in keys[::10]])


def shrink_queues(stage, repairs):
    for node in running(stage):
        context = engine_of(stage, node).context
        context.capacity = replace(context.capacity, repairs=repairs)


@contextlib.contextmanager
def outage(stage, fault, node):
    server = stage.server(node)
    with contextlib.ExitStack() as stack:
        if fault == "restart":
            stack.enter_context(stage.killed(node))
        elif fault == "pause":
            stack.enter_context(stage.paused(node))
        elif fault == "partition":
            for other in set(running(stage)) - {node}:
                stack.enter_context(stage.cut_link(node, other))
        elif fault == "full disk":
            server.drive.fill(True)
            stack.callback(server.drive.fill, False)
        else:
            server.drive.hung_until = dict.fromkeys(server.drive.hung_until, stage.now + DETECTION_S + 0.5)
        yield


def miss_writes(fault, mode="paxos", repairs=None, **shape):
    async def script(stage, kv):
        await kv.put_many((key, "old") for key in KEYS)
        victim = 3 if mode == "paxos" else leader_of(stage) % 3 + 1
        coordinator = victim % len(stage.cluster.servers) + 1
        if repairs:
            shrink_queues(stage, repairs)
        if "disk" in fault:
            context = engine_of(stage, victim).context
            context.capacity = replace(context.capacity, backlog_bytes=1000)
        with outage(stage, fault, victim):
            await asyncio.sleep(DETECTION_S - 1)
            await write(stage, coordinator)
            await asyncio.sleep(1)
            count_missing = note_writes(stage, victim)
        await until_running(stage, victim)
        assert count_missing()
        await watch_return(stage, victim, count_missing, within_s=30)
        await stage.until(lambda: not any(seen_by(stage, node).findings for node in running(stage)))

    run(script, mode, **shape)


FAULTS = ["restart", "pause", "partition", "full disk", "hung disk"]


@MODES
@pytest.mark.parametrize("fault", FAULTS)
def test_a_replica_is_not_ok_until_it_has_what_it_missed(fault, mode):
    miss_writes(fault, mode)


@pytest.mark.parametrize("fault", FAULTS)
def test_the_same_holds_if_the_handoff_queues_overflow(fault):
    miss_writes(fault, repairs=100)


@pytest.mark.parametrize("fault", ["restart", "partition"])
def test_the_same_holds_in_a_sharded_cluster(fault):
    miss_writes(fault, nodes=5, replicas=3)


async def miss_writes_without_hints(stage, kv):
    await kv.put_many((key, "old") for key in KEYS)
    await stage.stop(3)
    await write(stage, 1)
    count_missing = note_writes(stage, 3)
    await stage.restart(1, 2)
    return count_missing


def restart_without_hints():
    async def script(stage, kv):
        count_missing = await miss_writes_without_hints(stage, kv)
        await asyncio.sleep(1)
        stage.server(3).start()
        await until_running(stage, 3)
        assert await watch_return(stage, 3, count_missing, within_s=1)

    run(script)


def test_a_restarted_replica_fetches_writes_whose_hints_are_lost():
    restart_without_hints()


def test_a_restart_in_the_middle_of_catching_up_does_not_end_it():
    async def script(stage, kv):
        count_missing = await miss_writes_without_hints(stage, kv)
        stage.limit_bandwidth(200_000, 3)
        await stage.start(3)
        await stage.until(lambda: 0 < count_missing() < len(KEYS), within_s=30)
        with stage.killed(3):
            pass
        await until_running(stage, 3)
        assert count_missing()
        assert await watch_return(stage, 3, count_missing, within_s=30)

    run(script)


def test_a_lagging_replica_has_a_falling_estimate_and_passes_the_probes():
    async def script(stage, kv):
        count_missing = await miss_writes_without_hints(stage, kv)
        stage.limit_bandwidth(400_000, 3)
        await stage.start(3)
        await stage.until(lambda: [each.lag_keys for each in seen_by(stage, 1).members if each.node == 3] != [None])
        assert check_stop(await ask(stage), [1]).summary == "not safe to stop node 1: node 3 must catch up first"
        assert check_stop(await ask(stage), [3]).safe
        scrape = Scrape(stage.server(1).node.status(), seen_by(stage, 1), RequestStats(), Histogram())
        assert b'paxoskv_lag_keys{member="3"}' in scrape.render()
        probing = asyncio.gather(*[probe(stage, 3, check) for check in (probes.check_node, probes.check_cluster)])
        seen = await watch_return(stage, 3, count_missing, within_s=60)
        assert await probing == [None, None]
        estimates = [int(each.message.split("about ")[1].split()[0]) for each in seen if "about" in each.message]
        assert len(KEYS) * 1.1 > estimates[0] > estimates[-1]

    run(script)


def lose_coordinator(nodes):
    """Node 3 hears everyone but the coordinator, which then dies with its hints."""

    async def script(stage, kv):
        await kv.put_many((key, "old") for key in KEYS)
        with stage.cut_link(1, 3):
            await asyncio.sleep(DETECTION_S)
            await write(stage, 1)
            await asyncio.sleep(1.5)
            count_missing = note_writes(stage, 3)
            stage.server(1).kill()
        assert count_missing()
        assert await watch_return(stage, 3, count_missing)

    run(script, nodes=nodes)


@pytest.mark.parametrize("nodes", [3, 5])
def test_a_replica_lags_after_the_death_of_a_coordinator_that_it_did_not_hear(nodes):
    lose_coordinator(nodes)


@pytest.mark.parametrize("returns", [False, True])
def test_a_replica_lags_if_that_coordinator_dies_before_it_reports_its_debts(returns):
    async def script(stage, kv):
        await kv.put_many((key, "old") for key in KEYS)
        with stage.cut_link(1, 3):
            await asyncio.sleep(2 * DETECTION_S)
            await write(stage, 1)
            count_missing = note_writes(stage, 3)
            stage.server(1).kill()
        if returns:
            await stage.start(1)
        await asyncio.sleep(3.2)
        await watch_return(stage, 3, count_missing)

    run(script)


def lose_all_witnesses():
    async def script(stage, kv):
        await kv.put_many((key, "old") for key in KEYS)
        with outage(stage, "partition", 3):
            await write(stage, 1)
            count_missing = note_writes(stage, 3)
            await asyncio.sleep(DETECTION_S)
            with stage.killed(1, 2):
                stage.forget_connections(3)  # Otherwise the writes could still arrive from the kernels' buffers.
            await asyncio.sleep(2)
        assert await watch_return(stage, 3, count_missing)

    run(script)


def test_a_replica_lags_after_a_partition_that_no_other_node_remembers():
    lose_all_witnesses()


def change_map_during_pause():
    async def script(stage, kv):
        await kv.put_many((key, "old") for key in KEYS[:20])
        await asyncio.sleep(2)
        with stage.paused(3):
            async with stage.through(2) as writer, stage.through(1) as operator:
                await operator.get(b"other")  # Node 3 will read node 1's connection first, and find the new map there.
                await asyncio.sleep(1)
                await writer.put_many((key, "new") for key in KEYS[:20])
                await members.begin_change(operator, SetRouting("spread"))
            await asyncio.sleep(10)
            count_missing = note_writes(stage, 3)
        assert count_missing()
        await watch_return(stage, 3, count_missing)

    run(script)


def test_a_replica_compares_its_keys_if_the_map_has_changed_during_its_pause():
    change_map_during_pause()


def test_a_replica_compares_its_keys_if_a_peer_has_restarted_during_its_pause():
    async def script(stage, kv):
        await kv.put_many((key, "old") for key in KEYS)
        await asyncio.sleep(2)
        with stage.paused(3):
            with stage.cut_link(1, 3):
                await write(stage, 1)
                count_missing = note_writes(stage, 3)
                stage.forget_connections(3, 1)  # Otherwise the writes could still arrive from the kernels' buffers.
                stage.server(1).kill()  # It has had no time to report its debts.
            stage.server(1).start()
            await asyncio.sleep(2.5)  # Anti-entropy begins only later.
        assert count_missing()
        await watch_return(stage, 3, count_missing)

    run(script)


def test_a_replica_compares_its_keys_if_a_peer_was_down_before_its_pause():
    async def script(stage, kv):
        await kv.put_many((key, "old") for key in KEYS)
        stage.server(1).kill()
        await asyncio.sleep(15)
        with stage.paused(3):
            stage.server(1).start()
            await asyncio.sleep(20)
            await write(stage, 1)
            count_missing = note_writes(stage, 3)
            with stage.killed(1):
                pass
            await asyncio.sleep(20)
        assert count_missing()
        await watch_return(stage, 3, count_missing)

    run(script)


def overflow_as_pause_begins():
    async def script(stage, kv):
        await kv.put_many((key, "old") for key in KEYS)
        await asyncio.sleep(2)
        with stage.paused(3):
            engine_of(stage, 1).handoff._count_dropped(3)
            await asyncio.sleep(10)
            assert stage.server(1).node.context.vitals.abandoned == (3,), "resumes without the writes"

    run(script)


def test_a_peer_reports_abandoned_repairs_until_a_paused_replica_can_hear_it():
    overflow_as_pause_begins()


@contextlib.asynccontextmanager
async def steady_writes(stage, node, clients=4):
    async def keep_writing(kv, client):
        for number in itertools.count():
            await kv.put(KEYS[(number * 7 + client) % len(KEYS)] if number % 2 else f"new/{client}/{number}", "load")
            await asyncio.sleep(0.005)

    async with stage.through(node) as kv:
        tasks = [asyncio.create_task(keep_writing(kv, client)) for client in range(clients)]
        try:
            yield
            assert not any(task.done() for task in tasks)
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)


@MODES
def test_lag_ends_under_steady_writes_and_they_do_not_raise_it(mode):
    async def script(stage, kv):
        victim = 3 if mode == "paxos" else leader_of(stage) % 3 + 1
        async with steady_writes(stage, victim % 3 + 1):
            with stage.killed(victim):
                await asyncio.sleep(1)
                count_missing = note_writes(stage, victim)
            await until_running(stage, victim)
            await watch_return(stage, victim, count_missing, within_s=3)
            await asyncio.sleep(1)
            for _ in range(30):
                assert not judge(await ask(stage)).findings
                await asyncio.sleep(0.1)

    run(script, mode)


def test_a_replica_lags_while_large_writes_are_in_transit():
    async def script(stage, kv):
        stage.limit_bandwidth(4_000_000, 3)
        async with stage.through(1) as near:
            for key in KEYS[:20]:
                await near.put(key, b"x" * 200_000)
        count_missing = note_writes(stage, 3)
        await asyncio.sleep(3.2)
        assert await watch_return(stage, 3, count_missing, within_s=60)

    run(script)


def change_map_with_writes_in_transit():
    async def script(stage, kv):
        stage.limit_bandwidth(4_000_000, 3)
        async with stage.through(1) as near:
            for key in KEYS[:20]:
                await near.put(key, b"x" * 200_000)
            await asyncio.sleep(3.2)
            await members.begin_change(near, SetRouting("spread"))
        count_missing = note_writes(stage, 3)
        assert count_missing()
        # Node 2 happens to owe node 3 the map's own write, so the cluster's view alone would hide node 1's silence.
        await ask(stage)
        assert 3 in stage.server(1).node.context.vitals.lagging_followers, "node 1 calls it ok without the writes"
        assert await watch_return(stage, 3, count_missing, within_s=60)

    run(script)


def test_a_new_map_does_not_end_the_lag_of_a_replica_whose_writes_are_in_transit():
    change_map_with_writes_in_transit()


def test_the_death_of_one_node_makes_no_other_lag():
    async def script(stage, kv):
        async with steady_writes(stage, 2, clients=1):
            await write(stage, 1)
            stage.server(1).kill()
            for _ in range(40):
                await asyncio.sleep(0.1)
                health = judge(await ask(stage))
                assert ([each.kind for each in health.findings], health.tolerated_failures) == (["node-down"], 1)

    run(script, nodes=5)


@MODES
@pytest.mark.parametrize("nodes", [(3,), (1, 2, 3)])
def test_an_idle_restart_clears_within_two_seconds(nodes, mode):
    async def script(stage, kv):
        await write(stage, 1)
        await stage.restart(*nodes)
        await stage.until(lambda: not any(seen_by(stage, node).findings for node in (1, 2, 3)), within_s=2)

    run(script, mode)


def test_a_replica_catches_up_beside_a_peer_whose_disk_hangs():
    async def script(stage, kv):
        await stage.stop(3)
        await write(stage, 1)
        count_missing = note_writes(stage, 3)
        drive = stage.server(2).drive
        drive.hung_until = dict.fromkeys(drive.hung_until, stage.now + 60)
        await stage.start(3)
        await watch_return(stage, 3, count_missing, within_s=3)

    run(script, nodes=5)


CATCH_UP = "paxoskv.paxos.maintain.catch_up:CatchUp."
LAG = "paxoskv.server.monitoring.lag:"
RULE = "ok means caught up"
MUTANTS = {
    Mutant("a restart raises no suspicion", RULE, CATCH_UP + "__init__", "self.suspect()", "pass"): (
        restart_without_hints
    ),
    Mutant("any version counts as caught up", RULE, CATCH_UP + "_find_stored", ">= versions[key]", "> 0"): (
        restart_without_hints
    ),
    Mutant("a lost quorum raises no suspicion", RULE, CATCH_UP + "peer_up", "self.suspect()", "pass"): (
        lose_all_witnesses
    ),
    Mutant("a dead node's debts are forgotten", RULE, LAG + "PaxosLag._follow_peers", "not in (own, node)", "< 0"): (
        lambda: lose_coordinator(5)
    ),
    Mutant("a pause is forgotten", RULE, LAG + "PaxosLag.update", " or was_paused", ""): change_map_during_pause,
    Mutant("a new map ends the lag", RULE, LAG + "PaxosLag.update", "fromkeys(self._overdue,", "fromkeys((),"): (
        change_map_with_writes_in_transit
    ),
    Mutant("a paused node counts as told", RULE, LAG + "PaxosLag.sample", " and not link.is_overdue", ""): (
        overflow_as_pause_begins
    ),
}


@pytest.mark.interpreted
@pytest.mark.parametrize("mutant", MUTANTS, ids=str)
def test_a_mutant_is_called_ok_without_the_writes(mutant):
    with planted(mutant), pytest.raises(AssertionError, match="without the writes"):
        MUTANTS[mutant]()
