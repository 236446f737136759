"""Trials of `member` commands, which must succeed and leave the state that was asked for."""

import asyncio
from typing import Final

from paxoskv.client.admin import members
from paxoskv.client.client import Client
from paxoskv.core.cluster.placement import Placement
from paxoskv.core.errors import PaxosKVError
from paxoskv.sim.system.commands import change_members
from paxoskv.sim.system.nodes import Server
from paxoskv.sim.system.trials.trial import Trial, TrialFailed
from paxoskv.wire.members import Replace, SetReplicas

_COMMAND_S_MAX: Final = 300.0
_STANDBY_S: Final = 1.0
# Longer than a move waits for an unreachable node if it drops no live replica.
_WAIT_S: Final = 15.0


async def thin_move(trial: Trial) -> None:
    """A move copies large values to a node behind a thin link."""
    rng, cluster = trial.rng, trial.cluster
    count, size = rng.choice(((1, 1_000_000), (3, 1_000_000), (6, 200_000)))
    values = trial.draw_values(count, size)
    async with trial.connect() as kv:
        await _fill(trial, kv, values)
        change: Replace | SetReplicas
        if cluster.map.replicas and rng.random() < 0.5:
            gainer, change = rng.choice(cluster.servers), SetReplicas(0)
        else:
            gainer = cluster.add_joiner(standby=True)
            change = Replace(rng.choice(cluster.map.ids), gainer.peer_address)
        await asyncio.sleep(_STANDBY_S)
        trial.limit_bandwidth([gainer.host], rng.choice((2e6, 4e6, 4e6, 20e6)))
        # A majority of the old replicas sends each value, and all of them may.
        sources = cluster.map.replicas or len(cluster.map.members)
        # The pages of different replica sets end at different keys, and what follows the first end is sent again.
        sources += len(Placement(cluster.map).groups) > 1
        with trial.expecting_traffic("the move", gainer.host, (sources + 0.5) * size * count):
            await _run(trial, kv, change)
        _check_copies(trial, gainer, values)


async def repeated_replacement(trial: Trial) -> None:
    """A lost node is replaced, and so is its successor. The operator first repeats the command with the old id."""
    cluster, values = trial.cluster, trial.draw_values(8, 20)
    async with trial.connect() as kv:
        await _fill(trial, kv, values)
        first = trial.rng.choice(cluster.map.members)
        successor = await _lose_and_start_standby(trial, cluster.server_of(first))
        await _run(trial, kv, Replace(first.id, successor.peer_address))
        _check_copies(trial, successor, values)
        standby = await _lose_and_start_standby(trial, successor)
        try:
            await change_members(cluster, kv, Replace(first.id, standby.peer_address))
        except PaxosKVError as error:
            trial.log(f"the repeated command fails: {error}")
            await _run(trial, kv, Replace(cluster.lost_members()[0], standby.peer_address))
        _check_copies(trial, standby, values)


async def lost_successor(trial: Trial) -> None:
    """The successor of a running node is lost before it has the keys. The move must wait and say so (M15, L19)."""
    rng, cluster, values = trial.rng, trial.cluster, trial.draw_values(4, 100_000)
    async with trial.connect() as kv:
        await _fill(trial, kv, values)
        placement = Placement(cluster.map)
        old = rng.choice(placement.replicas(next(iter(values))).old)
        successor, new = cluster.add_joiner(standby=True), cluster.map.last_id + 1
        await asyncio.sleep(_STANDBY_S)
        # One value takes most of a second, so the successor cannot have synced when it is lost.
        trial.limit_bandwidth([successor.host], 1e6)
        await trial.require("the replacement", members.begin_change(kv, Replace(old, successor.peer_address)))
        # A staged move waits for its joiner in any case (M16), so only a later loss puts the rule to the test.
        await trial.world.wait_until(lambda: not cluster.map.is_staged, _COMMAND_S_MAX, poll_s=0.002)
        await asyncio.sleep(0.2 * rng.random())
        cluster.lose(successor, cuts_power=rng.random() < 0.5)
        await asyncio.sleep(_WAIT_S)
        found = await trial.require("listing the members", members.list_members(kv))
        if old not in cluster.map.ids or found.waiting_for != (new,):
            raise TrialFailed("member", f"the move does not wait for the lost node {new}: {found}")
        if rng.random() < 0.5:
            await trial.require("the abort", members.abort_move(kv))
            holder = cluster.server_of(next(member for member in cluster.map.members if member.id == old))
        else:
            holder = cluster.add_joiner(standby=True)
            await asyncio.sleep(_STANDBY_S)
            await _run(trial, kv, Replace(new, holder.peer_address))
        _check_copies(trial, holder, values)


async def _fill(trial: Trial, kv: Client, values: dict[bytes, bytes]) -> None:
    await trial.require_all("writing the values", [kv.put(*item, timeout=30) for item in values.items()])


async def _lose_and_start_standby(trial: Trial, lost: Server) -> Server:
    trial.log(f"loses {lost.host.name}")
    trial.cluster.lose(lost, cuts_power=False)
    standby = trial.cluster.add_joiner(standby=True, host=trial.rng.choice((lost.host, lost.host, None)))
    await asyncio.sleep(_STANDBY_S)
    return standby


async def _run(trial: Trial, kv: Client, change: Replace | SetReplicas) -> None:
    try:
        async with asyncio.timeout(_COMMAND_S_MAX):
            await trial.require(repr(change), change_members(trial.cluster, kv, change))
    except TimeoutError:
        raise TrialFailed("progress", f"{change!r} has not ended after {_COMMAND_S_MAX:.0f} s") from None


def _check_copies(trial: Trial, server: Server, values: dict[bytes, bytes]) -> None:
    if server.node is None:
        raise TrialFailed("member", f"the command has succeeded, but {server.host.name} runs no node")
    placement = Placement(trial.cluster.map)
    for key, value in values.items():
        if server.node.context.id in placement.replicas(key).new and not trial.holds(server, key, value):
            raise TrialFailed("member", f"the command has succeeded, but {server.host.name} lacks {key!r}")
