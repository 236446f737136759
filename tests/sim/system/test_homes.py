"""Clients choose a key's coordinator as the nodes choose its home.

This needs a new cluster in virtual time: collected tombstones end initial ballots, and a slow commit suspends them.
"""

import asyncio

from sim.system.scripted import run


def test_a_client_sends_a_new_key_to_its_home_which_skips_phase_1():
    async def script(stage, kv):
        await kv.status()  # Connects to every node.
        await asyncio.gather(*[kv.put(f"fresh/{number}", "1") for number in range(60)])
        counters = [status["engine"] for status in await kv.status()]
        assert sum(each["initial_ballots"] for each in counters) == 60
        assert sum(each["prepares"] for each in counters) == 0
        assert {(await kv.get(f"fresh/{number}")).value for number in range(60)} == {b"1"}

    run(script)
