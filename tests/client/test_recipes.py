"""The recipes in docs/guides/recipes.md behave as described."""

import asyncio
from typing import Any

import pytest
from client.fake_node import FakeNode
from harness.manual import code_blocks

import paxoskv


def recipe(name: str) -> Any:
    """Return the named function from its example in the guide."""
    [program] = [block for block in code_blocks("docs/guides/recipes.md", "python") if f"async def {name}(" in block]
    names: dict[str, Any] = {}
    exec(program, names)
    return names[name]


async def test_one_job_has_the_lock_for_as_long_as_it_takes(node: FakeNode) -> None:
    run_locked = recipe("run_locked")
    numbers = []

    async def job(number: int) -> str:
        numbers.append(number)
        versions = {number}
        while len(versions) < 3:  # It is renewed twice.
            versions.add((await kv.get("lock")).version)
            with pytest.raises(paxoskv.ConditionFailed):
                await run_locked(kv, "lock", job)
        return "done"

    async with paxoskv.connect(node.address) as kv:
        for _ in range(2):
            assert await run_locked(kv, "lock", job, lease_s=3) == "done"
            assert (await kv.get("lock")).version == 0
    assert len(numbers) == 2
    assert numbers[0] < numbers[1]


async def test_a_job_that_loses_the_lock_is_cancelled_and_one_that_fails_gives_it_back(node: FakeNode) -> None:
    run_locked = recipe("run_locked")
    ended = asyncio.Event()

    async def robbed(number: int) -> None:
        await kv.put("lock", "theirs")
        try:
            await asyncio.Event().wait()
        finally:
            ended.set()

    async def failing(number: int) -> None:
        raise ValueError("a defect")

    async with paxoskv.connect(node.address) as kv:
        with pytest.raises(paxoskv.ConditionFailed):
            await run_locked(kv, "lock", robbed, lease_s=3)
        assert ended.is_set()
        assert (await kv.get("lock")).value == b"theirs"
        await kv.delete("lock")
        with pytest.raises(ValueError, match="a defect"):
            await run_locked(kv, "lock", failing)
        assert (await kv.get("lock")).version == 0


async def test_a_rate_is_limited_and_no_counter_stays(node: FakeNode) -> None:
    is_allowed = recipe("is_allowed")
    async with paxoskv.connect(node.address) as kv:
        window_s = 10**9  # No other one begins meanwhile.
        assert [await is_allowed(kv, "ada", 3, window_s) for _ in range(5)] == [True] * 3 + [False] * 2
        assert await is_allowed(kv, "bob", 3, window_s)
    assert all(expires_at for key, (_, _, expires_at) in node.store.items() if key)


async def test_a_bulk_load_writes_every_item(node: FakeNode) -> None:
    items = {f"key {index}": b"%d" % index for index in range(50)}
    async with paxoskv.connect(node.address) as kv:
        await recipe("load")(kv, items.items(), concurrency=8)
        assert {key: (await kv.get(key)).value for key in items} == items
