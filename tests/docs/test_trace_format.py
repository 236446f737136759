"""The trace format's tables list every message that a trace can show, with its fields and its name in the code."""

import re
from collections import defaultdict
from collections.abc import Sequence
from types import NoneType, UnionType
from typing import Union, get_args, get_origin, get_type_hints

import pytest
from harness.manual import read_page

from paxoskv.core.cluster.map import ClusterMap
from paxoskv.paxos import describe as paxos_describe
from paxoskv.paxos import messages as paxos
from paxoskv.raft import describe as raft_describe
from paxoskv.raft import messages as raft
from paxoskv.raft.machine import Base
from paxoskv.sim.engine.trace import _describe_notes
from paxoskv.transactions.notes import Notes

JOURNAL_ONLY = {paxos.MapState, paxos.Purged, raft.HardState}
FIXED_FIELDS = {"map": ClusterMap.of([1]).encode(), "base": Base(1, 1, ()), "entries": (), "batches": ()}


def sample(annotation, number):
    """Build a value of this type, with one item in each sequence and `number` in each number and flag."""
    origin, arguments = get_origin(annotation), get_args(annotation)
    if origin in (Union, UnionType):
        return sample(next(each for each in arguments if each is not NoneType), number)
    if origin in (tuple, list, Sequence):
        return tuple(sample(each, number) for each in arguments if each is not ...)
    if origin is dict:
        return {}
    if annotation is bytes:
        return b""
    if annotation in (int, float, bool):
        return annotation(number)
    fields = get_type_hints(annotation).items()
    return annotation(*[FIXED_FIELDS[name] if name in FIXED_FIELDS else sample(each, number) for name, each in fields])


def traced(message_types, describe):
    """Return, for each kind of trace entry, the messages that produce it and its fields."""
    kinds = defaultdict(lambda: (set(), set()))
    for message_type in set(message_types) - JOURNAL_ONLY:
        # Some messages become different kinds, depending on a flag or on whether a ballot is zero.
        for entry in describe(sample(message_type, 0)) + describe(sample(message_type, 1)):
            names, fields = kinds[entry.pop("kind")]
            names.add(message_type.__name__)
            fields.update(entry)
    return dict(kinds)


def listed(heading):
    """Return the same from the table of messages under a heading."""
    section = read_page("docs/reference/trace-format.md").split(f"# {heading}\n")[1].split("\n#")[0]
    rows = re.findall(r"^\| `([A-Z]\w+)` \|([^|]*)\|([^|]*)\|", section, re.M)
    return {kind: tuple(set(re.findall(r"`(\w+)`", cell)) for cell in cells) for kind, *cells in rows}


@pytest.mark.interpreted
def test_every_paxos_message_is_listed_with_its_fields_and_protocol_name():
    assert listed("Paxos mode") == traced(get_args(paxos.Message), paxos_describe.message)


@pytest.mark.interpreted
def test_every_raft_message_is_listed_with_its_fields():
    expected = traced(get_args(raft.Message), raft_describe.message)
    assert {kind: fields | {"term"} for kind, (_, fields) in listed("Raft mode").items()} == {
        kind: fields for kind, (_, fields) in expected.items()
    }


@pytest.mark.interpreted
def test_every_message_between_transaction_layers_is_listed_with_its_fields():
    assert listed("Transactions") == traced([Notes], _describe_notes)
