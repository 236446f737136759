"""The leader role: replication, commitment, reads and leadership transfer (dissertation, chapters 3, 4 and 6).

Every log holds each incarnation's batches in order, without gaps or duplicates (L10). The leader has all committed
entries, so its log alone determines which batch comes next; it drops duplicate and out-of-order batches. A former
leader's uncommitted entries are either in this log or will be overwritten.

A leader only appends to its log (L2). Only entries of the current term are committed by counting replicas (L4). Earlier
entries are committed with them (3.6.2).
"""

from collections import deque
from typing import Any, Final

from paxoskv.core.cluster.quorum import is_quorum, majority
from paxoskv.core.engine import Scan
from paxoskv.raft.configuration import Configuration
from paxoskv.raft.context import Context
from paxoskv.raft.entry import ENTRY_OPERATIONS_MAX, Entry, OperationBatch
from paxoskv.raft.log import Log
from paxoskv.raft.machine import Session, StateMachine, advance_session, expected
from paxoskv.raft.messages import (
    Append,
    Appended,
    Campaign,
    Expected,
    Forward,
    ReadIndex,
    Rejected,
    Stored,
)
from paxoskv.raft.origin import Origin
from paxoskv.raft.progress import Progress
from paxoskv.raft.snapshot import Sender

# Maximum total size of uncommitted entries.
_OPEN_BYTES_MAX: Final = 32 * 1024 * 1024
_ROUNDS_MAX: Final = 4
# Heartbeat intervals after which an unacknowledged probe is resent.
_PROBE_HEARTBEATS: Final = 10
# A snapshot that makes no progress for this many resend timeouts stops blocking snapshots to other followers.
_SNAPSHOT_RESENDS: Final = 4


def _track(context: Context, log: Log, peer: int) -> Progress:
    return Progress(log.last_index + 1, context.now, is_founder=context.map.ranges[0].entered(peer) == 0)


class Round:
    """Reads waiting for a majority to confirm this node's leadership after their arrival (6.4)."""

    __slots__ = ("number", "requests", "sent_at")

    def __init__(self, number: int, sent_at: float, requests: list[tuple[int, int, int]]) -> None:
        self.number = number
        self.sent_at = sent_at
        self.requests = requests
        """(node, request number, read index)."""


class Leader:
    """Leader state for one term."""

    def __init__(
        self,
        context: Context,
        log: Log,
        machine: StateMachine,
        origin: Origin,
        term: int,
        value_bytes_max: int,
        lease_reads: bool,
    ) -> None:
        self.term = term
        self.durable = 0
        """Last index that is durable on the leader's own disk."""
        self.first = log.last_index + 1
        """Index of the term's first entry. The commit index may be stale until that entry commits."""
        self.target = 0
        """Target of the current leadership transfer, or 0."""
        self.followers = {peer: _track(context, log, peer) for peer in sorted({*context.peers, *context.up})}
        """Includes removed nodes while they are connected, so that their clients' last writes are answered."""
        self._context = context
        self._log = log
        self._machine = machine
        self._origin = origin
        self._value_bytes_max = value_bytes_max
        self._sessions: dict[int, Session] = dict(machine.sessions)
        for index in range(machine.applied + 1, self.first):
            for batch in log.at(index).batches:
                advance_session(self._sessions, batch)
        self._incoming: list[OperationBatch] = []
        self._open: deque[tuple[int, int]] = deque()
        """(index, bytes) of entries that are not committed."""
        self._open_bytes = 0
        self._round = 0
        self._rounds: deque[Round] = deque()
        self._requests: list[tuple[int, int, int]] = []
        """(node, request number, read index) for reads waiting for the next round."""
        self._early: list[tuple[int, int]] = []
        """Reads waiting for the term's first entry to commit."""
        self._lease_reads = lease_reads
        self._lease_until = float("-inf")
        self._checked_at = context.now
        self._pause_grace_used = False
        """Whether the quorum check has been deferred for a process pause since the last reply from a follower."""
        self._transfer_since = 0.0
        self._campaign_sent_at = float("-inf")
        self._built: dict[tuple[int, int], Append] = {}
        self._snapshots = 0
        self._notify: set[int] = set()
        self.counters = dict.fromkeys(
            (
                "entries",
                "read_rounds",
                "early_reads",
                "leases_used",
                "back_offs",
                "snapshots_sent",
                "chunks_sent",
                "transfers",
            ),
            0,
        )

    # Membership.

    def peers_changed(self) -> None:
        """Track new members, and drop removed nodes that have disconnected."""
        context = self._context
        self.followers = {
            peer: self.followers.get(peer) or _track(context, self._log, peer)
            for peer in sorted({*context.peers, *context.up})
        }
        if self.target not in context.peers:
            self.target = 0

    def caught_up_nodes(self, index: int) -> set[int]:
        """Return this node and the responsive followers that have stored `index` and are close to the commit index."""
        least = max(index, self._log.committed - self._context.capacity.lag)
        peers = [peer for peer, each in self.followers.items() if each.match >= least and self._is_responsive(peer)]
        return {self._context.node, *peers}

    def _log_start(self, follower: Progress) -> int:
        """Index after which entries can be sent to a peer. Only founding members may replay the whole log (L14)."""
        log = self._log
        return log.base_index if log.base_index or follower.is_founder else min(1, log.last_index)

    def _may_send_snapshot(self, peer: int) -> bool:
        """Whether all nodes keep the tombstones after the applied index for this peer (L14)."""
        entered = self._context.map.ranges[0].entered(peer)
        applied = self._machine.configuration
        return entered is not None and entered <= (0 if applied is None else applied.map.epoch)

    # Proposals.

    def on_forward(self, sender: int, message: Forward) -> None:
        """Accept forwarded batches that are next in sequence. Skip duplicates and report gaps."""
        for batch in message.batches:
            if batch.origin != sender:
                return
            number = expected(self._sessions, batch.origin, batch.incarnation)
            if batch.number == number:
                advance_session(self._sessions, batch)
                self._incoming.append(batch)
            elif batch.number > number > 0:
                self._context.send(sender, Expected(self.term, number))
                return

    def propose(self, configuration: Configuration | None) -> list[Append]:
        """Append `configuration`, if any, and the waiting batches to the log. Returns the messages to journal."""
        log = self._log
        before = log.last_index
        if before < self.first:
            # Every term starts with an entry, a no-op if no batch is waiting (3.6.2, 6.4).
            self._append([] if self.target else self._take_batches())
        elif self.target or self._open_bytes >= _OPEN_BYTES_MAX:
            return []
        elif configuration is not None:
            self._append_entry([], configuration)
            self._lease_until = float("-inf")  # The previous voters granted it.
            if batches := self._take_batches():
                self._append(batches)
        elif (self._incoming or not self._origin.is_idle) and (batches := self._take_batches()):
            self._append(batches)
        else:
            return []
        journal = []
        while before < log.last_index:
            entries = log.after(before, self._context.flow.append_bytes)
            journal.append(self._message(before, entries))
            before += len(entries)
        return journal

    def _take_batches(self) -> list[OperationBatch]:
        batches, self._incoming = self._incoming, []
        node = self._context.node
        for batch in self._origin.batches(expected(self._sessions, node, self._origin.incarnation)):
            advance_session(self._sessions, batch)
            batches.append(batch)
        return batches

    def _append(self, batches: list[OperationBatch]) -> None:
        bytes_max = self._context.flow.append_bytes
        part: list[OperationBatch] = []
        size = count = 0
        for batch in batches:
            if part and (size + len(batch.encoded) > bytes_max or count + len(batch.keys) > ENTRY_OPERATIONS_MAX):
                self._append_entry(part)
                part, size, count = [], 0, 0
            part.append(batch)
            size += len(batch.encoded)
            count += len(batch.keys)
        self._append_entry(part)

    def _append_entry(self, batches: list[OperationBatch], configuration: Configuration | None = None) -> None:
        entry = Entry(self.term, self._value_bytes_max, self._context.wall_ms, batches, configuration=configuration)
        index = self._log.append(entry)
        self._open.append((index, len(entry.encoded)))
        self._open_bytes += len(entry.encoded)
        self.counters["entries"] += 1

    # Replication.

    def _message(self, previous_index: int, entries: list[Entry]) -> Append:
        """Build an Append, shared between followers at the same index so that it is encoded once."""
        key = (previous_index, len(entries))
        message = self._built.get(key)
        if message is None:
            previous_term = self._log.term_at(previous_index)
            assert previous_term is not None
            message = self._built[key] = Append(
                self.term, previous_index, previous_term, self._log.committed, self._round, entries
            )
        return message

    def replicate(self, may_scan: bool) -> tuple[Sender, Scan] | None:
        """Send entries, snapshot chunks and urgent heartbeats within each follower's window.

        If `may_scan` is true, may return a storage scan and the snapshot sender that needs it.
        """
        scan = None
        log = self._log
        last = log.last_index
        for peer, follower in self.followers.items():
            if peer not in self._context.up:
                continue
            if follower.sender is not None or follower.next <= self._log_start(follower):
                # The engine tracks only one snapshot scan at a time.
                scan = self._send_snapshot(peer, follower, may_scan and scan is None) or scan
            elif follower.next <= last:
                self._send_entries(peer, follower)
            # Send a heartbeat now if reads need confirmation or the follower's clients are waiting for the commit
            # index.
            if follower.round_asked < self._round or (peer in self._notify and follower.told < log.committed):
                self._send_empty(peer, follower)
        self._built.clear()
        self._notify.clear()
        if self.target:
            self._hand_over()
        return scan

    def _send_entries(self, peer: int, follower: Progress) -> None:
        log = self._log
        flow = self._context.flow
        last = log.last_index
        while (
            follower.next <= last
            and not follower.paused
            and follower.flight_bytes < flow.window_bytes
            and len(follower.flights) < flow.window_messages
        ):
            previous = follower.next - 1
            entries = log.after(previous, flow.append_bytes)
            size = sum([len(entry.encoded) for entry in entries])
            self._send(peer, follower, self._message(previous, entries))
            follower.next += len(entries)
            follower.flights.append((follower.next - 1, size))
            follower.flight_bytes += size
            if follower.probing:
                follower.paused = True
                follower.probed_at, follower.probe_replies = self._context.now, 0

    def _send(self, peer: int, follower: Progress, message: Append) -> None:
        follower.sent_at = self._context.now
        follower.told = max(follower.told, message.committed)
        follower.round_asked = message.round
        self._context.send(peer, message)

    def _send_empty(self, peer: int, follower: Progress) -> None:
        """Send a heartbeat, whose consistency check also detects lost entries."""
        previous = follower.probe if follower.probing else follower.next - 1
        if not self._log_start(follower) <= previous <= self._log.last_index:
            # That index was compacted. Move the probe too, or the reply would be discarded as stale.
            previous = follower.probe = self._log_start(follower)
        self._send(peer, follower, self._message(previous, []))

    def on_appended(self, sender: int, message: Appended) -> None:
        """Handle a follower's acknowledgement."""
        follower = self._heard(sender, message.round)
        if follower.probing and follower.flights and message.match <= follower.match:
            # The logs match, but the probe's entries were lost or the follower's disk is behind.
            # Time alone proves nothing on a thin link, where the heartbeats behind the entries share a few replies.
            follower.probe_replies += 1
            waited_s = self._context.now - follower.probed_at
            if min(follower.probe_replies, waited_s / self._context.timing.heartbeat_s) > _PROBE_HEARTBEATS:
                follower.rewind(follower.match + 1)
            return
        follower.probing = follower.paused = False
        if follower.sender is None:
            # The reported applied index is now stale. Ask again before starting a snapshot from it.
            follower.applied = -1
        if follower.sender is not None and message.match >= follower.sender.base.index:
            follower.sender = None
        if message.match > follower.match:
            follower.match = message.match
            follower.catching_up = follower.catching_up and message.match < self._log.committed
            follower.next = max(follower.next, message.match + 1)
            flights = follower.flights
            while flights and flights[0][0] <= message.match:
                follower.flight_bytes -= flights.popleft()[1]

    def on_rejected(self, sender: int, message: Rejected) -> None:
        """Handle a failed consistency check by searching backward for the last matching entry (3.5)."""
        follower = self._heard(sender, message.round)
        follower.applied = message.applied
        if follower.sender is not None:
            if not follower.sender.since <= message.applied < follower.sender.base.index:
                # The follower restarted from an older state, or delayed entries have made the snapshot unnecessary.
                follower.sender = None
                follower.rewind(max(message.applied, follower.match) + 1)
            return
        if follower.probing:
            if message.previous_index != follower.probe:
                return
        elif message.previous_index <= follower.match:
            return
        log = self._log
        self.counters["back_offs"] += 1
        last = log.last_with_term_up_to(message.fallback_index, message.fallback_term)
        # Applied entries are committed, so they match this log.
        follower.rewind(max(last, message.applied, follower.match) + 1)

    def _heard(self, sender: int, round_: int) -> Progress:
        follower = self.followers[sender]
        follower.heard_at = self._context.now
        self._pause_grace_used = False
        if follower.sender is not None and follower.sender.transit is not None:
            follower.sender.transit.answered(round_, self._context.now)
        if follower.round < round_ <= self._round:
            follower.round = round_
            self._confirm()
        return follower

    def record_contact(self, sender: int) -> None:
        """Record that a follower in the current term is alive, although a large message may delay its replies."""
        if (follower := self.followers.get(sender)) is not None:
            follower.heard_at = self._context.now
            if follower.sender is not None and follower.sender.transit is not None:
                follower.sender.transit.extend(self._context.now, self._context.timing)

    def peer_up(self, peer: int) -> None:
        """Probe a reconnected follower, which may have lost messages or restarted."""
        self.peers_changed()
        follower = self.followers[peer]
        follower.applied = -1
        follower.rewind((follower.match or self._log.last_index) + 1)
        self._send_empty(peer, follower)
        if follower.sender is not None:
            follower.sender.resend(peer, self._round)

    def commit(self) -> bool:
        """Advance the commit index. Returns whether it changed."""
        log = self._log
        voters = self._context.voters
        index = self._majority_match(voters.old)
        if voters.is_joint:
            index = min(index, self._matches(voters.new)[voters.new_votes - 1])
        if index <= log.committed or log.term_at(index) != self.term:
            return False
        for committed in range(max(log.committed, log.base_index) + 1, index + 1):
            for batch in log.at(committed).batches:
                self._notify.add(batch.origin)
        log.committed = index
        while self._open and self._open[0][0] <= index:
            self._open_bytes -= self._open.popleft()[1]
        if self._early and index >= self.first:
            early, self._early = self._early, []
            for node, number in early:
                self.read(node, number)
        return True

    def _majority_match(self, voters: tuple[int, ...]) -> int:
        """Highest index that a majority of `voters` has stored."""
        matches = self._matches(voters)
        return matches[majority(voters) - 1]

    def _matches(self, voters: tuple[int, ...]) -> list[int]:
        """The last index that each of `voters` has stored, descending."""
        stored = {peer: follower.match for peer, follower in self.followers.items()}
        stored[self._context.node] = self.durable
        return sorted([stored.get(voter, 0) for voter in voters], reverse=True)

    # Reads.

    def read(self, node: int, number: int) -> None:
        """Handle a read index request from a follower or from this node."""
        committed = self._log.committed
        if committed < self.first:
            self.counters["early_reads"] += 1
            self._early.append((node, number))
        elif self._is_confirmed(node, 0):
            self._answer_read(node, number, committed)
        elif self._lease_reads and self._context.now < self._lease_until:
            self.counters["leases_used"] += 1
            self._answer_read(node, number, committed)
        else:
            self._requests.append((node, number, committed))

    def _is_confirmed(self, node: int, round_: int) -> bool:
        """Whether a majority was still in this term after the read arrived, which rules out a newer leader.

        The leader and the requesting node count if they are voters. With three, a follower's request is sufficient.
        """
        heard = [self._context.node]
        for peer, follower in self.followers.items():
            if peer == node or (round_ and follower.round >= round_):
                heard.append(peer)
        return is_quorum(self._context.voters, heard)

    def _answer_read(self, node: int, number: int, index: int) -> None:
        if node == self._context.node:
            self._origin.on_read_index(number, index)
        else:
            self._context.send(node, ReadIndex(self.term, number, index))

    def begin_round(self) -> None:
        """Start a confirmation round for waiting reads, if there are any."""
        if self._requests and len(self._rounds) < _ROUNDS_MAX:
            self._begin_round()

    def _begin_round(self) -> None:
        self._round += 1
        self.counters["read_rounds"] += 1
        self._rounds.append(Round(self._round, self._context.now, self._requests))
        self._requests = []

    def _confirm(self) -> None:
        rounds = self._rounds
        for round_ in list(rounds):
            left = []
            for request in round_.requests:
                if self._is_confirmed(request[0], round_.number):
                    self._answer_read(*request)
                else:
                    left.append(request)
            round_.requests = left
            if not self._is_confirmed(0, round_.number):
                break
            if self._lease_reads and not self._campaign_sent_at > float("-inf"):
                timing = self._context.timing
                lease_s = timing.election_s / (1 + timing.clock_drift)
                self._lease_until = max(self._lease_until, round_.sent_at + lease_s)
        while rounds and not rounds[0].requests and self._is_confirmed(0, rounds[0].number):
            rounds.popleft()

    # Snapshots.

    def _send_snapshot(self, peer: int, follower: Progress, may_scan: bool) -> tuple[Sender, Scan] | None:
        if not self._may_send_snapshot(peer):
            follower.sender, follower.catching_up = None, False
            return None
        if follower.sender is None:
            if follower.applied < 0:
                # A heartbeat makes the follower report its applied index.
                if follower.sent_at + self._context.timing.heartbeat_s <= self._context.now:
                    self._send_empty(peer, follower)
                return None
            progress_s = self._context.timing.resend_s * _SNAPSHOT_RESENDS
            if any(
                [
                    other.sender is not None
                    and self._is_responsive(each)
                    and other.sender.progress_at + progress_s > self._context.now
                    for each, other in self.followers.items()
                ]
            ):
                return None
            self._snapshots += 1
            self.counters["snapshots_sent"] += 1
            self._context.note("snapshot begun", peer=peer, since=follower.applied, index=self._machine.applied)
            follower.catching_up = True
            follower.sender = Sender(self._context, self._machine, self.term, self._snapshots, follower.applied)
        chunks = follower.sender.chunks
        scan = follower.sender.pump(peer, may_scan, self._round)
        self.counters["chunks_sent"] += follower.sender.chunks - chunks
        return None if scan is None else (follower.sender, scan)

    def _needs_chunk_probe(self) -> bool:
        """Whether a chunk is overdue and no read round has followed it to show whether it is still in flight."""
        now, timing = self._context.now, self._context.timing
        transits = [follower.sender.transit for follower in self.followers.values() if follower.sender is not None]
        return any([each.probe == self._round and each.is_in_doubt(now, timing) for each in transits if each])

    def _is_responsive(self, peer: int) -> bool:
        """Whether a peer is connected and recently active. Only such a peer may delay compaction or other snapshots."""
        since = self._context.now - self._context.timing.election_s
        return peer in self._context.up and self.followers[peer].heard_at > since

    def compaction_limit(self) -> int:
        """Highest index that can be compacted without harming followers that are catching up from a snapshot."""
        found = [
            follower for peer, follower in self.followers.items() if follower.catching_up and self._is_responsive(peer)
        ]
        return min(
            [follower.match if follower.sender is None else follower.sender.base.index for follower in found],
            default=self._log.last_index,
        )

    def on_stored(self, sender: int, message: Stored) -> None:
        """Handle the acknowledgement of a snapshot chunk or installation."""
        follower = self.followers[sender]
        follower.heard_at = self._context.now
        self._pause_grace_used = False
        snapshot = follower.sender
        if snapshot is None or snapshot.snapshot != message.snapshot or not snapshot.on_stored(message.number):
            return
        follower.sender = None
        follower.match = max(follower.match, snapshot.base.index)
        follower.applied = snapshot.base.index
        follower.rewind(follower.match + 1)

    # Leadership transfer.

    def transfer(self, target: int) -> None:
        """Transfer leadership (3.10): stop proposing, let the target catch up, then tell it to campaign."""
        self.target = target
        self._transfer_since = self._context.now
        self.counters["transfers"] += 1

    def best_follower(self) -> int:
        """Choose a responsive transfer target by fewest failed transfers, then longest log. Returns 0 if there is
        none."""
        context = self._context
        since = context.now - context.timing.election_s
        candidates = [
            (-follower.declined, follower.match, peer)
            for peer, follower in self.followers.items()
            if peer in context.up
            and follower.heard_at > since
            and follower.sender is None
            and peer in context.voters.new
        ]
        return max(candidates)[2] if candidates else 0

    def _hand_over(self) -> None:
        context = self._context
        if (
            self.followers[self.target].match == self._log.last_index
            and self._campaign_sent_at + context.timing.heartbeat_s <= context.now
        ):
            # A transfer election overrides the followers' promises, so the lease ends here.
            self._campaign_sent_at = context.now
            self._lease_until = float("-inf")
            context.send(self.target, Campaign(self.term))

    # Timers.

    def tick(self) -> bool:
        """Send heartbeats. Returns False if the leader must step down after an election timeout without a majority."""
        context = self._context
        timing = context.timing
        now = context.now
        if context.resumed_at == now and not self._pause_grace_used:
            self._pause_grace_used = True
            self._checked_at = now
        if self.target and self._transfer_since + timing.election_s <= now:
            self.followers[self.target].declined += 1
            self.target = 0
        if not self._rounds and (self._lease_reads or self._needs_chunk_probe()):
            self._begin_round()
        for peer, follower in self.followers.items():
            if peer in context.up and follower.sent_at + timing.heartbeat_s <= now:
                self._send_empty(peer, follower)
        self._built.clear()
        if self._checked_at + timing.election_s > now:
            return True
        since = now - timing.election_s
        heard = [peer for peer, follower in self.followers.items() if follower.heard_at > since]
        return is_quorum(context.voters, [context.node, *heard])

    def status(self) -> dict[str, Any]:
        """Each follower's state."""
        return {
            str(peer): {
                "match": follower.match,
                "next": follower.next,
                "state": "snapshot" if follower.sender else "probe" if follower.probing else "replicate",
            }
            for peer, follower in self.followers.items()
        }
