"""Locks, semaphores and elections of the blocking client, and their interruption by Ctrl-C."""

import asyncio
import gc
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
from harness.waiting import eventually

import paxoskv.sync

pytestmark = pytest.mark.cluster("sharded", "raft")

DAY = 86_400


def test_threads_share_a_semaphore_and_get_different_slots(kv):
    together, slots = threading.Barrier(3, timeout=30), []

    def work():
        with kv.semaphore("threads", limit=3) as semaphore:
            slots.append(semaphore.slot)
            together.wait()

    threads = [threading.Thread(target=work) for _ in range(6)]
    [thread.start() for thread in threads]
    [thread.join() for thread in threads]
    assert sorted(slots[:3]) == sorted(slots[3:]) == [0, 1, 2]


def test_a_holder_is_told_why_it_lost_the_lock(kv):
    def hold():
        with kv.lock("overwritten", DAY) as lock:
            assert lock.loss is None
            kv.put("overwritten", "other")
            assert lock.wait_lost(30)
            assert "overwritten" in str(lock.loss)

    with pytest.raises(paxoskv.LockLost, match="its key was overwritten"):
        hold()
    with pytest.raises(paxoskv.LockTimeout, match="no lock has written"):
        kv.lock("overwritten", timeout=0).acquire()
    with kv.lock("released") as lock:
        pass
    assert lock.loss is None


def test_a_term_keeps_its_client_from_being_collected(kv):
    term = paxoskv.sync.connect([link.address for link in kv._client._router.links]).election("kept").campaign()
    gc.collect()
    with term._client:
        assert term.release()
        assert kv.get("kept").value is None


def test_another_thread_can_close_an_observer(kv):
    leaders, seen = kv.election("observed").observe(), []
    thread = threading.Thread(target=lambda: [seen.append(leader) for leader in leaders], daemon=True)
    thread.start()
    eventually(lambda: seen)
    kv.election("observed").campaign("me")
    eventually(lambda: seen == [None, b"me"])
    leaders.close()
    thread.join(30)
    assert not thread.is_alive()


@pytest.mark.parametrize("moment", ["before", "after"])
@pytest.mark.parametrize("call", ["acquire", "release", "campaign", "resign"])
def test_an_interrupt_just_before_or_after_a_call_runs_leaves_the_lock_free(kv, monkeypatch, call, moment):
    name = f"interrupted/{call}/{moment}"
    lock, election = kv.lock(name, DAY), kv.election(name, DAY)
    if call == "release":
        lock.acquire()
    elif call == "resign":
        election.campaign()

    def interrupted(coroutine, is_open_ended):
        monkeypatch.undo()
        coroutine.close() if moment == "before" else kv._thread.run(coroutine)
        raise KeyboardInterrupt

    monkeypatch.setattr(kv._thread, "run", interrupted)
    with pytest.raises(KeyboardInterrupt):
        getattr(lock if call in ("acquire", "release") else election, call)()
    assert not lock.held
    assert not election.is_leader
    eventually(lambda: kv.get(name).value is None)


def in_another_thread(call):
    with ThreadPoolExecutor(1) as pool:
        return pool.submit(call).result()


@pytest.mark.parametrize("failure", [paxoskv.BadRequest, KeyboardInterrupt])
@pytest.mark.parametrize("kind", ["lock", "election"])
def test_a_failed_acquire_and_its_release_leave_another_threads_lock_alone(kv, monkeypatch, kind, failure):
    name = f"shared/{kind}/{failure.__name__}"
    lock, election = kv.lock(name, DAY), kv.election(name, DAY)
    acquire, release = (lock.acquire, lock.release) if kind == "lock" else (election.campaign, election.resign)
    in_another_thread(acquire)

    def interrupted(coroutine, is_open_ended):
        monkeypatch.undo()
        coroutine.close()
        raise KeyboardInterrupt

    if failure is KeyboardInterrupt:
        monkeypatch.setattr(kv._thread, "run", interrupted)
    with pytest.raises(failure):
        acquire()
    assert not release()
    assert lock.held or election.is_leader
    release()
    assert kv.get(name).value is None


def test_a_block_whose_lock_another_thread_releases_raises_and_leaves_the_next_holder_alone(kv):
    lock = kv.lock("shared/block", DAY)
    with pytest.raises(paxoskv.LockLost, match="released it"), lock:
        in_another_thread(lambda: (lock.release(), lock.acquire()))
    assert lock.release()
    with lock:
        assert lock.release()


def test_a_failure_does_not_follow_a_pooled_thread_into_its_next_job(kv):
    lock = kv.lock("shared/pooled", DAY)
    lock.acquire()

    async def main():
        asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(1))
        with pytest.raises(paxoskv.BadRequest):
            await asyncio.to_thread(lock.acquire)
        return await asyncio.to_thread(lock.release)

    assert asyncio.run(main())


GREENLETS = """
import sys
from gevent import monkey
monkey.patch_all(thread=sys.argv[2] == "True")
import gevent, paxoskv.sync

def intrude():
    try:
        lock.acquire()
    except paxoskv.BadRequest:
        gevent.sleep(0)
    return lock.release()

with paxoskv.sync.connect(sys.argv[1], timeout=30) as kv:
    try:
        with kv.lock("shared/greenlets") as lock:
            print(gevent.spawn(intrude).get(), lock.held, gevent.spawn(lock.release).get())
    except paxoskv.LockLost:
        print("lost")
"""


@pytest.mark.parametrize("patches_threads", [True, False])
def test_each_greenlet_is_a_caller_of_its_own(cluster, patches_threads):
    program = [sys.executable, "-W", "ignore", "-c", GREENLETS, cluster.endpoints[0], str(patches_threads)]
    done = subprocess.run(program, capture_output=True, text=True, timeout=60)
    assert done.stdout.split() == ["False", "True", "True", "lost"], done.stderr
