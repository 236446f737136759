"""Decides the size of a node's cache, and changes it when the node's host gains or loses nodes."""

import asyncio
import contextlib
from collections.abc import Iterable
from typing import Final

from paxoskv.core.address import Address
from paxoskv.core.errors import ConfigurationError
from paxoskv.server import config
from paxoskv.server.config import NodeConfig, Options
from paxoskv.server.modes import MODES
from paxoskv.server.node import Node

AUTO_BYTES_MAX: Final = 2 << 30
"""The largest cache for which the pauses have been measured (docs/benchmarks.md)."""
_AUTO_BYTES_MIN: Final = 16 << 20
_CHECK_INTERVAL_S: Final = 0.5
# Evicting this much takes a millisecond or two. All replicas shrink at the same time, so none may pause for long.
_SHRINK_BYTES: Final = 1 << 20
_SHRINK_INTERVAL_S: Final = 0.005


def choose_cache_bytes(options: Options, own: NodeConfig, mode: str, nodes_on_host: int) -> int:
    """Return the size from the first of these that gives one: the option, the node's entry, `auto`, and the default.

    With `auto`, a host's nodes together take half of its memory. The rest is for the page cache, through which a node
    reads its database, and for the workloads that need additional memory.
    """
    if options.is_cache_given:
        return options.cache_bytes
    if own.cache_bytes or not options.host_memory_bytes:
        return own.cache_bytes or config.CACHE_BYTES_DEFAULT
    fitting = MODES[mode].cache_within(options.host_memory_bytes // 2 // nodes_on_host)
    return min(max(fitting >> 20 << 20, _AUTO_BYTES_MIN), AUTO_BYTES_MAX)


def count_on_host(own_peer: str, peers: Iterable[str]) -> int:
    """Return how many of these peer addresses have the host of `own_peer`, and at least 1."""
    host = Address.parse(own_peer).host.lower()
    return max(sum([Address.parse(peer).host.lower() == host for peer in peers if peer]), 1)


async def follow_members(node: Node) -> None:
    """Choose the size again after each change of the cluster map, until cancelled.

    A host's new nodes take their share of the memory as soon as they receive keys, so this cannot wait for a restart.
    """
    context, cache, epoch = node.context, node.driver.engine.cache, 0
    while True:
        current = context.cluster_map
        if current.epoch != epoch and context.id in current.ids:
            epoch, peers = current.epoch, {member.id: member.peer for member in current.members}
            count = count_on_host(peers[context.id], peers.values())
            size = choose_cache_bytes(context.options, await _read_own_entry(node), context.config.mode, count)
            if size != cache.cache_bytes:
                context.log.info(
                    "cache resized", mib=size >> 20, previous_mib=cache.cache_bytes >> 20, nodes_on_host=count
                )
            while cache.cache_bytes > size and cache.bytes > size:
                cache.cache_bytes = max(min(cache.cache_bytes, cache.bytes) - _SHRINK_BYTES, size)
                node.driver.wake()
                await asyncio.sleep(_SHRINK_INTERVAL_S)
            cache.cache_bytes = size
        await asyncio.sleep(_CHECK_INTERVAL_S)


async def _read_own_entry(node: Node) -> NodeConfig:
    """Return the node's entry as cluster.toml has it now. The edit that adds nodes also divides their `cache_bytes`."""
    file, own = node.context.config, node.context.config.node(node.context.id)
    if (own.cache_bytes or node.context.options.stop_with_host) and not file.is_copy:
        with contextlib.suppress(ConfigurationError):
            listed = (await asyncio.to_thread(config.load, file.path)).nodes.values()
            return next((each for each in listed if each.peer == own.peer and each.cache_bytes), own)
    return own
