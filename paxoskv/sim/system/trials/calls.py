"""Trials of calls that are slow, because of a queue or a link, and of calls whose connections have died silently."""

import asyncio
import contextlib
from typing import Final

from paxoskv.client.client import Client
from paxoskv.client.transactions.workspace import Transaction
from paxoskv.core.errors import LockLost
from paxoskv.sim.system.trials.trial import Trial, TrialFailed

_AMPLE_S: Final = 120.0
_HOT_KEY: Final = b"hot"
_LOADS: Final = ((1, 200_000), (1, 1_000_000), (3, 300_000))
"""How many values are written and read at once, and their size."""


async def write_burst(trial: Trial) -> None:
    """Many appends to one key begin at once."""
    tokens = [trial.world.history.new_token() for _ in range(trial.rng.choice((50, 300)))]
    async with trial.connect() as first, trial.connect() as second:
        with trial.expecting_few_copies():
            appends = [trial.rng.choice((first, second)).append(_HOT_KEY, token) for token in tokens]
            await trial.require_all(f"a burst of {len(tokens)} appends", appends)
        await _check_appended(trial, first, tokens)


async def transact_burst(trial: Trial) -> None:
    """Many transactions read and write one key at once, and each also has a key of its own."""
    rng = trial.rng
    tokens = [trial.world.history.new_token() for _ in range(rng.choice((15, 30, 50)))]
    names_keys = rng.random() < 0.5

    async def append(kv: Client, token: bytes) -> None:
        async def function(tx: Transaction) -> None:
            if await tx.get(token) is None:
                tx.put(_HOT_KEY, (await tx.get(_HOT_KEY) or b"") + token)
                tx.put(token, b"done")

        await kv.transact(function, keys=[_HOT_KEY, token] if names_keys else [], timeout=_AMPLE_S)

    async with trial.connect() as first, trial.connect() as second:
        # Until a client has timed a transaction, it hedges after a delay that one round can take on a slow machine.
        for kv in (first, second):
            await trial.require("a transaction", kv.atomic().put(b"first/a", b"").put(b"first/b", b"").commit())
        with trial.expecting_few_copies():
            calls = [append(rng.choice((first, second)), token) for token in tokens]
            await trial.require_all(f"a burst of {len(tokens)} transactions", calls)
        await _check_appended(trial, first, tokens)


async def _check_appended(trial: Trial, kv: Client, tokens: list[bytes]) -> None:
    value = (await trial.require("a read", kv.get(_HOT_KEY))).value or b""
    for token in tokens:
        if (count := value.count(token)) != 1:
            raise TrialFailed("duplicate" if count else "lost", f"{token!r} was appended {count} times")


async def thin_client(trial: Trial) -> None:
    """Large values take seconds to cross the client's link."""
    rng = trial.rng
    count, size = rng.choice(_LOADS)
    values = trial.draw_values(count, size)
    trial.limit_bandwidth([trial.host], rng.choice((2e6, 2e6, 10e6)))
    async with trial.connect(timeout=_AMPLE_S) as kv:
        with trial.expecting_few_copies():
            await _write(trial, kv, values)
            with trial.expecting_traffic("its reads", trial.host, 1.25 * size * count):
                await _read(trial, kv, values)


async def crawling_client(trial: Trial) -> None:
    """A large value takes longer than any of the client's timeouts to cross its link.

    Copies are not counted. One packet takes longer than a hedge waits, so a node looks paused until it has arrived.
    """
    values = trial.draw_values(1, 200_000)
    trial.limit_bandwidth([trial.host], 140e3)
    async with trial.connect(timeout=_AMPLE_S) as kv:
        await _write(trial, kv, values)
        if trial.rng.random() < 0.3:
            await _read(trial, kv, values)


async def thin_peers(trial: Trial) -> None:
    """Large values take seconds to cross the link of one node, or of all."""
    rng, servers = trial.rng, trial.cluster.servers
    count, size = rng.choice(_LOADS)
    values = trial.draw_values(count, size)
    thin = rng.choice(([rng.choice(servers)], servers))
    trial.limit_bandwidth([server.host for server in thin], rng.choice((2e6, 4e6, 20e6)))
    async with trial.connect(timeout=_AMPLE_S) as kv:
        with contextlib.ExitStack() as checks:
            # A node's answers to probes wait in the queue that its proposal has filled. Until the first one has crossed
            # it, the node looks paused, and must be hedged.
            checks.enter_context(trial.expecting_few_copies(free_bytes=size * min(count, len(thin))))
            for server in servers:
                # A node may get a value from the client, in a proposal, and from a replica that it reads or repairs.
                checks.enter_context(trial.expecting_traffic("the values", server.host, 3.5 * size * count))
            await _write(trial, kv, values)
            await _read(trial, kv, values)


async def _write(trial: Trial, kv: Client, values: dict[bytes, bytes]) -> None:
    await trial.require_all(f"writing {len(values)} large values", [kv.put(*item) for item in values.items()])


async def _read(trial: Trial, kv: Client, values: dict[bytes, bytes]) -> None:
    entries = await trial.require_all(f"reading {len(values)} large values", [kv.get(key) for key in values])
    if [entry.value for entry in entries] != [*values.values()]:
        raise TrialFailed("lost", "a large value differs from the one that was written")


async def distant_client(trial: Trial) -> None:
    """A round trip from the client takes so long that connecting takes seconds. The client allows 2 s for each."""
    delay_s, own = trial.rng.choice((0.3, 0.8, 0.95)), trial.host.address
    trial.log(f"delays the client's packets by {delay_s} s each way")
    for server in trial.cluster.servers:
        trial.network.slow[own, server.host.address] = trial.network.slow[server.host.address, own] = delay_s
    kv, values = trial.connect(timeout=_AMPLE_S), trial.draw_values(2, 10)
    try:
        await _write(trial, kv, values)
        await _read(trial, kv, values)
    finally:
        await kv.close()


async def forgetful_nat(trial: Trial) -> None:
    """The connections of the client or of nodes are forgotten. Calls need only their default timeout."""
    rng, servers = trial.rng, trial.cluster.servers
    hosts = rng.choice(([trial.host], [trial.host], [rng.choice(servers).host], [each.host for each in servers]))

    def forget() -> None:
        trial.log(f"forgets the connections of {', '.join([host.name for host in hosts])}")
        for host in hosts:
            trial.network.forget_connections(host.address)

    async def use(kv: Client) -> None:
        await asyncio.sleep(rng.choice((0, 2)) * rng.random())
        # The connections die before the calls, or in the middle of them.
        asyncio.get_running_loop().call_later(rng.choice((0, 0.01)) * rng.random(), forget)
        await asyncio.sleep(0.001)
        tokens = [trial.world.history.new_token() for _ in range(rng.choice((1, 10)))]
        for token in tokens:
            await trial.require("an append", kv.append(_HOT_KEY, token))
        await _check_appended(trial, kv, tokens)

    async with trial.connect() as kv:
        if rng.random() < 0.6:
            await use(kv)
            return
        try:
            async with kv.lock(b"held", ttl=10):
                await use(kv)
                await asyncio.sleep(10)
        except LockLost as error:
            raise TrialFailed("progress", f"a lock was lost, although new connections work: {error}") from None
