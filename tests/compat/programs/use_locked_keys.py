"""Uses keys that transactions keep locking, and prints how much it has added to the counter.

Each transaction adds 1 to hot/a, hot/b and hot/counter, and locks hot/plain and hot/lock without changing them.
"""

import asyncio
import sys

import paxoskv

ROUNDS = 15


async def use_keys(kv):
    seen = 0
    for number in range(ROUNDS):
        for key in ("hot/a", "hot/b", "hot/a"):
            value = int((await kv.get(key)).value)
            assert value >= seen, "half of a transaction is visible"
            seen = value
        version = await kv.put("hot/plain", str(number))
        assert await kv.get("hot/plain") == (b"%d" % number, version)
        await kv.incr("hot/counter")
        found = {key: value async for key, value, _ in kv.scan("hot/")}
        assert found.keys() == {b"hot/a", b"hot/b", b"hot/counter", b"hot/plain"}
        assert min(int(found[b"hot/a"]), int(found[b"hot/b"])) >= seen
        assert found[b"hot/plain"] == b"%d" % number
        assert await kv.delete("hot/plain")
        assert await kv.get("hot/plain") == (None, 0)


async def coordinate(kv):
    events, values = aiter(kv.watch("hot/b")), []
    while len(values) < 5:
        values.append(int((await anext(events)).value))
    assert values == sorted(set(values))
    await events.aclose()

    events = aiter(kv.watch("hot/plain"))
    assert (await anext(events)).value is None
    version = await kv.put("hot/plain", "last")
    event = await anext(events)
    assert (event.value, event.version) == (b"last", version)
    await events.aclose()

    token = 0
    for _ in range(3):
        async with kv.lock("hot/lock", ttl=60) as held:
            assert held.token > token
            token = held.token


async def main(endpoints):
    for endpoint in endpoints[:2]:
        async with asyncio.timeout(240), paxoskv.connect(endpoints, prefer=endpoint, timeout=60) as kv:
            await use_keys(kv)
            if hasattr(kv, "watch"):
                await coordinate(kv)
    print(2 * ROUNDS)


asyncio.run(main(sys.argv[1:]))
