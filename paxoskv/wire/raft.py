"""Encoding of Raft messages. `paxoskv.raft.entry` encodes entries and batches."""

from typing import Annotated, Final

from msgspec import Meta

from paxoskv.core.cluster.map import ClusterMap
from paxoskv.core.message import Fields
from paxoskv.raft import entry, messages
from paxoskv.raft.configuration import INDEX_MAX, decode_configuration
from paxoskv.raft.entry import INCARNATION_MAX, NODE_MAX
from paxoskv.raft.machine import Base
from paxoskv.raft.messages import Count, Index, Term
from paxoskv.raft.records import check
from paxoskv.raft.retries import decode_retries
from paxoskv.wire.peer import Codec
from paxoskv.wire.tagged import make_codec

_Session = tuple[Annotated[int, Meta(ge=1, le=NODE_MAX)], Annotated[int, Meta(ge=1, le=INCARNATION_MAX)], Count]


class _Append(Fields, tag=0):
    term: Term
    previous_index: Index
    previous_term: Term
    committed: Index
    round: Count
    entries: list[bytes]

    @classmethod
    def of(cls, message: messages.Append) -> _Append:
        entries = [each.encoded for each in message.entries]
        return cls(
            message.term, message.previous_index, message.previous_term, message.committed, message.round, entries
        )

    def message(self) -> messages.Append:
        if self.previous_index + len(self.entries) > INDEX_MAX:
            raise ValueError("entries beyond the last index")
        entries = tuple(map(entry.decode_entry, self.entries))
        lowest = self.previous_term
        for each in entries:
            # Entry terms never decrease or exceed the leader's term.
            if not lowest <= each.term <= self.term:
                raise ValueError("entry terms are out of order")
            lowest = each.term
        return messages.Append(self.term, self.previous_index, self.previous_term, self.committed, self.round, entries)


class _Forward(Fields, tag=6):
    term: Term
    batches: list[bytes]

    @classmethod
    def of(cls, message: messages.Forward) -> _Forward:
        return cls(message.term, [batch.encoded for batch in message.batches])

    def message(self) -> messages.Forward:
        return messages.Forward(self.term, tuple(map(entry.decode_batch, self.batches)))


class _Install(Fields, tag=11):
    term: Term
    snapshot: Count
    number: Count
    since: Index
    base_index: Index
    base_term: Term
    sessions: tuple[_Session, ...]

    @classmethod
    def of(cls, message: messages.Install) -> _Install:
        base = message.base
        fields = (message.term, message.snapshot, message.number, message.since, base.index, base.term, base.sessions)
        configuration = None if base.configuration is None else base.configuration.encode()
        return _ExtendedInstall(*fields, configuration, base.retries) if configuration or base.retries else cls(*fields)

    def message(self) -> messages.Install:
        base = Base(self.base_index, self.base_term, self.sessions)
        return messages.Install(self.term, self.snapshot, self.number, self.since, base)


class _ExtendedInstall(_Install, tag=17):
    """Sent only once membership changes or retryable writes are in use, so older peers never see it."""

    configuration: bytes | None
    retries: bytes

    def message(self) -> messages.Install:
        decode_retries(self.retries)
        configuration = None if self.configuration is None else decode_configuration(self.configuration)
        base = Base(self.base_index, self.base_term, self.sessions, configuration, self.retries)
        return messages.Install(self.term, self.snapshot, self.number, self.since, base)


def _check_map(message: messages.ProposeMap | messages.ChosenMap) -> messages.Message:
    ClusterMap.decode(message.map)
    return message


def _chunk(message: messages.Chunk) -> messages.Chunk:
    if len(message.keys) != len(message.records):
        raise ValueError("a chunk must have one record per key")
    for record in message.records:
        check(record)
    return message


CODEC: Final[Codec[messages.Message]] = make_codec(
    _Append
    | messages.Appended
    | messages.Rejected
    | messages.VoteRequest
    | messages.Vote
    | messages.Campaign
    | _Forward
    | messages.Expected
    | messages.ReadRequest
    | messages.ReadIndex
    | messages.Chunk
    | _Install
    | messages.Stored
    | messages.HardState
    | messages.Checkpointed
    | messages.ProposeMap
    | messages.ChosenMap
    | _ExtendedInstall,
    shared=messages.Append,
    leaving={messages.Append: _Append.of, messages.Forward: _Forward.of, messages.Install: _Install.of},
    arriving={
        _Append: _Append.message,
        _Forward: _Forward.message,
        _Install: _Install.message,
        messages.Chunk: _chunk,
        _ExtendedInstall: _ExtendedInstall.message,
        messages.ProposeMap: _check_map,
        messages.ChosenMap: _check_map,
    },
)
