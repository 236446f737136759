"""Human-readable descriptions of messages, nodes and records, used only in traces."""

from collections.abc import Iterator, Sequence
from itertools import repeat
from typing import Any

from paxoskv.core import describe
from paxoskv.core.cluster.map import ClusterMap
from paxoskv.core.text import shown, text, words
from paxoskv.raft import messages
from paxoskv.raft.engine import RaftEngine
from paxoskv.raft.entry import Entry, OperationBatch, decode_entry
from paxoskv.raft.messages import Message

Description = dict[str, Any]


def message(sent: Message) -> list[Description]:
    """Describe a message. Returns a list to match the Paxos engine, whose messages are batches."""
    fields: Description = {"kind": type(sent).__name__, "term": sent.term}
    if isinstance(sent, messages.Append):
        fields |= {
            "previous": f"{sent.previous_index}/{sent.previous_term}",
            "committed": sent.committed,
            "round": sent.round,
            "entries": [_entry(index, entry) for index, entry in enumerate(sent.entries, sent.previous_index + 1)],
        }
    elif isinstance(sent, messages.Appended):
        fields |= {"match": sent.match, "round": sent.round}
    elif isinstance(sent, messages.Rejected):
        fields |= {"previous": sent.previous_index, "hint": sent.fallback_index}
    elif isinstance(sent, messages.VoteRequest):
        fields |= {"trial": sent.is_pre_vote, "last": f"{sent.last_index}/{sent.last_term}"}
    elif isinstance(sent, messages.Vote):
        fields |= {"trial": sent.is_pre_vote, "granted": sent.granted}
    elif isinstance(sent, messages.Forward):
        fields |= {
            "batch": sent.batches[0].number if sent.batches else 0,
            "keys": sorted({text(key) for batch in sent.batches for key in batch.keys}),
            "operations": [line for batch in sent.batches for line in _operations(batch)],
        }
    elif isinstance(sent, messages.ReadRequest):
        fields["read"] = sent.number
    elif isinstance(sent, messages.ReadIndex):
        fields |= {"read": sent.number, "index": sent.index}
    elif isinstance(sent, messages.Expected):
        fields["batch"] = sent.number
    elif isinstance(sent, messages.Chunk):
        fields |= {"part": sent.number, "keys": [text(key) for key in sent.keys]}
    elif isinstance(sent, messages.Install):
        fields |= {"part": sent.number, "since": sent.since, "index": sent.base.index}
    elif isinstance(sent, messages.Stored):
        fields["part"] = sent.number
    elif isinstance(sent, messages.Checkpointed):
        fields["index"] = sent.index
    elif isinstance(sent, messages.HardState):
        fields["vote"] = sent.vote
    elif isinstance(sent, (messages.ProposeMap, messages.ChosenMap)):
        fields["epoch"] = ClusterMap.decode(sent.map).epoch
    return [fields]


def keys(sent: Message) -> Iterator[bytes]:
    """Yield the keys that a message refers to."""
    if isinstance(sent, messages.Append):
        for entry in sent.entries:
            yield from _keys(_batches(entry))
    elif isinstance(sent, messages.Forward):
        yield from _keys(sent.batches)
    elif isinstance(sent, messages.Chunk):
        yield from sent.keys


def entries(sent: Message) -> Iterator[tuple[int, set[bytes]]]:
    """Yield the index and the affected keys of each entry in a message."""
    if isinstance(sent, messages.Append):
        for index, entry in enumerate(sent.entries, sent.previous_index + 1):
            yield index, set(_keys(_batches(entry)))


def node(engine: RaftEngine) -> Description:
    """Describe a node's role, term and leader, and its last, committed and applied log indexes."""
    election, log = engine.election, engine.log
    return {
        "role": election.role,
        "term": election.term,
        "leader": election.leader,
        "last": log.last_index,
        "last_term": log.last_term,
        "committed": log.committed,
        "applied": engine.machine.applied,
    }


def record(engine: RaftEngine, key: bytes) -> Description:
    """Describe a key's applied state. Empty if the record is not cached."""
    found = engine.records.resident.get(key)
    if found is None:
        return {}
    guard = b"" if found.guarded is None else found.guarded.guard
    return {"value": shown(found.value), "version": found.version, **describe.guard(guard)}


def _entry(index: int, entry: Entry) -> Description:
    batches = _batches(entry)
    return {
        "index": index,
        "term": entry.term,
        "keys": sorted({text(key) for key in _keys(batches)}),
        "operations": [line for batch in batches for line in _operations(batch)],
    }


def _batches(entry: Entry) -> Sequence[OperationBatch]:
    # Applied entries keep only their encoded form.
    return entry.batches or decode_entry(entry.encoded).batches


def _keys(batches: Sequence[OperationBatch]) -> Iterator[bytes]:
    for batch in batches:
        yield from batch.keys


def _operations(batch: OperationBatch) -> Iterator[str]:
    conditions = batch.conditions or repeat(None)
    for kind, key, argument, condition in zip(batch.kinds, batch.keys, batch.arguments, conditions, strict=False):
        name, described = describe.operation(kind, argument)
        line = words(name, key, described)
        yield line if condition is None else f"{line} if {shown(condition)}"
