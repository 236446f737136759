"""Measures the nodes and the client process. Needs Linux's /proc."""

import asyncio
import contextlib
import gc
import os
import re
import sys
from pathlib import Path
from typing import Any, Final, NamedTuple, TypedDict

import aiohttp

import paxoskv
from bench.soak.cluster import Cluster
from paxoskv.server.config import NodeConfig
from paxoskv.tools.compare.processes import usage
from paxoskv.tools.local.launcher import http_address

CLIENT: Final = "client"
MIB: Final = 2**20
_STATUS_S: Final = 2.0


class Gauge(NamedTuple):
    """A quantity that must not grow."""

    title: str
    allowance: float
    """The rise in its level that still passes."""
    unit: int = 1
    """The divisor for display."""
    is_on_disk: bool = False
    """Whether it survives a restart, so that restarted nodes can be judged too."""


GAUGES: Final = {
    # The allocator keeps what a burst of work has freed, so the count of blocks is the finer test for a leak.
    "resident_bytes": Gauge("Resident memory, MiB", 8 * MIB, MIB),
    "descriptors": Gauge("Open descriptors", 4),
    "threads": Gauge("Threads", 2),
    "python_blocks": Gauge("Python memory blocks", 5_000),
    "database_bytes": Gauge("Database, MiB", MIB / 2, MIB, is_on_disk=True),
    # These two files grow by 4 MiB at a time, and a fault may add one such step.
    "journal_bytes": Gauge("Journal, MiB", 4 * MIB, MIB, is_on_disk=True),
    "wal_bytes": Gauge("SQLite write-ahead log, MiB", 4 * MIB, MIB, is_on_disk=True),
    "other_bytes": Gauge("Key filter and other files, KiB", 64 * 1024, 1024, is_on_disk=True),
    "keys": Gauge("Keys, with tombstones", 300, is_on_disk=True),
    "cached_bytes": Gauge("Cache, MiB", MIB / 2, MIB),
    "clients": Gauge("Client connections", 4),
    "watches": Gauge("Watches", 8),
    "lock_waiters": Gauge("Lock waiters", 8),
    "operations_in_flight": Gauge("Operations in flight", 16),
    "transactions.in_flight": Gauge("Transactions in flight", 8),
    "engine.active_keys": Gauge("Keys with a proposal in progress", 16),
}
CLIENT_GAUGES: Final = ("resident_bytes", "descriptors", "threads", "python_blocks")
PAXOS_GAUGES: Final = ("engine.active_keys",)
# Status fields that help to explain a result, but rise by design.
_COUNTERS: Final = (
    "cached_keys",
    "dirty_keys",
    "evictions",
    "engine.forgotten_tombstones",
    "storage.checkpoints",
    "storage.record_count",
    "raft.log_bytes",
)
_FILES: Final = {"paxoskv.db": "database_bytes", "paxoskv.journal": "journal_bytes", "paxoskv.db-wal": "wal_bytes"}


class Sample(TypedDict):
    """The figures of all processes at one time. A node that is down or paused lacks some."""

    seconds: float
    processes: dict[str, dict[str, float]]


def node_name(number: int) -> str:
    """Return a node's key in a sample."""
    return f"node {number}"


async def take_sample(cluster: Cluster, kv: paxoskv.Client, seconds: float) -> Sample:
    """Measure every process."""
    statuses = {status["address"]: status for status in await kv.status(timeout=_STATUS_S)}
    nodes = cluster.local.config.nodes
    scraped = dict(zip(nodes, await asyncio.gather(*map(_scrape_blocks, nodes.values())), strict=True))
    processes = {
        node_name(number): _measure_process(node.process.pid)
        | _measure_files(node.config.data)
        | _select_fields(statuses.get(str(node.config.client), {}))
        | scraped[number]
        for number, node in cluster.local.nodes.items()
    }
    gc.collect()  # Closed clients leave reference cycles, which Python would collect only every few minutes.
    processes[CLIENT] = _measure_process(os.getpid()) | {"python_blocks": sys.getallocatedblocks()}
    return Sample(seconds=round(seconds, 1), processes=processes)


async def _scrape_blocks(node: NodeConfig) -> dict[str, float]:
    url, timeout = f"http://{http_address(node)}/metrics", aiohttp.ClientTimeout(_STATUS_S)
    with contextlib.suppress(aiohttp.ClientError, TimeoutError):
        async with aiohttp.request("GET", url, timeout=timeout) as response:
            if match := re.search(r"(?m)^paxoskv_python_blocks (\S+)", await response.text()):
                return {"python_blocks": float(match[1])}
    return {}


def _measure_process(pid: int) -> dict[str, float]:
    used = usage(pid)
    try:
        descriptors, threads = len(os.listdir(f"/proc/{pid}/fd")), len(os.listdir(f"/proc/{pid}/task"))
    except OSError:
        return {}
    return {"resident_bytes": used.resident_bytes, "descriptors": descriptors, "threads": threads, "cpu_s": used.cpu_s}


def _measure_files(folder: Path) -> dict[str, float]:
    sizes = dict.fromkeys([*_FILES.values(), "other_bytes"], 0.0)
    for path in folder.iterdir():
        with contextlib.suppress(FileNotFoundError):
            sizes[_FILES.get(path.name, "other_bytes")] += path.stat().st_size
    return sizes


def _select_fields(status: dict[str, Any]) -> dict[str, float]:
    fields = {}
    for name in (*GAUGES, *_COUNTERS):
        section, _, field = name.rpartition(".")
        if field in (values := status.get(section, {}) if section else status):
            fields[name] = values[field]
    return fields
