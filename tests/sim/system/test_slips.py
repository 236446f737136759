"""An application's mistakes get an error or a warning, and similar programs that work are left alone."""

import asyncio
import contextlib

import pytest

import paxoskv
from sim.system.scripted import run


def test_a_generator_function_is_refused_but_a_function_may_return_a_generator():
    def generator(tx):
        yield tx.put("k", "1")

    async def async_generator(tx):
        yield tx.put("k", "1")

    async def script(stage, kv):
        for target in (kv, kv.view("v/")):
            for function in (generator, async_generator):
                with pytest.raises(paxoskv.BadRequest, match="generator"):
                    await target.transact(function)
        assert list(await kv.transact(lambda tx: (each for each in [tx.get("k")]), keys=["k"])) == [None]

    run(script)


def test_a_function_that_keeps_writing_a_key_that_it_reads_is_stopped_after_one_write():
    async def script(stage, kv):
        async def nested(tx, key):
            tx.put(key, int(await tx.get(key)) + 1)

        async def conditional(key):
            await kv.put(key, 1, if_version=(await kv.get(key)).version)

        async def swallowed(key):
            with contextlib.suppress(paxoskv.BadRequest):
                await kv.incr(key)

        async def inside_nested(key):
            async def inner(tx):
                await kv.incr(key)

            await kv.transact(inner)

        writes = [
            kv.incr,
            conditional,
            swallowed,
            inside_nested,
            lambda key: kv.atomic().check(key, exists=True).incr(key).commit(),
            lambda key: kv.transact(lambda tx: nested(tx, key)),
            lambda key: kv.update(key, lambda value: int(value) + 1),
            lambda key: kv.view(key[0]).incr(key[1:]),
            lambda key: kv.put_many({key: 1}),
        ]
        for number, write in enumerate(writes):
            key, runs = f"k{number}", []

            async def function(tx, key=key, write=write, runs=runs):
                runs.append(await tx.get(key))
                await write(key)
                tx.put("done", "")

            await kv.put(key, 0)
            with pytest.raises(paxoskv.BadRequest, match=f"{key}.*itself.*not undone"):
                await kv.transact(function)
            assert runs == [b"0", b"1"]
            assert [entry.value for entry in await kv.snapshot([key, "done"])] == [b"1", None]

        async def writes_first(tx):
            await kv.incr("declared")
            tx.put("done", await tx.get("declared") or "")

        with pytest.raises(paxoskv.BadRequest, match="itself"):
            await kv.transact(writes_first, keys=["declared"])

    run(script)


def test_writes_through_the_client_that_let_a_run_commit_are_allowed():
    async def script(stage, kv):
        async def create_if_missing(key, run):
            with contextlib.suppress(paxoskv.ConditionFailed):
                await kv.put(key, "", if_version=0)

        async def once_by_marker(key, run):
            with contextlib.suppress(paxoskv.ConditionFailed):
                await kv.atomic().check("marker", exists=False).put("marker", "").incr(key).commit()

        async def first_run_only(key, run):
            await kv.incr(key if run == 1 else "unrelated")

        async def by_a_task(key, run):
            await asyncio.create_task(kv.incr(key if run < 3 else "unrelated"))

        async def by_another_client(key, run):
            await other.incr(key if run < 3 else "unrelated")

        async def delete(key, run):
            await kv.delete(key)

        cases = {create_if_missing: 2, once_by_marker: 2, first_run_only: 2, by_a_task: 3, by_another_client: 3}
        await kv.put("delete", "")
        async with stage.connect() as other:
            for write, expected in {**cases, delete: 2}.items():
                runs = []

                async def function(tx, write=write, runs=runs):
                    runs.append(await tx.get(write.__name__))
                    await write(write.__name__, len(runs))
                    tx.put("done", "")

                await kv.transact(function)
                assert len(runs) == expected, write

    run(script)


def test_contended_does_not_deny_the_writes_of_the_function():
    async def script(stage, kv):
        async def function(tx):
            tx.put("done", await tx.get("k") or "")
            await asyncio.gather(kv.incr("k"))

        with pytest.raises(paxoskv.Contended, match="not undone") as caught:
            await kv.transact(function, timeout=1)
        assert "nothing was changed" not in str(caught.value)

    run(script)


def test_every_waiter_for_a_key_with_data_warns_once_and_keeps_waiting(caplog):
    async def script(stage, kv):
        await kv.put("data", "5")
        await kv.lock("busy").acquire()
        locks = [kv.lock("data"), kv.semaphore("data", 1), kv.lock("busy")]
        waits = [asyncio.create_task(lock.acquire()) for lock in locks]
        waits.append(asyncio.create_task(kv.election("data").campaign()))
        await asyncio.sleep(16)
        warned = sorted(
            record.message.split(":")[0] for record in caplog.records if "no paxoskv lock" in record.message
        )
        assert warned == [f"still waiting for {noun} 'data'" for noun in ("election", "lock", "semaphore")]
        assert not any(wait.done() for wait in waits)
        await kv.delete("data")
        await stage.until(lambda: any(wait.done() for wait in waits))
        for wait in waits:
            wait.cancel()

    run(script)
