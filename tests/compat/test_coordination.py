"""Released and current clients share locks and elections, and a current client coordinates through released nodes."""

import asyncio
import contextlib
import subprocess

import pytest

import paxoskv
from compat.clusters import client_process
from compat.release import MODES, PREVIOUS, command
from paxoskv.tools.local.launcher import LocalCluster, free_base_port, prepare

WAIT_S = 60


@pytest.fixture(scope="module", params=["sharded", "raft"])
def clients(request, shared_cluster, export_release):
    """A released client and a current one, on current nodes."""
    cluster = shared_cluster(request.param)
    with client_process(cluster, export_release(PREVIOUS).environment) as old, client_process(cluster) as new:
        yield old, new


both_ways = pytest.mark.parametrize("order", [1, -1], ids=["released first", "current first"])


@both_ways
def test_a_holder_of_either_release_excludes_the_other_until_it_lets_go(clients, order):
    first, second = clients[::order]
    token = first(f"(lock := kv.lock('shared', ttl={10 * WAIT_S})).acquire()")
    assert second("kv.lock('shared', timeout=0).acquire()") == "LockTimeout"
    assert second("kv.lock('shared', timeout=0.3).acquire()") == "LockTimeout"
    second.send(f"(lock := kv.lock('shared', timeout={WAIT_S})).acquire()")
    assert first("lock.wait_lost(timeout=0.3)") is False
    assert first("lock.release()") is True
    assert second.receive() > token
    assert second("lock.release()") is True


def test_both_releases_contend_for_one_lock_without_losing_an_update(clients):
    for client in clients:
        client("kv.get('counter')")  # Both are running.
    for client in clients:
        client.send("count(40)")
    numbers, tokens = zip(*sorted(turn for client in clients for turn in client.receive()), strict=True)
    assert numbers == tuple(range(1, 81))
    assert list(tokens) == sorted(set(tokens))


def test_a_released_lock_is_the_first_slot_of_a_semaphore(clients):
    old, new = clients
    assert old("(lock := kv.lock('slots', ttl=60)).acquire()") > 0
    assert new("(lock := kv.semaphore('slots', 2, ttl=60)).acquire() and lock.slot") == 1
    assert new("kv.semaphore('slots', 2, timeout=0).acquire()") == "LockTimeout"
    assert (old("lock.release()"), new("lock.release()")) == (True, True)


@both_ways
def test_each_release_sees_and_succeeds_the_leader_of_the_other(clients, order):
    first, second = clients[::order]
    for client in clients:
        client(f"(election := kv.election('leader', ttl={10 * WAIT_S}))")
    token = first("election.campaign('first one').token")
    assert second("election.leader()") == second("next(leaders := election.observe())") == "first one"
    assert second("election.campaign('second', timeout=0.2)") == "LockTimeout"
    first("election.resign()")
    assert second("next(leaders)") is None
    assert second(f"election.campaign('second', timeout={WAIT_S}).token") > token
    assert (first("election.leader()"), first("election.is_leader")) == ("second", False)
    second("(leaders.close(), election.resign())")


def released_cluster(release, folder, mode, nodes):
    return release.running(LocalCluster(prepare(folder / "released", nodes, free_base_port(nodes), mode)))


async def contend(clients, limit):
    """Let twelve tasks take a lock, or a semaphore if `limit` is above 1. Return the most that held it at once."""
    holders, tokens, most = set(), {}, 0
    has_filled = asyncio.Event()

    async def take_turn(kv):
        nonlocal most
        async with kv.lock("lock", ttl=60) if limit == 1 else kv.semaphore("slots", limit, ttl=60) as lock:
            assert lock.slot not in holders
            assert lock.token > tokens.get(lock.slot, 0)
            holders.add(lock.slot)
            tokens[lock.slot], most = lock.token, max(most, len(holders))
            if len(holders) == limit:
                has_filled.set()
            await has_filled.wait()
            await asyncio.sleep(0.01)
            holders.remove(lock.slot)

    await asyncio.gather(*[take_turn(clients[task % len(clients)]) for task in range(12)])
    return most


@pytest.mark.parametrize("mode", MODES)
@pytest.mark.parametrize("commit", [PREVIOUS])
async def test_a_current_client_coordinates_through_released_nodes(release, mode, tmp_path):
    with released_cluster(release, tmp_path, mode, 3) as cluster:
        async with (
            asyncio.timeout(WAIT_S),
            paxoskv.connect(cluster.endpoints, timeout=WAIT_S) as kv,
            paxoskv.connect(cluster.endpoints, timeout=WAIT_S) as other,
        ):
            await asyncio.to_thread(subprocess.check_output, command("use_client", *cluster.endpoints))
            assert await contend([kv, other], 1) == 1
            assert await contend([kv, other], 3) == 3

            lock = kv.lock("lock", ttl=10 * WAIT_S)
            await lock.acquire()
            with pytest.raises(paxoskv.LockTimeout):
                await other.lock("lock", timeout=0.1).acquire()
            await other.delete("lock")
            assert await lock.wait_lost(), "the holder need not wait for its next renewal"
            await lock.release()

            election = kv.election("leader", ttl=60)
            await election.campaign("me")
            assert await other.election("leader").leader() == b"me"
            await election.resign()

            await other.put("watched/a", "1")
            async with (
                contextlib.aclosing(kv.watch("watched/b")) as one,
                contextlib.aclosing(kv.watch(prefix="watched/")) as many,
            ):
                assert (await anext(one)).value is None
                assert (await anext(many))[:2] == (b"watched/a", b"1")
                version = await other.put("watched/b", "2")
                assert await anext(one) == await anext(many) == (b"watched/b", b"2", version)
                await other.delete("watched/a")
                assert await anext(many) == (b"watched/a", None, 0)
