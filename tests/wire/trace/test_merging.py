"""Merging the traces of live nodes."""

from typing import Any

from paxoskv.wire.trace import merging
from paxoskv.wire.trace.reading import Event


def node_trace(node: int, *events: Event, incarnation: int = 1, **begin: Any) -> list[Event]:
    head = {"e": "begin", "version": 1, "source": "live", "mode": "paxos", "nodes": [1, 2, 3], "cluster": "c"}
    first = {"t": events[0]["t"] if events else 0.0, **head, "node": node, "incarnation": incarnation, "machine": "m"}
    return [first | begin, *events]


def frame(time: float, event: str, name: str, source: int = 1, target: int = 2) -> Event:
    more: Event = {"bytes": 9, "messages": []} if event == "send" else {}
    return {"t": time, "e": event, "frame": name, "source": source, "target": target, **more}


def frame_events(events: list[Event]) -> list[tuple[str, int]]:
    return [(event["e"], event["frame"]) for event in events if "frame" in event]


def test_events_are_sorted_by_time_starting_at_zero() -> None:
    one = node_trace(1, {"t": 100.0, "e": "start", "node": 1, "incarnation": 1}, {"t": 100.3, "e": "commit", "node": 1})
    two = node_trace(2, {"t": 100.1, "e": "start", "node": 2, "incarnation": 1})
    merged = merging.merge([one, two])
    assert merged[0]["e"] == "begin"
    assert merged[0]["nodes"] == [1, 2, 3]
    assert [(event["t"], event["node"]) for event in merged[1:]] == [(0.0, 1), (0.1, 2), (0.3, 1)]


def test_receive_matches_the_oldest_identical_send() -> None:
    sender = node_trace(1, frame(1.0, "send", "x"), frame(1.1, "send", "x"), frame(1.2, "send", "y"))
    receiver = node_trace(2, frame(1.5, "receive", "x"), frame(1.6, "receive", "y"), frame(1.7, "receive", "x"))
    assert frame_events(merging.merge([sender, receiver])) == [
        ("send", 1),
        ("send", 2),
        ("send", 3),
        ("receive", 1),
        ("receive", 3),
        ("receive", 2),
    ]


def test_unmatched_sends_are_lost_and_explicit_drops_are_kept() -> None:
    sender = node_trace(
        1,
        frame(1.0, "send", "x"),
        frame(1.1, "send", "x"),
        {**frame(1.1, "drop", "x"), "reason": "down"},
        frame(1.2, "send", "z"),
    )
    receiver = node_trace(2, frame(1.5, "receive", "x"))
    merged = merging.merge([sender, receiver])
    assert frame_events(merged)[:3] == [("send", 1), ("send", 2), ("drop", 2)]
    assert ("receive", 1) in frame_events(merged)
    (lost,) = [event for event in merged if event["e"] == "drop" and event["frame"] == 3]
    assert lost["reason"] == "lost"


def test_clocks_of_two_machines_are_compared_by_their_wall_clocks() -> None:
    """Clock skew must not put a receive before its send."""
    sender = node_trace(1, frame(10.0, "send", "x"), machine="one", offset=1000.0)
    receiver = node_trace(2, frame(500.0, "receive", "x"), machine="two", offset=509.9)
    merged = merging.merge([sender, receiver])
    assert frame_events(merged) == [("send", 1), ("receive", 1)]
    assert merged[1]["t"] == merged[2]["t"]


def test_a_restart_without_a_stop_event_implies_a_crash() -> None:
    first = node_trace(1, {"t": 1.0, "e": "start", "node": 1, "incarnation": 1})
    stopped = node_trace(1, {"t": 3.0, "e": "stop", "node": 1}, incarnation=2)
    last = node_trace(1, {"t": 5.0, "e": "start", "node": 1, "incarnation": 3}, incarnation=3)
    events = [event["e"] for event in merging.merge([[*first, *stopped, *last]])[1:]]
    assert events == ["start", "crash", "start"]


def test_incarnation_can_span_several_files() -> None:
    older = node_trace(1, {"t": 1.0, "e": "start", "node": 1, "incarnation": 1})
    newer = node_trace(1, {"t": 2.0, "e": "commit", "node": 1, "sequence": 1})
    assert [event["e"] for event in merging.merge([newer, older])] == ["begin", "start", "commit"]


def test_calls_and_clients_get_unique_numbers() -> None:
    def call(time: float, node: int, number: int) -> Event:
        return {"t": time, "e": "call", "call": number, "client": 1, "node": node, "kind": "get", "key": "a"}

    def answer(time: float, node: int, number: int) -> Event:
        return {"t": time, "e": "return", "call": number, "node": node, "outcome": "ok"}

    one = node_trace(1, call(1.0, 1, 1), call(1.3, 1, 2), answer(1.4, 1, 1))
    two = node_trace(2, call(1.1, 2, 1), answer(1.2, 2, 1))
    merged = merging.merge([one, two])
    calls = [event for event in merged if event["e"] in ("call", "return")]
    assert [(event["e"], event["call"]) for event in calls] == [
        ("call", 1),
        ("call", 2),
        ("return", 2),
        ("call", 3),
        ("return", 1),
    ]
    assert [event["client"] for event in calls if event["e"] == "call"] == [1, 2, 1]


def test_a_call_whose_node_crashed_is_unknown() -> None:
    call = {"t": 1.0, "e": "call", "call": 1, "client": 1, "node": 1, "kind": "get", "key": "a"}
    again = node_trace(1, {"t": 2.0, "e": "start", "node": 1, "incarnation": 2}, incarnation=2)
    merged = merging.merge([node_trace(1, call), again])
    assert [event["e"] for event in merged[1:]] == ["call", "crash", "return", "start"]
    assert merged[3]["outcome"] == "unknown"


def test_external_faults_are_merged_in_time_order() -> None:
    one = node_trace(1, {"t": 1.0, "e": "start", "node": 1, "incarnation": 1}, {"t": 3.0, "e": "commit", "node": 1})
    merged = merging.merge([one], [{"t": 2.0, "e": "fault", "kind": "pause", "node": 2, "peer": 2}])
    assert [event["e"] for event in merged[1:]] == ["start", "fault", "commit"]
