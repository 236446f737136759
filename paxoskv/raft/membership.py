"""Membership changes by joint consensus (dissertation, sections 4.2 and 4.3).

A move takes three configuration entries:

    entry       map      voters
    learning    joint    old            joining nodes receive the data
    joint       joint    old and new    appended once they have caught up
    final       stable   new            or old, if the move is aborted after either entry

- A node counts votes by the last configuration in its log, committed or not (L15).
- The quorums of consecutive configurations intersect (L16).
- A leader appends a configuration only once the previous one and an entry of its own term are committed (L17).
- A leader appends the final entry only once a majority of the new voters has stored the joint entry (L18).
- It appends neither the joint nor the final entry while a live node would leave for one that is not ready (L19). If
  a joining node is lost in between, it repeats the learning entry, so that the old voters alone can elect and abort.

A joint quorum is a majority of the old voters and at least half of the new ones, which is enough for (L16). When one
node is added, every old majority is such a quorum, so the newcomer is not needed until the final entry.

The *chosen* map is the newest one known to be committed. Peers may report it ahead of the log. It tells the driver whom
to connect to, and a node that it has been removed, but never decides a quorum.
"""

from collections.abc import Callable

from paxoskv.core.cluster.handover import Handover
from paxoskv.core.cluster.map import ClusterMap
from paxoskv.core.cluster.quorum import ReplicaSet, is_majority
from paxoskv.raft.configuration import Configuration
from paxoskv.raft.context import Context
from paxoskv.raft.journal import Journal
from paxoskv.raft.leader import Leader
from paxoskv.raft.log import Log
from paxoskv.raft.messages import ChosenMap


class Membership:
    """Keeps the context's map, peers and voters in step with the log, and drives moves while this node leads."""

    def __init__(self, context: Context, log: Log, journal: Journal, on_change: Callable[[], None]) -> None:
        """`on_change` is called after the peers or voters may have changed."""
        self.handover = Handover(context.timing.handover_s)
        self._context = context
        self._log = log
        self._journal = journal
        self._on_change = on_change
        self._first = Configuration(context.map)
        self._first_voters = context.voters
        self._active = self._first
        self._active_since = context.now
        self._proposal: ClusterMap | None = None
        self.durable_epoch = context.map.epoch
        self._journaled_epoch = context.map.epoch
        self._journaled_sequence = 0
        self._announced_at = float("-inf")

    # Following the log.

    def refresh(self) -> None:
        """Adopt configurations that were appended, truncated or committed since the last call."""
        configurations = self._log.configurations
        index, latest = configurations[-1] if configurations else (0, self._first)
        if latest is not self._active:
            self._active, self._active_since = latest, self._context.now
            self._update_context()
        if index <= self._log.committed:
            self.learn(latest.map)
        elif len(configurations) > 1:
            self.learn(configurations[-2][1].map)  # Committed, by (L17).

    def learn(self, chosen: ClusterMap) -> None:
        """Adopt a committed map unless a newer one is known."""
        context = self._context
        if chosen.epoch > context.map.epoch:
            context.map = chosen
            self.handover.begin(chosen, {context.node, *context.up}, context.now)
            self._update_context()

    def _update_context(self) -> None:
        context = self._context
        recent: list[ReplicaSet] = [self._first_voters, *[each.voters for _, each in self._log.configurations[-2:]]]
        context.voters = recent[-1]
        context.peers = tuple([node for node in context.map.ids if node != context.node])
        context.is_member = context.node in context.map.ids
        # Until its removal commits, a node may have the only log that can win an election (4.2.2).
        context.is_electable = context.is_member and any([context.node in each.nodes for each in recent[-2:]])
        context.update_reachability()
        self._on_change()

    def required_majorities(self) -> tuple[tuple[int, ...], ...]:
        """See `ClusterEngine`. A log that is behind the chosen map does not show which step a move has reached."""
        chosen = self._context.map
        if self._log.configurations and self._active.map.epoch >= chosen.epoch:
            return self._active.required_majorities()
        return chosen.replica_sets()

    # Storing and announcing the chosen map.

    def restore(self, chosen: ClusterMap) -> None:
        """Adopt a map from the journal or a checkpoint."""
        self.learn(chosen)
        self.durable_epoch = self._journaled_epoch = max(self.durable_epoch, chosen.epoch)

    def committed(self, sequence: int) -> None:
        """Record that the journal is durable up to `sequence`."""
        if sequence >= self._journaled_sequence:
            self.durable_epoch = self._journaled_epoch

    def announce(self, peer: int, term: int) -> None:
        """Send the chosen map to a peer. At epoch 0, peers may run a release without this message."""
        if self._context.map.epoch:
            self._context.send(peer, ChosenMap(term, self._context.map.encode()))

    def end_iteration(self, term: int) -> None:
        """Journal a newly chosen map. Repeat it for peers that the log does not reach, such as removed nodes."""
        context = self._context
        if context.map.epoch > self._journaled_epoch:
            self._journaled_epoch, self._journaled_sequence = context.map.epoch, self._journal.sequence
            self._journal.store_map(ChosenMap(term, context.map.encode()))
        elif context.now < self._announced_at + context.timing.resend_large_s:
            return
        self._announced_at = context.now
        for peer in sorted(context.up):
            self.announce(peer, term)

    # Leading a move.

    def propose(self, successor: ClusterMap) -> None:
        """Queue a map for this leader to append."""
        if self._active.permits(successor):
            self._proposal = successor

    def leader_changed(self) -> None:
        """Discard the queued proposal, which would otherwise take effect long after its caller gave up."""
        self._proposal = None

    def next_configuration(self, leader: Leader) -> Configuration | None:
        """Return the configuration that the leader should append now, if any."""
        log, active, proposal = self._log, self._active, self._proposal
        move = active.map.move
        if (proposal is None and move is None) or not self._context.is_member:
            return None
        active_index = log.configurations[-1][0] if log.configurations else 0
        if log.committed < max(active_index, leader.first):  # (L17)
            return None
        index = log.last_index + 1
        if proposal is not None and active.permits(proposal):
            return active.successor(proposal, index)
        self._proposal = None
        if move is None:
            return None
        ready = leader.caught_up_nodes(active_index)
        if awaited := self._awaited_nodes(ready):
            context = self._context
            # A connected node whose disk takes no writes cannot vote either.
            is_overdue = context.now > self._active_since + context.timing.handover_s
            has_lost_joiner = any([node in move.joining and (is_overdue or node not in context.up) for node in awaited])
            return active.successor(active.map, index) if active.is_joint and has_lost_joiner else None
        if active.is_joint:
            return active.successor(active.map.finish_move(), index) if self._has_new_majority(ready) else None
        if ready.issuperset(move.joining) and self._has_new_majority(ready):
            return active.successor(active.map, index, is_joint=True)
        return None

    def _awaited_nodes(self, ready: set[int]) -> list[int]:
        """Return the new voters that must catch up before the nodes that leave may go (L19)."""
        context, joint = self._context, self._active.map
        self.handover.record_reachable(joint, {context.node, *context.up}, context.now)
        return self.handover.awaited(joint, ready, context.now)

    def _has_new_majority(self, ready: set[int]) -> bool:
        """Whether these nodes could commit the final entry, after which the move cannot be aborted (L18)."""
        return is_majority(self._active.map.ranges[0].new, ready)
