"""The trial of a healthy cluster without anti-entropy: every replica has every acknowledged write within a second."""

import asyncio
from collections.abc import Awaitable
from typing import Final

from paxoskv.core.cluster.placement import Placement
from paxoskv.sim.engine.replication import DELAY_S_MAX, most_shared_node
from paxoskv.sim.system.trials.trial import Trial, TrialFailed

# Long enough for tombstones to be checkpointed and collected.
_COLLECTION_S: Final = 25.0
_RESTART_S: Final = 3.0
_KEYS: Final = 12


async def distant_replica(trial: Trial) -> None:
    """One node's replies arrive after a write is chosen, and collection gives it floors that the writers lack."""
    rng, cluster = trial.rng, trial.cluster
    placement = Placement(cluster.map)
    servers = {member.id: cluster.server_of(member) for member in cluster.map.members}
    distant = servers[most_shared_node(cluster.map)]
    delay_s = rng.choice((0.02, 0.04))
    for server in cluster.servers:
        if server is not distant:
            route = (server.host.address, distant.host.address)
            trial.network.slow[route] = trial.network.slow[route[1], route[0]] = delay_s

    async def write(key: bytes, value: bytes | None, call: Awaitable[object]) -> None:
        await trial.require(f"writing {key!r}", call)
        await asyncio.sleep(DELAY_S_MAX)
        for node in placement.replicas(key).nodes:
            if not trial.holds(servers[node], key, value):
                raise TrialFailed("replication", f"node {node} lacks a write of {key!r} after {DELAY_S_MAX:.0f} s")

    async with trial.connect() as kv:
        # Deleting in one replica set raises floors that the writers of another set do not learn from their own votes.
        deleted = [key for key in trial.draw_values(2 * _KEYS, 0) if placement.replicas(key) is placement.groups[-1]]
        kept = list(trial.draw_values(4, 0))
        await trial.require_all("inserting", [write(key, key, kv.put(key, key)) for key in deleted + kept])
        await trial.require_all("deleting", [write(key, None, kv.delete(key)) for key in deleted])
        await asyncio.sleep(_COLLECTION_S)
        inserted = trial.draw_values(_KEYS, 20) | dict.fromkeys(deleted[:2], b"revived")
        await trial.require_all("inserting again", [write(*item, kv.put(*item)) for item in inserted.items()])
        if rng.random() < 0.5:
            # The node now has a promise floor, and refuses the ballots of keys that the others still own.
            distant.kill()
            distant.start()
            await asyncio.sleep(_RESTART_S)
        await trial.require_all("overwriting", [write(key, b"new", kv.put(key, b"new")) for key in [*inserted, *kept]])
