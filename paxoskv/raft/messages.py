"""Peer messages and journal records. Section numbers refer to the dissertation.

Every message carries its sender's term. The journal holds Append, HardState, Chunk, Install and ChosenMap. Messages
without a tag have a custom encoding in `wire.raft`.
"""

from collections.abc import Sequence
from typing import Annotated

from msgspec import Meta

from paxoskv.core.message import Fields, Key
from paxoskv.raft.configuration import INDEX_MAX
from paxoskv.raft.entry import NODE_MAX, NUMBER_MAX, Entry, OperationBatch
from paxoskv.raft.machine import Base

# The engine also limits how far a term may be ahead of its own (`TERMS_AHEAD_MAX`).
Term = Annotated[int, Meta(ge=0, le=2**48)]
Index = Annotated[int, Meta(ge=0, le=INDEX_MAX)]
Count = Annotated[int, Meta(ge=0, le=NUMBER_MAX)]


class Append(Fields):
    """AppendEntries (3.5). One encoding is shared by all up-to-date followers and their journals.

    A new `round` or empty `entries` requests an immediate reply, which confirms the sender's leadership (6.4).
    """

    term: Term
    previous_index: Index
    previous_term: Term
    committed: Index
    round: Count
    entries: Sequence[Entry]
    encoded: bytes = b""
    """Cached encoding, set by the codec."""


class Appended(Fields, tag=1):
    """AppendEntries succeeded: the log durably matches up to `match`. `round` is the highest read round received."""

    term: Term
    match: Index
    round: Count


class Rejected(Fields, tag=2):
    """AppendEntries failed: the log does not match at `previous_index`, or the leader's term is stale.

    `fallback_index` and `fallback_term` identify the last entry that may match (3.5). `applied` is the follower's
    applied index.
    """

    term: Term
    previous_index: Index
    fallback_index: Index
    fallback_term: Term
    applied: Index
    round: Count


class VoteRequest(Fields, tag=3):
    """RequestVote (3.4) or PreVote (9.6). `by_transfer` marks an election requested by the leader (3.10)."""

    term: Term
    last_index: Index
    last_term: Term
    is_pre_vote: bool
    by_transfer: bool


class Vote(Fields, tag=4):
    """Reply to VoteRequest. A granted pre-vote carries the requested term."""

    term: Term
    granted: bool
    is_pre_vote: bool


class Campaign(Fields, tag=5):
    """TimeoutNow (3.10): start an election immediately."""

    term: Term


class Forward(Fields):
    """Batches of the sender's clients, with consecutive numbers, for the leader to append."""

    term: Term
    batches: Sequence[OperationBatch]


class Expected(Fields, tag=7):
    """Rejects a Forward: resend from batch `number`. 0 means that the sender is not the leader."""

    term: Term
    number: Count


class ReadRequest(Fields, tag=8):
    """Requests a read index for reads that arrived before this message was sent (6.4)."""

    term: Term
    number: Count


class ReadIndex(Fields, tag=9):
    """Reply to ReadRequest with a committed index. -1 means that the sender is not the leader."""

    term: Term
    number: Count
    index: Annotated[int, Meta(ge=-1, le=INDEX_MAX)]


class Chunk(Fields, tag=10):
    """A snapshot chunk, numbered from 1 (chapter 5). Each record reflects `index` or a later index."""

    term: Term
    snapshot: Count
    number: Count
    index: Index
    keys: Sequence[Key]
    records: Sequence[bytes]


class Install(Fields):
    """Completes a snapshot once all chunks are stored. Advances a follower that has applied `since` to `base`."""

    term: Term
    snapshot: Count
    number: Count
    since: Index
    base: Base


class Stored(Fields, tag=12):
    """Acknowledges that a Chunk or Install is durable."""

    term: Term
    snapshot: Count
    number: Count


class Checkpointed(Fields, tag=14):
    """Reports the index of the sender's durable checkpoint; see `purge`.

    A follower also sends it as a keepalive while it receives a large message.
    """

    term: Term
    index: Index


class ProposeMap(Fields, tag=15):
    """Asks the leader to append an encoded cluster map."""

    term: Term
    map: bytes


class ChosenMap(Fields, tag=16):
    """Reports an encoded cluster map that is committed. Also journaled."""

    term: Term
    map: bytes


class HardState(Fields, tag=13):
    """The current term and the node voted for, or 0. Used only in the journal."""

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
    | ProposeMap
    | ChosenMap
)
