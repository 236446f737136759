"""The load generator: it counts each operation once, by outcome, and measures latency from its scheduled time."""

import asyncio
import functools
import json
import signal
from collections import Counter
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from typing import Any

import pytest
from click.testing import CliRunner
from client.fake_node import FakeNode, ThreadedNodes
from harness.waiting import eventually_async

import paxoskv
from paxoskv.cli.lab.bench import bench
from paxoskv.client.nodes.connection import LOST, UNSENT
from paxoskv.core import errors, features, operations
from paxoskv.core.address import Address
from paxoskv.core.cluster.map import ClusterMap, Member
from paxoskv.core.cluster.placement import Placement
from paxoskv.tools.load import generator as generator_module
from paxoskv.tools.load.generator import Generator
from paxoskv.tools.load.plan import Outcome, Plan
from paxoskv.tools.load.processes import run
from paxoskv.tools.load.sender import error_class
from paxoskv.tools.load.timeline import Timeline

ENDLESS = 600.0


class Clock:
    """A fake clock that advances only when a test changes `now`."""

    def __init__(self) -> None:
        self.now = 1000.0

    def __call__(self) -> float:
        return self.now


def plan_for(nodes: list[FakeNode], **rest: Any) -> Plan:
    defaults: dict[str, Any] = {"clients": 8, "duration_s": ENDLESS, "keys": 20, "load": False}
    return Plan([node.address for node in nodes], **(defaults | rest))


@asynccontextmanager
async def running(plan: Plan, clock: Callable[[], float] | None = None) -> AsyncIterator[Generator]:
    """Run a load during the block. On exit, stop it and wait for the outstanding replies."""
    generator = Generator(plan) if clock is None else Generator(plan, clock)
    task = asyncio.create_task(generator.run())
    try:
        yield generator
    finally:
        generator.stop()
        await task


def seen(nodes: list[FakeNode]) -> int:
    return sum(len(node.seen) for node in nodes)


# Check after every turn of the loop, because the generator sends thousands of requests in a few milliseconds.
until = functools.partial(eventually_async, interval_s=0)


def counter_total(nodes: list[FakeNode]) -> int:
    """The sum of all counters."""
    return sum(int(value) for value, _, _ in nodes[0].store.values() if value is not None)


async def test_every_operation_is_counted_once(nodes: list[FakeNode]) -> None:
    async with running(plan_for(nodes, op="incr")) as generator:
        await until(lambda: seen(nodes) > 2000)
    outcome = generator.outcome
    # Each client's last operation may complete after the measurement ends. Only the increment counts include it.
    assert seen(nodes) - 8 <= outcome.operations <= seen(nodes)
    assert outcome.acknowledged_increments == seen(nodes) == counter_total(nodes)
    assert sum(outcome.coordinators.values()) == outcome.operations
    assert outcome.coordinators.keys() == {node.address for node in nodes}
    assert outcome.errors == {}
    assert outcome.unknown == outcome.unknown_increments == 0


async def test_the_warm_up_is_not_measured(nodes: list[FakeNode]) -> None:
    clock = Clock()
    async with running(plan_for(nodes, warmup_s=0.1, op="incr"), clock) as generator:
        await until(lambda: bool(nodes[0].seen))
        while not generator.outcome.operations:
            warm = seen(nodes)
            await asyncio.sleep(0)
    assert warm > 0
    assert generator.outcome.operations <= seen(nodes) - warm + 8
    assert generator.outcome.acknowledged_increments == counter_total(nodes), "warm-up increments are still counted"


async def test_reads_are_not_counted_as_increments(nodes: list[FakeNode]) -> None:
    async with running(plan_for(nodes, op="incr", read_ratio=0.5, distribution="one-key")) as generator:
        await until(lambda: seen(nodes) > 500)
    kinds = Counter(request.kind for node in nodes for request in node.seen)
    assert generator.outcome.acknowledged_increments == kinds[operations.INCR] == counter_total(nodes)
    assert kinds[operations.GET] > 100


@pytest.mark.parametrize("cls", [cls for cls in errors.all_errors() if cls.status])
async def test_refusals_are_counted_by_class(nodes: list[FakeNode], cls: type[paxoskv.PaxosKVError]) -> None:
    for node in nodes:
        node.refuse_with = cls.status
    async with running(plan_for(nodes, op="incr")) as generator:
        await until(lambda: seen(nodes) > 40)
    outcome = generator.outcome
    assert outcome.errors.keys() == {cls.code}
    assert seen(nodes) - 8 <= outcome.errors[cls.code] <= seen(nodes)
    assert outcome.unknown == (0 if cls.definite else outcome.errors[cls.code])
    assert outcome.unknown_increments == (0 if cls.definite else seen(nodes))
    assert outcome.operations == 0


@pytest.mark.parametrize(
    ("kind", "status", "expected"),
    [
        (operations.PUT, UNSENT, paxoskv.NotReached),
        (operations.GET, UNSENT, paxoskv.NotReached),
        (operations.PUT, LOST, paxoskv.OutcomeUnknown),
        (operations.GET, LOST, paxoskv.Unavailable),
        (operations.INCR, operations.NOT_AN_INTEGER, paxoskv.NotAnInteger),
        (operations.PUT, errors.OutcomeUnknown.status, paxoskv.OutcomeUnknown),
        (operations.GET, errors.OutcomeUnknown.status, paxoskv.Unavailable),
        (operations.PUT, 99, paxoskv.OutcomeUnknown),
    ],
)
def test_failures_are_classified_by_outcome(kind: int, status: int, expected: type[paxoskv.PaxosKVError]) -> None:
    assert error_class(kind, status) is expected


@pytest.mark.parametrize("read_ratio", [0.0, 1.0])
async def test_a_write_on_a_broken_connection_has_an_unknown_outcome(nodes: list[FakeNode], read_ratio: float) -> None:
    async with running(plan_for(nodes, op="incr", read_ratio=read_ratio)) as generator:
        await until(lambda: seen(nodes) > 100)
        nodes[0].execute_then_cut = True
        before = nodes[0].accepted
        await until(lambda: nodes[0].accepted > before + 2)
        nodes[0].execute_then_cut = False
    outcome = generator.outcome
    assert outcome.errors.keys() == {"unavailable" if read_ratio else "outcome-unknown"}
    assert bool(outcome.unknown) is (not read_ratio)
    if not read_ratio:
        least = outcome.acknowledged_increments
        assert least < counter_total(nodes) <= least + outcome.unknown_increments


@pytest.mark.parametrize("read_ratio", [0.0, 1.0])
async def test_the_load_continues_after_timeouts(nodes: list[FakeNode], read_ratio: float) -> None:
    clock = Clock()
    async with running(plan_for(nodes, op="incr", timeout_s=0.3, read_ratio=read_ratio), clock) as generator:
        await until(lambda: seen(nodes) > 100)
        nodes[0].hang = True
        hanging = len(nodes[0].seen)
        await until(lambda: len(nodes[0].seen) == hanging + 8)
        clock.now += 1.0
        await until(lambda: bool(generator.outcome.errors))
        before = len(nodes[1].seen)
        await until(lambda: len(nodes[1].seen) > before + 1000)
        assert len(nodes[0].seen) <= hanging + 8, "a hung node gets no further requests"
        nodes[0].hang = False
    (errors_by_class,) = generator.outcome.errors.items()
    assert errors_by_class[0] == ("unavailable" if read_ratio else "outcome-unknown")
    assert errors_by_class[1] >= len(nodes[0].seen) - hanging > 0
    assert generator.outcome.unknown == (0 if read_ratio else errors_by_class[1])


async def test_a_reply_that_arrives_after_the_timeout_is_not_counted(nodes: list[FakeNode]) -> None:
    clock = Clock()
    async with running(plan_for(nodes[:1], op="incr", timeout_s=0.05), clock) as generator:
        await until(lambda: seen(nodes) > 10)
        nodes[0].hold = True
        before = seen(nodes)
        await until(lambda: seen(nodes) == before + 8)
        clock.now += 1.0
        await until(lambda: generator.outcome.errors.total() >= 8)
        nodes[0].release()
        answered = seen(nodes)
        await until(lambda: seen(nodes) > answered + 100)
    outcome = generator.outcome
    assert outcome.unknown_increments >= 8
    assert outcome.acknowledged_increments + outcome.unknown_increments == counter_total(nodes)


async def test_with_no_node_left_every_attempt_is_counted_as_not_reached(nodes: list[FakeNode]) -> None:
    async with running(plan_for(nodes)) as generator:
        await until(lambda: seen(nodes) > 100)
        for node in nodes:
            await node.stop()
        await until(lambda: generator.outcome.errors["not-reached"] > 0)
        total = generator.outcome.operations
        for node in nodes:
            await node.start()
        await until(lambda: generator.outcome.operations > total)


async def test_keys_go_to_the_node_that_the_client_library_would_choose(nodes: list[FakeNode]) -> None:
    async with running(plan_for(list(reversed(nodes)), distribution="sequential")):
        await until(lambda: seen(nodes) > 100)
    generator_keys = [{request.key for request in node.seen} for node in nodes]
    for node in nodes:
        node.seen.clear()
    async with paxoskv.connect([node.address for node in nodes]) as kv:
        while not all(status["up"] for status in await kv.status()):
            pass
        # Unlike a slow read, a write without an operation id is never also sent to a second node.
        await asyncio.gather(*[kv.put(f"bench/{number}", "v") for number in range(20)])
    assert [{request.key for request in node.seen} for node in nodes] == generator_keys


async def test_keys_go_to_their_home_in_a_sharded_cluster() -> None:
    cluster_map = ClusterMap.initial(map(Member, range(1, 7)), 3)
    async with AsyncExitStack() as stack:
        nodes = [await stack.enter_async_context(FakeNode({}, number)) for number in cluster_map.ids]
        for node in nodes:
            node.cluster_map, node.capabilities = cluster_map, (features.CLUSTER_MAP,)
        await Generator(plan_for(nodes, keys=200, load=True)).prepare()
    assert seen(nodes) == 200
    for node in nodes:
        assert {Placement(cluster_map).home(request.key) for request in node.seen} == {node.node}


async def test_writes_go_to_the_leader_and_reads_to_every_node(nodes: list[FakeNode]) -> None:
    for node in nodes:
        node.leader_hint = 2
    async with running(plan_for(nodes, read_ratio=0.5, keys=200)):
        await until(lambda: seen(nodes) > 400)
    kinds = [{request.kind for request in node.seen} for node in nodes]
    assert kinds == [{operations.GET}, {operations.GET, operations.PUT}]


@pytest.mark.parametrize("fault", ["hang", "disconnect"])
async def test_keys_return_to_a_node_that_has_recovered(nodes: list[FakeNode], fault: str) -> None:
    async with running(plan_for(nodes, timeout_s=0.05)) as generator:
        await until(lambda: seen(nodes) > 100)
        nodes[0].hang = fault == "hang"
        if fault == "disconnect":
            await nodes[0].stop()
        nodes[1].seen.clear()
        await until(lambda: len({request.key for request in nodes[1].seen[-200:]}) == generator.plan.keys)
        nodes[0].seen.clear()
        if fault == "disconnect":
            await nodes[0].start()
        nodes[0].hang = False
        await until(lambda: len(nodes[0].seen) > 100)


async def test_writes_follow_a_new_leader(nodes: list[FakeNode]) -> None:
    async with running(plan_for(nodes)):
        await until(lambda: seen(nodes) > 100)
        for leader, follower in (nodes, reversed(nodes)):
            for node in nodes:
                node.send_leader_hint(leader.node)
            leader.seen.clear()
            await until(lambda: len({request.key for request in leader.seen[-200:]}) == 20)  # noqa: B023
            follower.seen.clear()
            await until(lambda: len(leader.seen) > 500)  # noqa: B023
            assert len(follower.seen) <= 8, "only requests that were already in flight"


async def test_with_route_any_every_client_stays_with_its_node_whatever_the_key(nodes: list[FakeNode]) -> None:
    async with running(plan_for(nodes, route="any", distribution="one-key")):
        await until(lambda: len(nodes[0].seen) > 100)
        await until(lambda: len(nodes[1].seen) > 100)
    assert {request.key for node in nodes for request in node.seen} == {b"bench/0"}


async def test_with_route_any_a_refused_client_moves_to_the_next_node(nodes: list[FakeNode]) -> None:
    first, second = sorted(nodes, key=lambda node: Address.parse(node.address))
    first.refuse_with = errors.Overloaded.status
    async with running(plan_for(nodes, clients=1, route="any")) as generator:
        await until(lambda: generator.outcome.operations > 100)
    assert list(generator.outcome.coordinators) == [second.address]
    assert generator.outcome.errors == {"overloaded": 1}


@pytest.mark.parametrize(("part", "parts"), [(0, 1), (1, 3)])
async def test_sequential_visits_every_key_of_its_part_once_before_any_twice(
    nodes: list[FakeNode], part: int, parts: int
) -> None:
    plan = plan_for(nodes[:1], distribution="sequential", clients=1, keys=30, part=part, parts=parts)
    async with running(plan):
        await until(lambda: len(nodes[0].seen) > 60)
    keys = [request.key for request in nodes[0].seen]
    mine = [b"bench/%d" % number for number in range(part, 30, parts)]
    assert keys[: 2 * len(mine)] == mine * 2


async def test_zipf_has_a_hot_key_and_uniform_does_not(nodes: list[FakeNode]) -> None:
    share = {}
    for distribution in ("zipf", "uniform"):
        nodes[0].seen.clear()
        async with running(plan_for(nodes[:1], distribution=distribution, keys=1000, clients=64)):
            await until(lambda: len(nodes[0].seen) > 5000)
        keys = Counter(request.key for request in nodes[0].seen)
        share[distribution] = keys.most_common(1)[0][1] / keys.total()
    # 1 / sum of 1 / rank^0.99 over 1000 ranks is 0.13.
    assert share["zipf"] > 0.1
    assert share["uniform"] < 0.01


async def test_the_same_seed_draws_the_same_operations(nodes: list[FakeNode]) -> None:
    drawn = []
    for _ in range(2):
        nodes[0].seen.clear()
        async with running(plan_for(nodes[:1], clients=1, read_ratio=0.5, seed=7)):
            await until(lambda: len(nodes[0].seen) > 200)
        drawn.append([(request.kind, request.key, request.argument) for request in nodes[0].seen[:200]])
    assert drawn[0] == drawn[1]


# Latency and pacing.


async def test_an_open_loop_measures_latency_from_the_scheduled_time(nodes: list[FakeNode]) -> None:
    """1000 operations are due during a one-second stall, so they wait between 0 and 1 s, and 0.5 s on average.

    Measuring from the send time would report zero latency for all of them (coordinated omission).
    """
    clock = Clock()
    nodes[0].hold = True
    async with running(plan_for(nodes[:1], rate=1000.0), clock) as generator:
        await until(lambda: generator.sender.started_at > 0)
        clock.now += 1.0
        await until(lambda: len(nodes[0].seen) == 1000)
        nodes[0].release()
        await until(lambda: generator.outcome.operations == 1000)
    result = generator.outcome.to_json()
    assert result["max_ms"] == pytest.approx(999)
    assert result["p50_ms"] == pytest.approx(500, rel=1 / 60)
    assert result["p90_ms"] == pytest.approx(900, rel=1 / 60)
    assert result["ops_per_s"] == 1000
    assert result["longest_gap_ms"] == 1000


@pytest.mark.parametrize("rate", [1.0, 16.0, 1024.0])  # Their intervals are exact in floating point.
async def test_an_open_loop_on_schedule_adds_no_latency(nodes: list[FakeNode], rate: float) -> None:
    """An operation must be sent when it is due. Sending it one interval late would add 62 ms at 16 per second."""
    clock = Clock()
    async with running(plan_for(nodes[:1], rate=rate), clock) as generator:
        await until(lambda: generator.sender.started_at > 0)
        for _ in range(3):
            answered = generator.outcome.operations
            clock.now += 1 / rate
            await until(lambda: generator.outcome.operations > answered)  # noqa: B023
    assert generator.outcome.operations == 3
    assert generator.outcome.histogram.max_us < 10


async def test_a_closed_loop_measures_latency_from_the_send_time(nodes: list[FakeNode]) -> None:
    clock = Clock()
    nodes[0].hold = True
    async with running(plan_for(nodes[:1], clients=3), clock) as generator:
        await until(lambda: len(nodes[0].seen) == 3)
        clock.now += 0.25
        nodes[0].release()
        await until(lambda: generator.outcome.operations > 3)
    assert generator.outcome.histogram.max_us == 250_000
    assert sum(generator.outcome.histogram.counts[1:]) == 3, "all others took no time"


async def test_the_longest_gap_includes_a_wait_that_lasts_until_the_end(nodes: list[FakeNode]) -> None:
    clock = Clock()
    nodes[0].hold = True
    async with running(plan_for(nodes[:1]), clock) as generator:
        await until(lambda: len(nodes[0].seen) == 8)
        clock.now += 3.0
        generator.stop()
        await until(lambda: generator.sender.stopping)
        nodes[0].release()
    assert generator.outcome.operations == 0
    assert generator.outcome.to_json()["longest_gap_ms"] == 3000


@pytest.mark.parametrize("rate", [100, 10**12])
async def test_an_overloaded_open_loop_counts_unsent_operations(
    nodes: list[FakeNode], monkeypatch: pytest.MonkeyPatch, rate: int
) -> None:
    """Missed operations are counted in bulk, or an unreachable rate would keep the loop from ending."""
    monkeypatch.setattr(generator_module, "OPEN_LOOP_IN_FLIGHT_MAX", 10)
    clock = Clock()
    nodes[0].hold = True
    async with running(plan_for(nodes[:1], rate=float(rate)), clock) as generator:
        await until(lambda: generator.sender.started_at > 0)
        clock.now += 1.0
        await until(lambda: len(nodes[0].seen) == 10)
        nodes[0].release()
        await until(lambda: generator.outcome.operations == 10)
    assert generator.outcome.errors == {"not-sent": rate - 10}


async def test_the_processes_of_an_open_loop_do_not_all_send_at_once(nodes: list[FakeNode]) -> None:
    clock = Clock()
    async with running(plan_for(nodes[:1], rate=1.0, part=1, parts=2), clock) as generator:
        await until(lambda: generator.sender.started_at > 0)
        clock.now += 0.5
        await until(lambda: generator.outcome.operations == 1)
    assert generator.outcome.histogram.max_us == 0


async def test_an_open_loop_terminates_when_no_node_is_reachable(nodes: list[FakeNode]) -> None:
    """Failures must be counted in bulk. At this rate, attempting each operation would block the event loop."""
    clock = Clock()
    async with running(plan_for(nodes[:1], rate=1e12), clock) as generator:
        await until(lambda: generator.sender.started_at > 0)
        await nodes[0].stop()
        await until(lambda: generator.router.links[0].connection is None)
        clock.now += 1.0
        await until(lambda: bool(generator.outcome.errors))
    assert generator.outcome.errors == {"not-reached": 10**12}


# Preloading and setup.


async def test_loading_writes_every_key_once_before_anything_is_measured(nodes: list[FakeNode]) -> None:
    async with running(plan_for(nodes, load=True, keys=2000, read_ratio=1.0)) as generator:
        await until(lambda: seen(nodes) > 2100)
    writes = [request for node in nodes for request in node.seen if request.kind == operations.PUT]
    assert len(writes) == len({request.key for request in writes}) == 2000
    for node in nodes:
        kinds = [request.kind for request in node.seen]
        assert kinds == sorted(kinds, reverse=True), "first puts, then gets"
    assert generator.outcome.operations <= seen(nodes) - 2000


async def test_loading_sets_counters_to_zero(nodes: list[FakeNode]) -> None:
    await Generator(plan_for(nodes, op="incr", load=True)).prepare()
    assert {value for key, (value, _, _) in nodes[0].store.items() if key} == {b"0"}
    await _wait_until_idle(nodes)


async def _wait_until_idle(nodes: list[FakeNode]) -> None:
    for node in nodes:
        await node.until(node.is_idle)


async def test_a_node_without_a_majority_is_avoided(nodes: list[FakeNode]) -> None:
    nodes[0].refuse_with = errors.Unavailable.status
    async with running(plan_for(nodes, load=True, clients=1)) as generator:
        await until(lambda: generator.outcome.operations > 200)
    assert all(b"bench/%d" % number in nodes[1].store for number in range(generator.plan.keys))
    assert generator.outcome.errors.total() < generator.outcome.operations / 4


async def test_clients_stay_spread_while_all_nodes_refuse(nodes: list[FakeNode]) -> None:
    for node in nodes:
        node.refuse_with = errors.Unavailable.status
    async with running(plan_for(nodes, clients=8, route="any")):
        await until(lambda: seen(nodes) > 80)
        assert min(len(node.seen) for node in nodes) > 20


async def test_a_failed_preload_reports_the_cause(nodes: list[FakeNode]) -> None:
    for node in nodes:
        node.refuse_with = errors.Overloaded.status
    with pytest.raises(paxoskv.Overloaded, match=r"before the measurement: because the test"):
        await Generator(plan_for(nodes, load=True)).run()


async def test_an_unanswered_preload_times_out(nodes: list[FakeNode]) -> None:
    for node in nodes:
        node.hang = True
    with pytest.raises(paxoskv.OutcomeUnknown, match="no answer in time"):
        await Generator(plan_for(nodes, load=True, timeout_s=0.05)).run()


async def test_oversized_requests_are_refused_before_sending(nodes: list[FakeNode]) -> None:
    with pytest.raises(paxoskv.BadRequest, match="values of 1048577 bytes"):
        await Generator(plan_for(nodes, value_size=1024 * 1024 + 1)).run()
    with pytest.raises(paxoskv.BadRequest, match="keys of 1026 bytes"):
        await Generator(plan_for(nodes, prefix="k" * 1024)).run()
    assert seen(nodes) == 0
    await _wait_until_idle(nodes)


async def test_an_unreachable_cluster_raises_not_reached(closed_port: int) -> None:
    with pytest.raises(paxoskv.NotReached, match="Connection refused"):
        await Generator(Plan([f"127.0.0.1:{closed_port}"])).run()


# Several processes.


@pytest.mark.parametrize("processes", [1, 2])
def test_processes_share_the_clients_and_their_outcomes_add_up(threaded: ThreadedNodes, processes: int) -> None:
    plan = Plan(threaded.endpoints.split(","), clients=5, duration_s=60.0, keys=20, op="incr")
    shown: list[int] = []

    def show_and_stop(operations: int) -> None:
        if operations > 100 >= max(shown, default=0):
            signal.raise_signal(signal.SIGINT)
        shown.append(operations)

    outcome = run(plan, processes, show_and_stop)
    assert outcome.acknowledged_increments == counter_total(threaded.nodes) > 100
    assert 0 < outcome.operations <= outcome.acknowledged_increments
    assert shown == sorted(shown)
    assert shown[-1] > 0
    assert outcome.operations + outcome.late >= shown[-1], "progress includes replies that arrive after the end"


def test_a_worker_failure_stops_all_workers_and_is_reported(closed_port: int) -> None:
    plan = Plan([f"127.0.0.1:{closed_port}"], clients=5, load=False)
    with pytest.raises(paxoskv.NotReached, match="Connection refused"):
        run(plan, 2, lambda operations: None)


@pytest.mark.parametrize("retry_writes", [False, True])
def test_the_client_driver_sends_operation_ids_only_with_retries(threaded: ThreadedNodes, retry_writes: bool) -> None:
    threaded.do(lambda node: setattr(node, "capabilities", (features.RETRYABLE_WRITES,)))
    options = ["--endpoints", threaded.endpoints, "--driver", "client", "--op", "incr", "--no-load", "--json"]
    options += ["--clients", "1", "--keys", "5", "--duration", "0.1", *([] if retry_writes else ["--no-retry-writes"])]
    result = json.loads(CliRunner().invoke(bench, options, catch_exceptions=False).stdout)
    assert {bool(request.retry) for node in threaded.nodes for request in node.seen} == {retry_writes}
    assert result["acknowledged_increments"] == counter_total(threaded.nodes)


def test_outcomes_of_processes_add_up() -> None:
    first, second = Outcome(seconds=1.0, longest_gap_s=0.5), Outcome(seconds=2.0, longest_gap_s=0.25)
    first.histogram.record(0.001)
    second.histogram.record(0.004)
    first.errors["overloaded"] = 1
    second.errors["overloaded"] = 2
    first.coordinators["a:1"] = 1
    second.coordinators["b:1"] = 1
    second.unknown = second.unknown_increments = 3
    first.acknowledged_increments, second.acknowledged_increments = 10, 20
    first.scans, first.scanned_keys, second.scans, second.scanned_keys = 1, 10, 3, 50
    first.merge(second)
    result = first.to_json()
    assert result["operations"] == 2
    assert result["ops_per_s"] == 1.0
    assert result["max_ms"] == 4.0
    assert result["errors"] == {"overloaded": 3}
    assert result["coordinators"] == {"a:1": 1, "b:1": 1}
    assert (first.unknown, first.unknown_increments, first.acknowledged_increments) == (3, 3, 30)
    assert result["longest_gap_ms"] == 500
    assert result["keys_per_scan"] == 15


async def test_a_read_modify_write_is_one_operation_and_loses_no_update(nodes: list[FakeNode]) -> None:
    """Eight clients compete for one key, so all but one conflict and retry."""
    async with running(plan_for(nodes, op="rmw", distribution="one-key")) as generator:
        await until(lambda: generator.outcome.operations > 200)
    kinds = Counter(request.kind for node in nodes for request in node.seen)
    outcome = generator.outcome
    _, version, _ = nodes[0].store[b"bench/0"]
    assert outcome.operations <= version <= outcome.operations + 8
    assert kinds[operations.GET] >= kinds[operations.PUT] > version, "some writes hit a version conflict"
    assert all(
        request.condition is not None for node in nodes for request in node.seen if request.kind == operations.PUT
    )
    assert outcome.errors == {}


@pytest.mark.parametrize("rate", [0.0, 500.0])
async def test_a_failed_read_modify_write_is_counted_once(nodes: list[FakeNode], rate: float) -> None:
    async with running(plan_for(nodes, op="rmw", rate=rate)) as generator:
        await until(lambda: generator.outcome.operations > 100)
        for node in nodes:
            node.refuse_with = paxoskv.Unavailable.status
        await until(lambda: generator.outcome.errors[paxoskv.Unavailable.code] > 20)
    assert generator.sender.in_flight == 0
    assert generator.outcome.unknown == 0


async def test_the_latest_distribution_inserts_new_keys_and_reads_them(nodes: list[FakeNode]) -> None:
    plan = plan_for(nodes, distribution="latest", read_ratio=0.5, load=True)
    async with running(plan):
        await until(lambda: seen(nodes) > 2000)
    requests = [request for node in nodes for request in node.seen]
    written = [request.key for request in requests if request.kind == operations.PUT]
    assert len(written) == len(set(written)) > 500
    newest = max(int(key.rpartition(b"/")[2]) for key in written)
    read = [int(request.key.rpartition(b"/")[2]) for request in requests if request.kind == operations.GET]
    assert max(read) > plan.keys, "new keys are read"
    assert newest == len(written) - 1


# Scans


def enable_scans(nodes: list[FakeNode], page_keys: int = 1000) -> None:
    for node in nodes:
        node.page_keys = page_keys


async def test_a_scan_load_mixes_inserts_with_scans_of_random_start_and_length(nodes: list[FakeNode]) -> None:
    enable_scans(nodes)
    plan = plan_for(nodes, op="scan", read_ratio=0.9, keys=500, scan_length=10, load=True)
    async with running(plan) as generator:
        await until(lambda: generator.outcome.operations > 2000)
    scans = [scan for node in nodes for scan in node.scans_seen]
    assert {end for _, _, end, *_ in scans} == {b"bench0"}
    lengths = Counter(limit for *_, limit in scans)
    assert lengths.keys() == set(range(1, 11))
    assert min(lengths.values()) > len(scans) / 20
    starts = {start for _, start, *_ in scans}
    assert starts <= {b"bench/%d" % number for number in range(500)}
    assert len(starts) > 300
    assert not any(keys_only for *_, keys_only, _, _ in scans)
    requests = [request for node in nodes for request in node.seen]
    written = [request.key for request in requests]
    assert {request.kind for request in requests} == {operations.PUT}
    assert len(written) == len(set(written)), "every write is of a new key"
    assert set(written) == {b"bench/%d" % number for number in range(len(written))}
    assert 0.85 < len(scans) / (len(scans) + len(written) - 500) < 0.95
    outcome = generator.outcome
    assert outcome.errors == {}
    assert outcome.scans + len(written) - 500 == pytest.approx(outcome.operations, abs=16)
    assert 5 < outcome.to_json()["keys_per_scan"] < 6
    assert generator.sender.in_flight == 0


async def test_a_scan_of_several_pages_is_one_operation(nodes: list[FakeNode]) -> None:
    """Each page has three keys, and some keys are deleted."""
    enable_scans(nodes, page_keys=3)
    async with running(plan_for(nodes, op="scan", read_ratio=1.0, scan_length=8, load=True)) as generator:
        await until(lambda: generator.outcome.scans > 20)
        for number in range(20):
            nodes[0].store[b"bench/%d" % (2 * number)] = (None, 0, 0)
        before = generator.outcome.scans
        await until(lambda: generator.outcome.scans > before + 500)
    scans = [scan for node in nodes for scan in node.scans_seen]
    begun = [scan for scan in scans if scan[3] is None]
    assert generator.outcome.scans == pytest.approx(len(begun), abs=16)
    assert generator.outcome.operations == generator.outcome.scans
    assert len(scans) > 1.5 * len(begun)
    assert generator.outcome.scanned_keys <= 8 * generator.outcome.scans
    assert generator.sender.in_flight == 0


@pytest.mark.parametrize("rate", [0.0, 500.0])
async def test_a_failed_scan_is_counted_once_and_never_as_unknown(nodes: list[FakeNode], rate: float) -> None:
    enable_scans(nodes, page_keys=3)
    async with running(plan_for(nodes, op="scan", read_ratio=1.0, load=True, rate=rate)) as generator:
        await until(lambda: generator.outcome.scans > 100)
        for node in nodes:
            node.refuse_with = paxoskv.Overloaded.status
        await until(lambda: generator.outcome.errors[paxoskv.Overloaded.code] > 20)
        for node in nodes:
            node.refuse_with = None
        nodes[0].cut_before_execute = True
        await until(lambda: generator.outcome.errors[paxoskv.Unavailable.code] > 2)
        nodes[0].cut_before_execute = False
    assert generator.sender.in_flight == 0
    assert generator.outcome.unknown == 0
    assert generator.outcome.operations == generator.outcome.scans


async def test_an_unanswered_scan_times_out(nodes: list[FakeNode]) -> None:
    plan = plan_for(nodes[:1], op="scan", read_ratio=1.0, timeout_s=0.05)
    async with running(plan) as generator:
        await until(lambda: generator.outcome.errors[paxoskv.Unavailable.code] >= 8)
        enable_scans(nodes)
        await until(lambda: generator.outcome.scans > 100)
    assert generator.sender.in_flight == 0


async def test_a_timeline_has_every_success_and_every_error(nodes: list[FakeNode]) -> None:
    async with running(plan_for(nodes, timeline=True)) as generator:
        await until(lambda: generator.outcome.operations > 200)
        for node in nodes:
            node.refuse_with = paxoskv.Overloaded.status
        await until(lambda: generator.outcome.errors.total() > 40)
    outcome = generator.outcome
    assert outcome.timeline is not None
    assert sum(outcome.timeline.ok) == outcome.operations
    assert 0 <= outcome.errors.total() - sum(outcome.timeline.errors) <= 8, "the timeline omits the last replies"
    assert len(outcome.gaps_s) == 8
    assert max(outcome.gaps_s) == outcome.longest_gap_s
    shown = outcome.to_json()
    assert shown["began_unix"] > 0
    assert shown["timeline"]["bin_ms"] == 10


def test_timelines_of_several_processes_add_up() -> None:
    first, second = Outcome(timeline=Timeline(), gaps_s=[1.0]), Outcome(timeline=Timeline(), gaps_s=[2.0])
    assert first.timeline is not None
    assert second.timeline is not None
    first.timeline.note(0.001, True)
    second.timeline.note(0.025, True)
    second.timeline.note(0.001, False)
    first.merge(second)
    assert (first.timeline.ok, first.timeline.errors, first.gaps_s) == ([1, 0, 1], [1, 0, 0], [1.0, 2.0])


def test_a_timeline_keeps_the_slowest_call_and_the_failures_by_start_time():
    first, second = Timeline(), Timeline()
    assert "slowest_ms" not in first.to_json()
    first.note_by_start(0.001, 0.002, True)
    second.note_by_start(0.002, 0.5, True)
    second.note_by_start(0.025, 5.0, False)
    first.merge(second)
    assert (first.to_json()["slowest_ms"], first.to_json()["failed"]) == ([500, 0, 0], [0, 0, 1])


@pytest.mark.parametrize("is_answered", [False, True])
async def test_operations_in_flight_at_the_end_are_recorded(nodes: list[FakeNode], is_answered: bool) -> None:
    """A cluster that hangs during the last seconds of a run must not be reported as healthy."""
    clock = Clock()
    for node in nodes:
        node.hold = True
    async with running(plan_for(nodes), clock) as generator:
        await until(lambda: seen(nodes) == 8)
        generator.stop()
        await until(lambda: generator.sender.stopping)
        clock.now += 2
        for node in nodes:
            if is_answered:
                node.release()
            else:
                await node.stop()
    found = generator.outcome.to_json()
    assert found["operations"] == 0
    assert (found["errors"], found["max_ms"]) == (({}, 2000) if is_answered else ({"outcome-unknown": 8}, 0))


async def test_clients_of_several_processes_are_spread_over_the_nodes(nodes: list[FakeNode]) -> None:
    for part in range(len(nodes)):
        before = seen(nodes)
        async with running(plan_for(nodes, clients=1, route="any", part=part, parts=len(nodes))):
            await until(lambda: seen(nodes) > before)  # noqa: B023
    assert all(node.seen for node in nodes)
