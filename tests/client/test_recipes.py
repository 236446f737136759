"""The recipes in docs/guides/recipes.md behave as described."""

from typing import Any

from client.fake_node import FakeNode
from harness.manual import example

import paxoskv

GUIDE = "docs/guides/recipes.md"


def define(name: str, program: str) -> Any:
    """Run the program and return its function of this name."""
    names: dict[str, Any] = {}
    exec(program, names)
    return names[name]


async def test_the_rate_limiter_enforces_its_limit_and_its_counters_expire(node: FakeNode) -> None:
    is_allowed = define("is_allowed", example(GUIDE, "def is_allowed"))
    async with paxoskv.connect(node.address) as kv:
        window_s = 10**9  # Long enough that no new window starts during the test.
        assert [await is_allowed(kv, "ada", 3, window_s) for _ in range(5)] == [True] * 3 + [False] * 2
        assert await is_allowed(kv, "bob", 3, window_s)
    assert all(expires_at for key, (_, _, expires_at) in node.store.items() if key)


async def test_a_bulk_load_writes_every_item(node: FakeNode) -> None:
    items = {f"key {index}": b"%d" % index for index in range(50)}
    async with paxoskv.connect(node.address) as kv:
        await define("load", example(GUIDE, "def load"))(kv, items.items())
        assert {key: (await kv.get(key)).value for key in items} == items
