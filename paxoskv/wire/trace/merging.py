"""Merges the per-node traces of a live cluster into one trace.

Each node timestamps events with its own clock and identifies frames by checksum. Merging sorts the events and matches
each `receive` to the oldest unmatched `send` with the same checksum and link. An unmatched send counts as lost. An
incarnation that has a successor but no `stop` event counts as crashed.

Processes on one machine share a monotonic clock. Across machines, times are aligned by the wall clocks at startup. If
clock skew puts a receive before its send, the receive is moved to the time of the send.
"""

from collections import deque
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from typing import Any, Final

from paxoskv.wire.trace.events import VERSION
from paxoskv.wire.trace.reading import Event

# Delay between an unmatched send and its synthetic `drop` event.
_LOST_S: Final = 0.001


@dataclass(slots=True)
class _Incarnation:
    """The events of one incarnation of a node."""

    begin: Event
    events: list[Event] = field(default_factory=list)


def merge(traces: Iterable[Iterable[Event]], faults: Iterable[Event] = ()) -> list[Event]:
    """Merge live traces. `faults` are externally recorded events, timed by the machine's monotonic clock."""
    processes = _by_incarnation(traces)
    begins = [process.begin for process in processes.values()]
    one_machine = len({begin.get("machine") for begin in begins}) <= 1
    events = list(faults)
    for (node, incarnation), process in processes.items():
        shift = 0.0 if one_machine else float(process.begin.get("offset", 0.0))
        body = sorted(process.events, key=_time)
        stopped = bool(body) and body[-1]["e"] == "stop"
        if not stopped and any(other == node and later > incarnation for other, later in processes):
            body.append({"t": body[-1]["t"] if body else process.begin["t"], "e": "crash", "node": node})
        events += [{**event, "t": event["t"] + shift} for event in body if event["e"] != "stop"]
    events.sort(key=_time)
    origin = events[0]["t"] if events else 0.0
    first = begins[0]
    begin: Event = {
        "t": 0.0,
        "e": "begin",
        "version": VERSION,
        "source": "live",
        "mode": first["mode"],
        "cluster": first.get("cluster", ""),
        "nodes": sorted({node for each in begins for node in each["nodes"]}),
    }
    return [begin, *[{**event, "t": round(event["t"] - origin, 9)} for event in _numbered(_matched(events))]]


def _time(event: Event) -> float:
    return float(event["t"])


def _by_incarnation(traces: Iterable[Iterable[Event]]) -> dict[tuple[int, int], _Incarnation]:
    """Group events by (node, incarnation). One incarnation may span several files."""
    processes: dict[tuple[int, int], _Incarnation] = {}
    for trace in traces:
        process = None
        for event in trace:
            if event["e"] == "begin":
                process = processes.setdefault((event.get("node", 0), event.get("incarnation", 0)), _Incarnation(event))
            else:
                assert process is not None, "a trace starts with a begin event"
                process.events.append(event)
    return processes


def _matched(events: Sequence[Event]) -> list[Event]:
    """Give each frame a unique number, and add a `drop` event for each frame that was never received."""
    in_flight: dict[tuple[Any, int, int], deque[int]] = {}
    frames: dict[int, Event] = {}
    found: list[Event] = []
    early: dict[tuple[Any, int, int], deque[Event]] = {}
    for event in events:
        kind = event["e"]
        if kind not in ("send", "receive", "drop"):
            found.append(event)
            continue
        link = (event["frame"], event["source"], event["target"])
        if kind == "send":
            number = len(frames) + 1
            frames[number] = event
            found.append({**event, "frame": number})
            if waiting := early.get(link):
                # Clock skew put the receive before the send.
                found.append({**waiting.popleft(), "t": event["t"], "frame": number})
                frames[number] = {}
            else:
                in_flight.setdefault(link, deque()).append(number)
        elif numbers := in_flight.get(link):
            # A drop matches the newest send, and a receive matches the oldest.
            number = numbers.pop() if kind == "drop" else numbers.popleft()
            frames[number] = {}
            found.append({**event, "frame": number})
        elif kind == "receive":
            early.setdefault(link, deque()).append(event)
    found += [
        {
            "t": sent["t"] + _LOST_S,
            "e": "drop",
            "frame": number,
            "source": sent["source"],
            "target": sent["target"],
            "reason": "lost",
        }
        for number, sent in frames.items()
        if sent
    ]
    found.sort(key=_time)
    return found


def _numbered(events: Sequence[Event]) -> list[Event]:
    """Number calls and clients across all nodes. Calls pending at a crash get an unknown outcome."""
    calls: dict[tuple[int, int], int] = {}
    clients: dict[tuple[int, int], int] = {}
    numbered: list[Event] = []
    count = 0
    for event in events:
        kind = event["e"]
        if kind == "call":
            count += 1
            calls[event["node"], event["call"]] = count
            client = clients.setdefault((event["node"], event["client"]), len(clients) + 1)
            numbered.append({**event, "call": count, "client": client})
        elif kind == "return":
            number = calls.pop((event.get("node", 0), event["call"]), None)
            if number is not None:
                numbered.append({**event, "call": number})
        else:
            numbered.append(event)
            if kind == "crash":
                lost = [calls.pop(known) for known in list(calls) if known[0] == event["node"]]
                numbered += [{"t": event["t"], "e": "return", "call": call, "outcome": "unknown"} for call in lost]
    return numbered
