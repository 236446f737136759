"""Which copies of a write the client sends, and what it concludes from their replies."""

import asyncio

import pytest
from msgspec.structs import replace

import paxoskv
from paxoskv.client.policy import WRITE, Hedging
from paxoskv.core import features, retry
from paxoskv.core.cluster.map import ClusterMap, Member
from paxoskv.wire import client as wire


@pytest.fixture
def nodes(pair):
    for node in pair:
        node.capabilities = (features.RETRYABLE_WRITES,)
    return pair


@pytest.fixture
async def kv(nodes):
    async with paxoskv.connect([node.address for node in nodes], prefer=0, timeout=30) as client:
        await client.status()
        yield client


def without_hedges(kv):
    kv._router.hedging.take_token = lambda now: False
    for link in kv._router.links:
        link.health.has_stopped = lambda connection, now: False


@pytest.mark.parametrize("fault", ["cut_before_execute", "hang"])
async def test_a_copy_has_the_same_id_is_marked_and_is_never_acknowledged(nodes, kv, fault):
    first, second = nodes
    setattr(first, fault, True)
    assert (await kv.incr("n")).value == 1
    assert first.seen[0].retry[retry.ID_BYTES :] == b"\0"
    assert second.seen[0].retry == first.seen[0].retry[: retry.ID_BYTES] + b"\1"
    await kv.incr("n")
    assert first.settled_ids == second.settled_ids == []


async def test_ids_use_the_nodes_clock_and_a_single_copy_is_acknowledged(nodes, kv):
    without_hedges(kv)
    await kv.incr("n")
    await kv.incr("n")
    earlier = nodes[0].seen[0].retry
    assert 0 <= retry.timestamp_of(earlier) - nodes[0].wall_ms < 60_000
    assert nodes[0].settled_ids == [earlier[: retry.ID_BYTES]]


@pytest.mark.parametrize("status", [paxoskv.Unavailable.status, paxoskv.PermissionDenied.status, retry.REFUSED])
@pytest.mark.parametrize("fault", ["execute_then_cut", "hang"])
async def test_one_refused_copy_does_not_make_the_error_definite(nodes, kv, fault, status):
    setattr(nodes[0], fault, True)
    nodes[1].refuse_with = status
    with pytest.raises(paxoskv.OutcomeUnknown):
        await kv.incr("n", timeout=0.4)
    assert len({request.retry[: retry.ID_BYTES] for node in nodes for request in node.seen}) == 1


async def test_a_refused_write_is_issued_again_above_the_watermark(nodes, kv):
    without_hedges(kv)
    nodes[0].answer_as = lambda identifier: wire.Answer(identifier, retry.REFUSED, b"", 9_000_000, 1_000_000)
    await kv.incr("n")
    [again] = nodes[1].seen
    assert (retry.timestamp_of(again.retry), again.retry[retry.ID_BYTES]) == (9_000_001, 0)


async def test_a_swap_whose_old_value_is_gone_says_that_it_took_effect(nodes, kv):
    nodes[0].execute_then_cut = True
    nodes[1].answer_as = lambda identifier: wire.Answer(identifier, retry.VALUE_UNAVAILABLE, b"\0", 7)
    with pytest.raises(paxoskv.ValueUnavailable, match="once, at version 7"):
        await kv.swap("k", "v")


async def test_a_node_with_smaller_limits_does_not_make_the_error_definite(nodes, kv):
    nodes[0].hang = True
    connection = kv._router.links[1].connection
    connection.hello = replace(connection.hello, value_bytes_max=1)
    with pytest.raises(paxoskv.OutcomeUnknown):
        await kv.put("k", "too long", timeout=0.4)


async def test_closing_the_client_leaves_a_sent_write_in_doubt(nodes, kv):
    nodes[0].hang = nodes[1].hang = True
    write = asyncio.create_task(kv.incr("n"))
    await nodes[0].until(lambda: nodes[0].seen)
    await kv.close()
    with pytest.raises(paxoskv.OutcomeUnknown):
        await write


@pytest.mark.parametrize("retry_writes", [False, True])
async def test_no_copy_is_sent_when_retries_are_off_or_the_other_node_lacks_them(nodes, retry_writes):
    nodes[0].cut_before_execute = True
    if retry_writes:
        nodes[1].capabilities = ()
    async with paxoskv.connect([node.address for node in nodes], prefer=0, retry_writes=retry_writes) as kv:
        await kv.status()
        with pytest.raises(paxoskv.OutcomeUnknown):
            await kv.incr("n", timeout=0.3)
    assert not nodes[1].seen
    assert bool(nodes[0].seen[0].retry) == retry_writes


def test_hedges_add_a_small_fraction_to_a_sustained_overload():
    policy, hedges = Hedging(), 0
    for _ in range(100_000):
        policy.replies += 1
        hedges += policy.take_token(0.0)
    assert 5000 < hedges < 6000


def test_the_hedge_delay_follows_latency_and_ignores_one_outage():
    policy = Hedging()
    for latency_s, least_s, most_s in ((0.4, 0.6, 1.0), (0.001, 0.02, 0.03)):
        for _ in range(100):
            policy.record_latency(WRITE, latency_s, 1.0)
        assert least_s < policy.delays_s[WRITE] < most_s
    policy.record_latency(WRITE, 5.0, 6.0)
    assert policy.delays_s[WRITE] < 0.1


@pytest.mark.parametrize("advertised", ["unreachable", "another cluster"])
async def test_useless_advertised_addresses_are_ignored(pair, advertised):
    forwarded, other = pair
    forwarded.capabilities = (features.CLUSTER_MAP,)
    forwarded.cluster_map = ClusterMap.initial([Member(node, other.address) for node in (1, 2, 3)], 1)
    other.cluster_id = "b" * 32
    if advertised == "unreachable":
        await other.stop()
    async with paxoskv.connect(forwarded.address) as kv:
        await kv._router._topology.fetch
        await kv._router.links[1].first_attempt(30)
        assert all(type(version) is int for version in await kv.put_many((str(n), "x") for n in range(20)))
    assert not other.seen
