"""Trace descriptions of every Raft message."""

import json
from typing import get_args

import pytest

from paxoskv.core import operations
from paxoskv.core.cluster.map import ClusterMap
from paxoskv.raft import describe, messages
from paxoskv.raft.entry import Entry, OperationBatch
from paxoskv.raft.machine import Base

BATCH = OperationBatch(
    2,
    1,
    7,
    bytes([operations.PUT, operations.GET, operations.CAS]),
    (b"b", b"a", b"\xff"),
    (b"x", None, b"z"),
    (None, None, b"y"),
    (),
)
ENTRIES = (Entry(3, 100, 0, ()), Entry(3, 100, 0, (BATCH,)))
ALL = [
    messages.Append(3, 4, 2, 4, 9, ENTRIES),
    messages.Appended(3, 6, 9),
    messages.Rejected(3, 4, 2, 1, 2, 9),
    messages.VoteRequest(3, 6, 3, True, False),
    messages.Vote(3, True, True),
    messages.Campaign(3),
    messages.Forward(3, (BATCH,)),
    messages.Expected(3, 7),
    messages.ReadRequest(3, 5),
    messages.ReadIndex(3, 5, 6),
    messages.Chunk(3, 1, 2, 6, (b"a",), (b"record",)),
    messages.ProposeMap(3, ClusterMap.of([1]).encode()),
    messages.ChosenMap(3, ClusterMap.of([1]).encode()),
    messages.Install(3, 1, 3, 2, Base(6, 3, ())),
    messages.Stored(3, 1, 2),
    messages.Checkpointed(3, 6),
    messages.HardState(3, 2),
]


@pytest.mark.parametrize("message", ALL, ids=lambda message: type(message).__name__)
def test_description_has_the_message_kind_and_term(message: messages.Message) -> None:
    (description,) = describe.message(message)
    assert (description["kind"], description["term"]) == (type(message).__name__, 3)
    assert json.loads(json.dumps(description)) == description


def test_every_message_type_has_an_example() -> None:
    assert {type(message) for message in ALL} == set(get_args(messages.Message))


def test_entry_descriptions_show_operations_and_indexes() -> None:
    (description,) = describe.message(ALL[0])
    assert [(entry["index"], entry["operations"]) for entry in description["entries"]] == [
        (5, []),
        (6, ["put b x", "get a", "cas \\xff z if y"]),
    ]
    assert description["entries"][1]["keys"] == ["\\xff", "a", "b"]
    assert list(describe.entries(ALL[0])) == [(5, set()), (6, {b"a", b"b", b"\xff"})]


def test_applied_entry_is_described_from_its_encoding() -> None:
    entry = Entry(3, 100, 0, (BATCH,))
    entry.batches = ()
    (description,) = describe.message(messages.Append(3, 4, 2, 4, 9, (entry,)))
    assert len(description["entries"][0]["operations"]) == 3


def test_message_keys_are_listed() -> None:
    found = {type(message).__name__: set(describe.keys(message)) for message in ALL}
    everything = {b"a", b"b", b"\xff"}
    assert {name: keys for name, keys in found.items() if keys} == {
        "Append": everything,
        "Forward": everything,
        "Chunk": {b"a"},
    }
