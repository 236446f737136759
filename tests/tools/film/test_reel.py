"""Converting traces to animation data: reply matching, durability tracking, filters and size limits."""

import json
from typing import Any

import pytest

from paxoskv.tools.film import Cut, Reel, make_reel
from paxoskv.tools.film.reel import IN_BOTH, IN_MEMORY, ON_DISK
from paxoskv.tools.film.scenarios import perform
from paxoskv.wire.trace.reading import Event

BEGIN: Event = {"t": 0.0, "e": "begin", "version": 1, "source": "simulation", "mode": "paxos", "nodes": [1, 2, 3]}


def reel(*events: Event, cut: Cut | None = None, **options: Any) -> Reel:
    numbered = [{"t": float(number), **event} for number, event in enumerate(events, 1)]
    return make_reel([BEGIN, *numbered], cut, **options)


def send(number: int, source: int, target: int, **said: Any) -> Event:
    return {"e": "send", "frame": number, "source": source, "target": target, "bytes": 1, "messages": [said]}


def state(node: int, promised: str, accepted: str = "-", value: str | None = None, key: str = "a") -> Event:
    return {"e": "state", "node": node, "key": key, "promised": promised, "accepted": accepted, "value": value}


def journal(node: int, sequence: int) -> Event:
    return {"e": "journal", "node": node, "sequence": sequence, "bytes": 5}


def commit(node: int, sequence: int) -> Event:
    return {"e": "commit", "node": node, "sequence": sequence}


def of(film: Reel, name: str) -> list[list[Any]]:
    return [event[1:] for event in film.events if event[0] == name]


def test_replies_get_the_key_and_ballot_of_their_request() -> None:
    film = reel(
        send(1, 1, 2, kind="Prepare", batch=7, key="a", ballot="1.1"),
        send(2, 1, 3, kind="Prepare", batch=7, key="a", ballot="1.1"),
        send(3, 2, 1, kind="Promised", batch=7, index=0, accepted="-"),
        send(4, 1, 2, kind="Accept", batch=8, key="b", ballot="2.1/1", value="v"),
        send(5, 2, 1, kind="Accepted", batch=8),
        send(6, 1, 2, kind="Read", batch=8, key="c"),
        send(7, 2, 1, kind="Version", batch=8, index=0, accepted="2.1/1"),
    )
    batch = [{"kind": "Prepare", "batch": 7, "key": key, "ballot": "1.1"} for key in ("a", "b")]
    of_two = reel(
        {**send(1, 1, 2), "messages": batch},
        {**send(2, 1, 3), "messages": batch},
        send(3, 2, 1, kind="Promised", batch=7, index=1, accepted="-"),
    )
    assert of_two.messages[-1]["key"] == "b", "the reply refers to the second key of the batch"
    answers = [film.messages[event[4][0]] for event in of(film, "send")]
    assert (answers[2]["key"], answers[2]["ballot"]) == ("a", "1.1")
    assert (answers[4]["key"], answers[4]["ballot"]) == ("b", "2.1/1")
    assert answers[6]["key"] == "c", "reads and proposals have separate batch numbers"


def test_a_state_becomes_durable_when_its_row_commits() -> None:
    film = reel(
        journal(1, 1), state(1, "1.1"), journal(1, 2), state(1, "1.1", "1.1/1", "v"), commit(1, 1), commit(1, 2)
    )
    assert of(film, "state") == [
        [1, "a", "1.1", "-", None, IN_MEMORY],
        [1, "a", "1.1", "1.1/1", "v", IN_MEMORY],
        [1, "a", "1.1", "-", None, ON_DISK],
        [1, "a", "1.1", "1.1/1", "v", IN_BOTH],
    ]
    assert [event[0] for event in film.events][-4:] == ["commit", "state", "commit", "state"]


def test_crash_rolls_back_volatile_state() -> None:
    film = reel(journal(1, 1), state(1, "1.1"), commit(1, 1), journal(1, 2), state(1, "2.2"), {"e": "crash", "node": 1})
    assert of(film, "state")[-1] == [1, "a", "1.1", "-", None, 1]


def test_a_row_is_durable_although_memory_has_moved_on() -> None:
    events = [journal(1, 1), state(1, "1.1"), journal(1, 2), state(1, "2.2"), commit(1, 1)]
    assert of(reel(*events, {"e": "crash", "node": 1}), "state")[-1] == [1, "a", "1.1", "-", None, IN_BOTH]
    assert of(reel(*events, journal(2, 1), cut=Cut(5.5)), "state") == [
        [1, "a", "1.1", "-", None, ON_DISK],
        [1, "a", "2.2", "-", None, IN_MEMORY],
    ]


def test_an_acceptance_leaves_out_the_refused_proposals() -> None:
    accepts = [{"kind": "Accept", "batch": 7, "key": key, "ballot": "1.1/1", "value": "v"} for key in "ab"]

    def reply(refused: str) -> list[tuple[str, str]]:
        refusals = [{"kind": "Refused", "batch": 7, "key": key, "promised": "2.2"} for key in refused]
        answers = [{"kind": "Accepted", "batch": 7}, *refusals]
        film = reel({**send(1, 1, 2), "messages": accepts}, {**send(2, 2, 1), "messages": answers})
        return [(film.messages[each]["kind"], film.messages[each]["key"]) for each in of(film, "send")[1][4]]

    assert reply("a") == [("Accepted", "b"), ("Refused", "a")]
    assert reply("ab") == [("Refused", "a"), ("Refused", "b")]


def test_a_reply_is_not_matched_with_a_request_from_before_a_restart() -> None:
    film = reel(
        send(1, 1, 2, kind="Read", batch=1, key="a"),
        {"e": "start", "node": 1, "incarnation": 2},
        send(2, 1, 2, kind="Read", batch=1, key="b"),
        send(3, 2, 1, kind="Version", batch=1, index=0, accepted="-"),
    )
    assert film.messages[-1]["key"] == "b"


def test_a_value_is_chosen_once_a_majority_has_stored_it_under_one_ballot() -> None:
    def accepted(node: int, version: str, value: str, row: int) -> list[Event]:
        return [journal(node, row), state(node, version.split("/")[0], version, value)]

    events = [*accepted(1, "1.1/2", "y", 1), *accepted(2, "1.1/1", "x", 1), *accepted(3, "2.3/1", "z", 1)]
    film = reel(*events, commit(1, 1), commit(3, 1))
    assert of(film, "chosen") == [], "the two disks have different ballots"
    film = reel(*events, commit(1, 1), commit(2, 1))
    assert of(film, "chosen") == [["a", "1.1/1", "x", [1, 2]]], "accepting step 2 implies step 1"
    film = reel(*events)
    assert of(film, "chosen") == [], "uncommitted votes do not count"


def test_key_filter_omits_other_keys() -> None:
    call = {"e": "call", "call": 1, "client": 1, "node": 1, "kind": "get", "argument": None, "condition": None}
    film = reel(
        {**call, "key": "a"},
        {**call, "call": 2, "key": "b"},
        send(1, 1, 2, kind="Read", batch=1, key="b"),
        send(2, 1, 2, kind="Read", batch=2, key="a"),
        {"e": "receive", "frame": 1, "source": 1, "target": 2},
        {"e": "receive", "frame": 2, "source": 1, "target": 2},
        state(1, "1.1", key="b"),
        {"e": "return", "call": 2, "outcome": "ok"},
        {"e": "crash", "node": 3},
        cut=Cut(keys=frozenset({"a"})),
    )
    assert [event[0] for event in film.events] == ["call", "send", "receive", "crash"]
    assert film.to_json()["keys"] == ["a"]


def test_time_range_starts_with_the_current_state() -> None:
    film = reel(state(1, "1.1"), state(2, "1.1"), state(1, "2.2"), {"e": "crash", "node": 3}, cut=Cut(3.5, 9.0))
    assert of(film, "state") == [[1, "a", "2.2", "-", None, 1], [2, "a", "1.1", "-", None, 1]]
    assert of(film, "crash") == [[3]]
    assert film.times == [0.5] * 3
    assert film.origin == 3.5
    assert reel(state(1, "1.1"), cut=Cut(2.0, 3.0)).events == [], "the range has no events"


def test_long_trace_is_truncated_with_a_notice() -> None:
    film = reel(*[{"e": "crash", "node": 1}] * 50, events_max=20)
    assert len(film.events) == 20
    assert "20 events" in film.left_out
    assert "30 of the trace's 50" in film.left_out
    assert "--from" in film.left_out
    assert not reel(*[{"e": "crash", "node": 1}] * 20, events_max=20).left_out, "a trace at the limit is complete"


def test_failure_survives_truncation() -> None:
    crashes: list[Event] = [{"e": "crash", "node": 1}] * 50
    film = reel(*crashes, {"e": "failure", "kind": "illegal", "message": "two values"}, events_max=20)
    assert film.events[-1] == ["failure", "illegal", "two values", []]
    assert film.times[-1] == 51.0


def test_long_values_are_truncated() -> None:
    film = reel(state(1, "1.1", "1.1/1", "x" * 100_000))
    assert len(json.dumps(film.to_json())) < 2000
    assert "100,000 characters" in of(film, "state")[0][4]


@pytest.mark.parametrize("mode", ["paxos", "raft"])
def test_a_film_holds_every_frame_and_call_of_its_trace(mode: str) -> None:
    events = perform("takeover", mode)
    film = make_reel(events)
    for name in ("send", "receive", "drop", "call", "return", "commit"):
        assert len(of(film, name)) == sum(event["e"] == name for event in events), name
    assert film.times == sorted(film.times)
