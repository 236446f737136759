"""The transition tables of locks, leases and watches are exact: runs take every listed transition, and no other."""

import asyncio
import itertools
from dataclasses import replace

import pytest

import paxoskv
from paxoskv.client.leases import key as lease_key
from paxoskv.client.locks import acquisition
from paxoskv.client.watches import reader
from paxoskv.core.limits import Capacity
from sim.system import scripted

TTL = 0.6


def record_transitions(monkeypatch, machine):
    """Return a set that collects the class's changes of phase, even those whose assertion a task would swallow."""
    taken, enter = set(), machine._enter

    def record(self, phase):
        if phase is not self.phase:
            taken.add((self.phase, phase))
        enter(self, phase)

    monkeypatch.setattr(machine, "_enter", record)
    return taken


def test_an_acquisition_takes_exactly_the_transitions_of_its_table(monkeypatch):
    async def script(stage, kv):
        lock = kv.lock("l", TTL)
        await lock.acquire()
        with pytest.raises(paxoskv.LockTimeout):
            await kv.lock("l", timeout=0).acquire()
        assert (await lock.release(), lock.loss) == (True, None)

        async def delete_and_notice():
            await kv.delete("l")
            await lock.wait_lost()

        async def cancel_the_renewals():
            lock._acquisition._renewer.cancel()
            await lock.wait_lost()

        for lose in delete_and_notice, cancel_the_renewals, lambda: kv.delete("l"):
            await lock.acquire()
            await lose()
            assert (await lock.release(), type(lock.loss)) == (False, paxoskv.LockLost)
        (await kv.lock("other")._take_key(hands_over=True)).hand_over()

    taken = record_transitions(monkeypatch, acquisition.Acquisition)
    scripted.run(script, nodes=1)
    assert taken == acquisition.TRANSITIONS


def lose_the_next_reply(kv, name):
    async def call(*arguments, **options):
        delattr(kv, name)
        await getattr(kv, name)(*arguments, **options)
        raise paxoskv.OutcomeUnknown("no reply")

    setattr(kv, name, call)


def test_a_key_of_a_lease_takes_exactly_the_transitions_of_its_table(monkeypatch):
    async def script(stage, kv):
        async def reach(phase):
            assert await stage.world.wait_until(lambda: lease._set.keys[b"k"].phase is phase, 4 * TTL, poll_s=0.01)
            assert lease.holds("k") == (phase is lease_key.KeyPhase.RENEWING)

        async def put_after_another_writer(*arguments, **options):
            del kv.put
            await kv.put("k", "theirs")
            return await kv.put(*arguments, **options)

        async with kv.lease(TTL) as lease:
            # A renewal is in doubt, and then the rewrite too.
            await lease.put("k", "mine")
            lose_the_next_reply(kv, "expire")
            lose_the_next_reply(kv, "put")
            await reach(lease_key.KeyPhase.AWAITING_EXPIRY)
            await reach(lease_key.KeyPhase.RENEWING)

            # The application does not wait for the expiry.
            lose_the_next_reply(kv, "expire")
            await reach(lease_key.KeyPhase.AWAITING_EXPIRY)
            await lease.put("k", "mine")
            lose_the_next_reply(kv, "expire")
            await reach(lease_key.KeyPhase.AWAITING_EXPIRY)
            with pytest.raises(paxoskv.OutcomeUnknown):
                await lease.delete("k")

            # The key expires during a pause, and another writer takes it.
            await lease.put("k", "mine")
            kv.put = put_after_another_writer
            asyncio.get_running_loop().pause(2 * TTL)
            await reach(lease_key.KeyPhase.IDLE)
            await lease.put("k", "mine")

    taken = record_transitions(monkeypatch, lease_key.LeaseKey)
    scripted.run(script, nodes=1)
    assert taken == lease_key.TRANSITIONS


def test_a_watch_takes_exactly_the_transitions_of_its_table(monkeypatch):
    async def script(stage, kv):
        keys = [b"p/%02d" % number for number in range(40)]
        await kv.put_many(dict.fromkeys(keys, "v"))
        async with kv.watch(prefix="p/") as watch:
            await asyncio.sleep(5)  # The scan has several pages, and becomes overdue.
            assert [(await anext(watch)).key for _ in keys] == keys

    monkeypatch.setitem(scripted.ROOMY, "capacity", replace(Capacity(), page_bytes=300))
    taken = record_transitions(monkeypatch, reader.WatchReader)
    scripted.run(script, nodes=1)
    assert taken == reader.TRANSITIONS


async def use_lock(kv):
    async with kv.lock("k", TTL):
        await kv.delete("k")


async def use_lease(kv):
    async with kv.lease(TTL) as lease:
        await lease.put("k", "mine")


async def use_watch(kv):
    async with kv.watch("k") as watch:
        await kv.get("k")
        await anext(watch)


@pytest.mark.parametrize("cancels_all_tasks", [False, True], ids=["close", "cancel and close"])
@pytest.mark.parametrize(
    ("use", "machine", "table"),
    [
        (use_lock, acquisition.Acquisition, acquisition.TRANSITIONS),
        (use_lease, lease_key.LeaseKey, lease_key.TRANSITIONS),
        (use_watch, reader.WatchReader, reader.TRANSITIONS),
    ],
    ids=["lock", "lease", "watch"],
)
def test_a_shutdown_at_any_step_takes_only_listed_transitions(monkeypatch, use, machine, table, cancels_all_tasks):
    async def script(stage, kv):
        for steps in itertools.count():
            async with stage.connect() as closing:
                earlier = asyncio.all_tasks()
                using = asyncio.create_task(use(closing))
                for _ in range(steps):
                    await asyncio.sleep(0)
                has_finished = using.done()
                if cancels_all_tasks:
                    for task in sorted(asyncio.all_tasks() - earlier, key=lambda task: task.get_name().zfill(20)):
                        task.cancel()
            await asyncio.wait([using])
            assert using.cancelled() or isinstance(using.exception(), paxoskv.PaxosKVError | None), steps
            await kv.delete("k")
            if has_finished:
                break
        assert steps > 5

    monkeypatch.setitem(scripted.ROOMY, "batch_s", 0.0004)  # A round trip then takes a few iterations, not hundreds.
    taken = record_transitions(monkeypatch, machine)
    scripted.run(script, nodes=1)
    assert set() < taken <= table
