"""Checks watches, locks and elections."""

import asyncio
import sys

import pytest

import paxoskv


async def main(endpoints):
    async with asyncio.timeout(120), paxoskv.connect(endpoints, timeout=60) as kv:
        events = aiter(kv.watch("watched"))
        assert (await anext(events)).value is None
        version = await kv.put("watched", "v")
        event = await anext(events)
        assert (event.key, event.value, event.version) == (b"watched", b"v", version)
        await events.aclose()

        async with kv.lock("lock", ttl=60) as first:
            token = first.token
            with pytest.raises(paxoskv.LockTimeout):
                await kv.lock("lock", ttl=60, timeout=0.1).acquire()
        async with kv.lock("lock", ttl=60) as second:
            assert second.token > token

        election = kv.election("leader", ttl=60)
        await election.campaign("me")
        assert await election.leader() == b"me"
        await election.resign()
        assert await election.leader() is None


asyncio.run(main(sys.argv[1:]))
