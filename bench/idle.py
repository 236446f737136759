"""What an idle node costs in sharded clusters of 3, 9 and 24 real processes. Linux only, and needs iproute2's `ss`.

The figures are means over the nodes. Traffic is what a node sends, without TCP/IP headers. Frames are counted as TCP
segments with data: on loopback, an idle node's frames travel in one each.
"""

import re
import time
from collections import Counter
from pathlib import Path
from typing import Final

from bench.clusters import Sharded, running
from bench.measuring import Figures, command, show
from paxoskv.tools.compare import processes

_SETTLE_S: Final = 15.0
"""Lets the nodes meet, start to vote and store what they have learned of each other."""


def _cpu_ms(pid: int) -> float:
    """Sum the threads' run times. The 10 ms ticks of `processes.usage` are too coarse for an idle node."""
    return sum(int(path.read_text().split()[0]) for path in Path(f"/proc/{pid}/task").glob("*/schedstat")) / 1e6


def _sockets(pids: list[int]) -> Counter[str]:
    """Count the TCP connections of these processes, and sum their counters."""
    totals: Counter[str] = Counter()
    listing = processes.output(["ss", "--tcp", "--numeric", "--info", "--processes", "--oneline"])
    for line in listing.splitlines():
        if (owner := re.search(r"pid=(\d+)", line)) and int(owner[1]) in pids:
            totals["connections"] += 1
            totals.update({name: int(count) for name, count in re.findall(r"(data_segs_out|bytes_sent):(\d+)", line)})
    return totals


def _measure_cluster(nodes: int, settle_s: float, seconds: float) -> dict[str, dict[str, float]]:
    with running(Sharded(), nodes) as system:
        pids = [node.process.pid for node in system.nodes.values()]
        time.sleep(settle_s)
        before, cpu_ms, began = _sockets(pids), {pid: _cpu_ms(pid) for pid in pids}, time.monotonic()
        time.sleep(seconds)
        after, used_ms = _sockets(pids), [_cpu_ms(pid) - cpu_ms[pid] for pid in pids]
        node_s = nodes * (time.monotonic() - began)
    return {
        "CPU ms per s": {"value": sum(used_ms) / node_s},
        "busiest node's": {"value": nodes * max(used_ms) / node_s},
        "connections": {"value": after["connections"] / nodes},
        "frames per s": {"value": (after["data_segs_out"] - before["data_segs_out"]) / node_s},
        "kB per s": {"value": (after["bytes_sent"] - before["bytes_sent"]) / 1000 / node_s},
    }


def measure(quick: bool) -> Figures:
    """Measure one cluster of each size."""
    sizes, settle_s, seconds = ((3,), 1.0, 1.0) if quick else ((3, 9, 24), _SETTLE_S, 20.0)
    return {f"{nodes} nodes": _measure_cluster(nodes, settle_s, seconds) for nodes in sizes}


def present(figures: Figures) -> None:
    """Print the cost of a node."""
    show(figures, "Per idle node", "value")


if __name__ == "__main__":
    command(__doc__, measure, present)()
