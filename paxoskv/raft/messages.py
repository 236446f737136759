"""What replicas say to each other, and what a journal row holds. Sections are the dissertation's.

Every message carries its sender's term. Append, HardState, Chunk and Install are what the journal holds. Those
without a tag travel in another form, which `wire.raft` has.
"""

from collections.abc import Sequence
from typing import Annotated

from msgspec import Meta

from paxoskv.core.message import Fields, Key
from paxoskv.raft.entry import INDEX_MAX, NODE_MAX, NUMBER_MAX, Batch, Entry
from paxoskv.raft.machine import Base

# Within this bound, an engine looks at how far a term is ahead of its own (`TERMS_AHEAD_MAX`).
Term = Annotated[int, Meta(ge=0, le=2**48)]
Index = Annotated[int, Meta(ge=0, le=INDEX_MAX)]
Count = Annotated[int, Meta(ge=0, le=NUMBER_MAX)]


class Append(Fields):
    """AppendEntries (3.5). The same object goes to every follower in step, and its bytes to every journal.

    `round`, when it is new to the follower or there are no entries, asks for an answer at once, which proves that at
    that moment the sender was still leader (6.4).
    """

    term: Term
    previous_index: Index
    previous_term: Term
    committed: Index
    round: Count
    entries: Sequence[Entry]
    encoded: bytes = b""
    """All of it as bytes, filled in by the wire when it encodes or decodes it."""


class Appended(Fields, tag=1):
    """The log equals the leader's up to `match`, durably. `round` is the highest that was heard."""

    term: Term
    match: Index
    round: Count


class Rejected(Fields, tag=2):
    """There is no entry of that term at `previous_index`, or the sender's term is past.

    `hint_index` and `hint_term`: the last entry that can still match (3.5, fast back-off). `applied`: the records hold
    everything up to there.
    """

    term: Term
    previous_index: Index
    hint_index: Index
    hint_term: Term
    applied: Index
    round: Count


class VoteRequest(Fields, tag=3):
    """RequestVote (3.4). `is_trial`: would you vote (9.6)? `by_transfer`: the leader itself asked for it (3.10)."""

    term: Term
    last_index: Index
    last_term: Term
    is_trial: bool
    by_transfer: bool


class Vote(Fields, tag=4):
    """The answer. When a trial is granted, the term is the one asked for."""

    term: Term
    granted: bool
    is_trial: bool


class Campaign(Fields, tag=5):
    """TimeoutNow (3.10): stand for election at once."""

    term: Term


class Forward(Fields):
    """Batches of the sender's clients, with consecutive numbers, for the leader to append."""

    term: Term
    batches: Sequence[Batch]


class Expected(Fields, tag=7):
    """Batches were not taken: send again from `number` on, or, when it is 0, to the leader; this node is not."""

    term: Term
    number: Count


class ReadRequest(Fields, tag=8):
    """Up to where must this node have applied the log, to answer what it was asked before it sent this (6.4)?"""

    term: Term
    number: Count


class ReadIndex(Fields, tag=9):
    """Up to `index`, all of which is committed. -1: this node is not the leader."""

    term: Term
    number: Count
    index: Annotated[int, Meta(ge=-1, le=INDEX_MAX)]


class Chunk(Fields, tag=10):
    """Part `number`, from 1 on, of a snapshot (5): keys and their records, each as of some index from `index` on."""

    term: Term
    snapshot: Count
    number: Count
    index: Index
    keys: Sequence[Key]
    records: Sequence[bytes]


class Install(Fields):
    """The last part of a snapshot, sent when all others are stored: with them, what held everything up to `since` holds
    everything up to `base`."""

    term: Term
    snapshot: Count
    number: Count
    since: Index
    base: Base


class Stored(Fields, tag=12):
    """That part of the snapshot is durable."""

    term: Term
    snapshot: Count
    number: Count


class Checkpointed(Fields, tag=14):
    """The sender's stored base is at `index`: it never starts from before that. See `purge`.

    A follower says so, too, in the middle of a message that takes long, for its leader to know that it listens.
    """

    term: Term
    index: Index


class HardState(Fields, tag=13):
    """The current term, and the node that was voted for in it, 0 for none. For the journal alone."""

    term: Term
    vote: Annotated[int, Meta(ge=0, le=NODE_MAX)]


Message = (
    Append
    | Appended
    | Rejected
    | VoteRequest
    | Vote
    | Campaign
    | Forward
    | Expected
    | ReadRequest
    | ReadIndex
    | Chunk
    | Install
    | Stored
    | HardState
    | Checkpointed
)
