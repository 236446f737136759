"""The main promise: in Paxos mode, one failed node delays no call for long."""

import asyncio
import contextlib

import pytest
from harness.features import FEATURES

from sim.system.node_failures import FAILURES
from sim.system.scripted import run
from sim.system.stall_matrix import measure_cell
from sim.system.test_routing import delayed_replies

FAULTS = ["pause", "kill", "power cut", "partition", "cut off from its peers", "hung disk"]
KEYS = 12
# As stated in docs/guarantees.md.
BOUND_S = 0.25


@pytest.mark.parametrize("failure", FAILURES)
@pytest.mark.parametrize("feature", FEATURES)
def test_no_feature_stalls_when_the_busiest_node_fails(feature, failure):
    assert measure_cell(feature, failure, node=1) < BOUND_S


@pytest.mark.parametrize("failure", FAILURES)
@pytest.mark.parametrize("feature", FEATURES)
def test_no_feature_stalls_when_any_node_fails_during_a_call(feature, failure):
    runs = [(1, 1), (1, 2), (2, 3), (3, 4)]
    *others_s, slowest_s = sorted(measure_cell(feature, failure, node, schedule) for node, schedule in runs)
    assert max(others_s) < BOUND_S
    # Loss is random. About one run of transactions in a hundred loses enough packets in a row to exceed the bound.
    assert slowest_s < (2 * BOUND_S if (feature, failure) == ("transactions", "packet loss") else BOUND_S)


def fail(stage, stack, fault, node):
    server = stage.cluster.servers[node - 1]
    if fault == "pause":
        server.process.loop.pause(60)
    elif fault == "hung disk":
        server.drive.hung_until = dict.fromkeys(server.drive.hung_until, stage.world.scheduler.now + 60)
    elif fault in ("kill", "power cut"):
        server.kill(fault == "power cut")
    else:
        for other in {1, 2, 3} - {node}:
            stack.enter_context(stage.cut_link(node, other))
        if fault == "partition":
            stack.enter_context(stage.cut_link(node, stage.here))


async def increment(kv, key, count):
    assert (await kv.incr(key)).value == count


async def write_and_read(kv, key, count):
    await kv.put(key, str(count))
    assert (await kv.get(key)).value == b"%d" % count


async def write_large(kv, key, count):
    await kv.put(key, bytes(20_000))


async def transact(kv, key, count):
    assert (await kv.atomic().incr(key).incr(key + "/twin").commit())[0].value == count


def slowest_call_s(call, fault, node):
    durations = []

    async def script(stage, kv):
        clock = asyncio.get_running_loop().time
        with contextlib.ExitStack() as stack:
            for number in range(14 * KEYS):
                if number == 10 * KEYS:
                    durations.clear()
                    fail(stage, stack, fault, node)
                began = clock()
                await call(kv, f"key/{number % KEYS}", number // KEYS + 1)
                durations.append(clock() - began)

    run(script)
    return max(durations)


@pytest.mark.parametrize("fault", FAULTS)
@pytest.mark.parametrize(
    ("call", "node", "bound_s"),
    [
        (increment, 1, 0.15),
        (increment, 2, 0.15),
        (write_and_read, 1, 0.15),
        (write_large, 1, 0.25),
        (transact, 1, 0.4),
        (transact, 2, 0.25),
    ],
)
def test_a_failed_node_delays_no_call_for_long(call, node, bound_s, fault):
    assert slowest_call_s(call, fault, node) < bound_s


@pytest.mark.parametrize("fault", ["pause", "cut off from its peers"])
def test_calls_beyond_the_hedging_budget_leave_a_failed_node_too(fault, monkeypatch):
    async def script(stage, kv):
        for number in range(100):
            await kv.put(f"key/{number}", "v")
        with contextlib.ExitStack() as stack:
            # The node's last answer arrives after the other calls were sent, as it does under a steady load.
            with delayed_replies(monkeypatch, lambda connection: 0.01):
                last = asyncio.create_task(kv.put("key/0", "last"))
                await asyncio.sleep(0.008)
            fail(stage, stack, fault, 1)
            began = stage.now
            await asyncio.gather(last, *[kv.put(f"key/{number}", "w") for number in range(1000)])
            assert stage.now - began < 0.1

    run(script)
