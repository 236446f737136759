"""The rate limiter in docs/reference/python-api.md behaves as described."""

from typing import Any

from client.fake_node import FakeNode
from harness.manual import example

import paxoskv

PAGE = "docs/reference/python-api.md"


def define(name: str, program: str) -> Any:
    """Run the program and return its function of this name."""
    names: dict[str, Any] = {}
    exec(program, names)
    return names[name]


async def test_the_rate_limiter_enforces_its_limit_and_its_counters_expire(node: FakeNode) -> None:
    is_allowed = define("is_allowed", example(PAGE, "def is_allowed"))
    async with paxoskv.connect(node.address) as kv:
        window_s = 10**9  # Long enough that no new window starts during the test.
        assert [await is_allowed(kv, "ada", 3, window_s) for _ in range(5)] == [True] * 3 + [False] * 2
        assert await is_allowed(kv, "bob", 3, window_s)
    assert all(expires_at for key, (_, _, expires_at) in node.store.items() if key)
