"""The acceptor's message handlers: load the records, apply the voting rules, journal, and reply once durable.

This is the reference's `Acceptor.receive`, for batches and for records that may not be in memory.
"""

from collections.abc import Sequence
from itertools import pairwise
from typing import Final

from paxoskv.core.rare_branches import RareBranch
from paxoskv.paxos import ballot as ballots
from paxoskv.paxos.acceptor import Acceptor, Promises
from paxoskv.paxos.admission.pending_loads import PendingLoads, changes_bytes
from paxoskv.paxos.context import Context
from paxoskv.paxos.durability import Durability
from paxoskv.paxos.forward.recent_lookups import RecentLookups
from paxoskv.paxos.forward.result_cache import ResultCache
from paxoskv.paxos.granted import without_accepts, without_prepares, without_short_accepts
from paxoskv.paxos.maintain.bootstrap import Bootstrap
from paxoskv.paxos.messages import (
    Accepted,
    Fetch,
    Fetched,
    Fetches,
    GcReply,
    GcRequest,
    LacksBase,
    Message,
    Promised,
    Proposals,
    Reads,
    Refusal,
    Refused,
    Registers,
    Shortened,
    StampedReads,
    StampedVersions,
    TakeOver,
    Versions,
)
from paxoskv.paxos.propose.batch import LARGE_BYTES
from paxoskv.paxos.register import results_last_used_at
from paxoskv.paxos.short_accepts import DamagedBase, ShortAccepts

_SPLITS_PROMISES: Final = RareBranch("promises split", "paxos")
_SPLITS_REGISTERS: Final = RareBranch("registers split", "paxos")
_LACKS_BASE: Final = RareBranch("replica lacks a base", "paxos")


class AcceptorService:
    """Handles requests to the acceptor, from peers and from this node alike."""

    def __init__(
        self,
        context: Context,
        acceptor: Acceptor,
        durability: Durability,
        pending_loads: PendingLoads,
        bootstrap: Bootstrap,
        result_cache: ResultCache,
        lookups: RecentLookups,
        short_accepts: ShortAccepts,
        counters: dict[str, int],
    ) -> None:
        self._context = context
        self._acceptor = acceptor
        self._records = acceptor.records
        self._durability = durability
        self._pending_loads = pending_loads
        self._bootstrap = bootstrap
        self._result_cache = result_cache
        self._lookups = lookups
        self._short_accepts = short_accepts
        self.counters = counters

    def on_proposals(self, sender: int, message: Proposals) -> None:
        """Vote on a batch of Prepares and Accepts."""
        # Usually one tuple is empty, and the concatenation copies nothing.
        if self._may_vote(message) and self._pending_loads.has(
            sender, message, message.accept_keys + message.prepare_keys
        ):
            self._apply(sender, message)

    def on_shortened(self, sender: int, message: Shortened) -> None:
        """Rebuild a batch's registers and vote on it, or else ask for the whole batch (U1)."""
        request = message.request
        keys = request.accept_keys + request.prepare_keys
        if not (self._may_vote(request) and self._pending_loads.has(sender, message, keys)):
            return
        try:
            # A backlog of a few kilobytes can expand to gigabytes. Whole batches arrive only as fast as they are read.
            whole = None if self._durability.is_row_full else self._short_accepts.expand(message)
        except DamagedBase:
            # Either node may have the damaged copy. The whole register settles it, as it does for any other write.
            self._acceptor.conflicts += 1
            whole = None
        if whole is None:
            _LACKS_BASE.hit()
            self._context.send(sender, LacksBase(request.number))
        else:
            self._apply(sender, whole)

    def _may_vote(self, message: Proposals) -> bool:
        """Count a request, and return False if this replica must ignore it."""
        self._context.requests += 1
        if self._durability.is_stalled:
            self.counters["ignored_while_disk_hangs"] += 1
            return False
        return not self._context.joining or (
            type(message) is not TakeOver and self._bootstrap.has_promises_for(message.accept_keys)
        )

    def _apply(self, sender: int, message: Proposals) -> None:
        """Vote, journal what was granted, and reply. Each refusal removes its step from `message` (D3)."""
        acceptor = self._acceptor
        answers: list[Message] = []
        sequence = 0  # The journal row that the answers wait for.
        request = message
        refusals: list[Refusal] = []
        shortened: Shortened | None = None
        if type(message) is TakeOver:
            self._result_cache.prepared(message.accept_keys)
        elif message.prepare_keys:
            self._result_cache.prepared(message.prepare_keys)
            promises = acceptor.prepare(
                message.prepare_keys, message.prepare_ballots, message.prepare_known, acceptor.promise_floor
            )
            sequence = promises.sequence
            if not self._context.joining:
                answers = _split_promises(
                    message, promises, acceptor.floor, acceptor.time_floor, self._context.capacity.batch_bytes
                )
            if promises.refusals:
                refusals += promises.refusals.values()
                message = without_prepares(message, promises.refusals)
        if message.accept_keys:
            is_take_over = type(message) is TakeOver
            message, screened = acceptor.screen(message)
            if is_take_over and screened and any([refusal.by_floor for refusal in screened]):
                # If another peer grants the take-over, no Prepare follows from which the sender could learn the floors.
                answers.append(Promised(message.number, 0, (), (), (), acceptor.floor, acceptor.time_floor))
            shortened = self._short_accepts.shorten(message)  # Before the votes replace their bases.
            refused, accept_sequence = acceptor.accept(
                message.accept_keys, message.accept_versions, message.accept_registers, message.begins
            )
            if refused:
                message = without_accepts(message, refused)
                shortened = None if shortened is None else without_short_accepts(shortened, refused)
            exceptions = (*refused.values(), *screened)
            # Accepted must follow the promises, because the proposer retires a fully acknowledged batch.
            answers.append(Accepted(message.number, exceptions))
            if accept_sequence > sequence:
                sequence = accept_sequence
            refusals += exceptions
        if sequence == acceptor.store.sequence:
            self._durability.journal(message, shortened)
            if shortened is not None:
                self._short_accepts.replay_bytes += sum(map(len, message.accept_registers))
        is_sent = self._durability.reply_when_durable(sequence, sender, answers)
        if not is_sent and refusals:
            self._durability.reply_now(sender, [Refused(message.number, tuple(refusals))])
        if not is_sent and sender != self._context.node and changes_bytes(request) > LARGE_BYTES:
            self._durability.track_large_batch(sequence, sender, message.number)

    def on_reads(self, sender: int, message: Reads) -> None:
        """Reply with the durable version of each key."""
        if not message.keys:
            # An empty read is a ping. It is not load, so it does not slow a move down.
            self._durability.report_large_batches(sender)
            self._context.send(sender, Versions(message.number, (), 0))
            return
        self._context.requests += 1
        if not self._context.joining and (versions := self._pending_loads.read(sender, message)):
            self.send_versions(sender, message, versions)

    def send_versions(self, sender: int, message: Reads, versions: tuple[int, ...]) -> None:
        """Answer a read, once the versions of all its keys are known."""
        acceptor = self._acceptor
        if type(message) is StampedReads:
            bounds = acceptor.bounds(message.keys, versions)
            self._context.send(sender, StampedVersions(message.number, versions, acceptor.floor, bounds))
        else:
            self._context.send(sender, Versions(message.number, versions, acceptor.floor))

    def on_fetches(self, sender: int, message: Fetches) -> None:
        """Reply with the durable version and register of each key."""
        here: Sequence[Fetch] = message.items
        if not self._records.complete:
            # Load each key separately: together they may not fit in memory.
            here = [
                fetch
                for fetch in here
                if self._pending_loads.has(sender, Fetches((fetch,), message.epoch), (fetch.key,))
            ]
        versions, registers = self._acceptor.store.read([fetch.key for fetch in here])
        items: list[Fetched] = []
        size = 0
        for fetch, version, register in zip(here, versions, registers, strict=True):
            items.append(Fetched(fetch.number, version if register else 0, register))  # (H5) A blank has no value.
            size += len(register)
            if size > self._context.capacity.batch_bytes:
                _SPLITS_REGISTERS.hit()
                self._context.send(sender, Registers(tuple(items)))
                items, size = [], 0
        if items:
            self._context.send(sender, Registers(tuple(items)))

    def on_gc_request(self, sender: int, message: GcRequest) -> None:
        """Confirm that tombstones are durable or, if `message.drop`, drop them."""
        if (
            self._durability.is_stalled
            or self._context.joining
            or not message.keys
            or not self._pending_loads.has(sender, message, message.keys)
        ):
            return
        # Announce the floor before any replica has it, so that new keys are prepared above it.
        self._context.note_floor(ballots.ballot_of(max(message.versions)))
        acceptor = self._acceptor
        if not message.drop:
            if self._durability.uncommitted_since + self._context.timing.timeout_s_max < self._context.now:
                return  # Tombstones that a hanging disk reports as missing would be proposed repeatedly.
            lacking = tuple(acceptor.lacking(message.keys, message.versions))
            self._durability.reply_now(sender, [GcReply(message.number, lacking, self._too_recent(message.keys))])
            return
        dropped = acceptor.forget(message.keys, message.versions)
        # This excludes tombstones dropped in an earlier round that their home did not finish.
        kept = set(acceptor.lacking(message.keys, message.versions)).difference(dropped)
        answer = GcReply(message.number, tuple(sorted(kept)))
        if not dropped:
            self._durability.reply_now(sender, [answer])
            return
        keys, versions = [message.keys[i] for i in dropped], [message.versions[i] for i in dropped]
        self._durability.journal(
            GcRequest(message.number, True, tuple(keys), tuple(versions), message.epoch, acceptor.time_floor)
        )
        self.counters["forgotten_tombstones"] += len(keys)
        self._durability.reply_when_durable(acceptor.store.sequence, sender, [answer])

    def _too_recent(self, keys: Sequence[bytes]) -> tuple[int, ...]:
        """Return the indexes of the tombstones that a forwarded write (M10) or a client's resend (R15) may need."""
        resident, is_past_retention = self._records.resident, self._context.is_past_retention
        return tuple(
            [
                index
                for index, key in enumerate(keys)
                if key in self._lookups
                or not is_past_retention(results_last_used_at(resident[key].register, self._context.wall_ms))
            ]
        )


def _split_promises(
    message: Proposals, promises: Promises, floor: int, time_floor: int, bytes_max: int
) -> list[Message]:
    """Build the reply to a batch's Prepares, in parts that each fit a frame."""
    accepted, registers, refusals = promises.accepted, promises.registers, promises.refusals.values()
    if not any(registers):
        return [Promised(message.number, 0, tuple(accepted), tuple(registers), tuple(refusals), floor, time_floor)]
    bounds = [0]
    size = 0
    for index, register in enumerate(registers):
        if register is not None:
            size += len(register)
        if size > bytes_max and index > bounds[-1]:
            _SPLITS_PROMISES.hit()
            bounds.append(index)
            size = len(register or b"")
    # A part may arrive alone, so it carries its own refusals. Without them, a refused key would look like a promise
    # with no accepted value.
    refused = {refusal.key: refusal for refusal in refusals}
    return [
        Promised(
            message.number,
            start,
            tuple(accepted[start:end]),
            tuple(registers[start:end]),
            tuple([refused[key] for key in message.prepare_keys[start:end] if key in refused]) if refused else (),
            floor,
            time_floor,
        )
        for start, end in pairwise([*bounds, len(registers)])
    ]
