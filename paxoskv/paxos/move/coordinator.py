"""Rules M1, M6, M15 and M16: chooses cluster maps, spreads them, and activates, finishes or aborts moves.

The map is an ordinary register, changed by compare-and-swap. Every node runs a coordinator, and none has durable state
of its own, so a move survives the crash of whichever node began it.

A staged move has nothing to copy, so the two fields of a `MapStatus` then say whether it can become joint without a
stall: `synced` means that the sender could vote, and `steps` counts the joining nodes that have told it the same.
"""

from collections.abc import Callable
from math import inf
from typing import Final

from paxoskv.core import operations
from paxoskv.core.cluster.handover import Handover
from paxoskv.core.cluster.map import ClusterMap
from paxoskv.core.cluster.quorum import is_majority
from paxoskv.core.operations import Operation
from paxoskv.core.results import Result
from paxoskv.core.scan import InternalReply
from paxoskv.core.system_keys import MAP_KEY
from paxoskv.paxos.admission.intake import Intake
from paxoskv.paxos.component import Component
from paxoskv.paxos.context import Context
from paxoskv.paxos.messages import MapStatus, Proposals
from paxoskv.paxos.move.abort import Abort
from paxoskv.paxos.move.store import MapStore
from paxoskv.paxos.move.sync import Sync

_TIMEOUT_S: Final = 5.0
# A reachable node gets a longer grace period, since one page can wait for a checkpoint or a contended key.
_REACHABLE_FACTOR: Final = 6


class MoveCoordinator(Component):
    """`install` switches the engine to a newer map. See `Abort` for `vote`."""

    def __init__(
        self,
        context: Context,
        store: MapStore,
        sync: Sync,
        intake: Intake,
        install: Callable[[ClusterMap], None],
        vote: Callable[[Proposals], None],
    ) -> None:
        self.abort = Abort(context, vote, self.offer)
        self.handover = Handover(context.timing.sync_grace_s)
        self._context = context
        self._store = store
        self._sync = sync
        self._intake = intake
        self._install = install
        self._epochs: dict[int, int] = {}
        """The epoch that each peer last reported."""
        self._sent_at: dict[int, float] = {}
        self._synced: set[int] = set()
        """The nodes that have synced in the current epoch."""
        self._confirmed: set[int] | None = None
        """The nodes that have reported so again since the move became ready to finish. None while it is not ready."""
        self._progress: dict[int, tuple[int, float]] = {}
        """By node: the steps that its sync has taken in the current epoch, and when that number last changed."""
        self._is_busy = False
        """An operation on the map's register is in flight."""
        self._is_unsure = False
        """The last such operation failed, so a newer map may be chosen without any node knowing."""
        self._successor: ClusterMap | None = None
        """The map to write once the read in flight has returned its predecessor."""
        self._final: ClusterMap | None = None
        """The final map, or the joint map of a staged move, that this node has last proposed by itself."""
        self._linked: set[int] = set()
        """During a staged move: the peers that hear from all joining nodes."""
        self._links_due = inf
        """When a staged move whose new replicas could vote stops waiting for the other peers."""
        self._wake = 0.0

    # Choosing.

    def propose(self, successor: ClusterMap) -> None:
        """Try to replace the installed map."""
        latest = self._store.latest
        if successor.epoch != latest.epoch + 1:
            return
        current = self._context.placement.map
        if current.move is None or successor != current.abort_move():
            self._swap(successor)
            return
        self.abort.attempt()
        if self.abort.is_blocked:
            self.refresh()

    def _swap(self, successor: ClusterMap) -> None:
        """Read the register, and then replace the bytes found there.

        Another release may have encoded the same map differently. The read also shows that a quorum is still there, so
        that a move does not finish onto a replica that was lost after it synced.
        """
        if not self._is_busy:
            self._successor = successor
            self.refresh()

    def refresh(self) -> None:
        """Read the map's register, in case a map was chosen and its proposer failed before telling anyone."""
        self._run(Operation(operations.GET, MAP_KEY))

    def _run(self, operation: Operation) -> None:
        if not self._is_busy:
            self._is_busy = True
            operation.deadline = self._context.now + _TIMEOUT_S
            operation.reply = InternalReply(self._on_result)
            self._intake.submit_internal(operation)

    def _on_result(self, operation: Operation, result: Result) -> None:
        self._is_busy, self._is_unsure = False, result.status >= operations.ERROR_STATUS_MIN
        is_swapped = operation.kind == operations.CAS and result.status == operations.OK
        chosen = operation.argument if is_swapped else result.value
        successor, self._successor = self._successor, None
        if self._is_unsure:
            return
        stored = chosen if isinstance(chosen, bytes) else None
        epoch = 0
        if stored is not None:
            found = ClusterMap.decode(stored)
            epoch = found.epoch
            self.offer(found)
        if successor is not None and successor.epoch == epoch + 1:
            self._run(Operation(operations.CAS, MAP_KEY, successor.encode(), stored))

    def offer(self, chosen: ClusterMap) -> None:
        """Install a chosen map if it is newer, and send it to the peers ahead of any request that depends on it."""
        context = self._context
        if chosen.epoch > context.epoch:
            self._synced, self._confirmed, self._progress = set(), None, {}
            self._linked, self._links_due = set(), inf
            self.handover.begin(chosen, {context.node, *context.up}, context.now)
            self.abort.clear()
            self._install(chosen)
            for peer in sorted(context.up):
                self._send_status(peer)

    # Spreading.

    def peer_up(self, peer: int) -> None:
        """Send the map to a peer that may have lost or missed it."""
        if self._context.epoch:
            self._epochs.pop(peer, None)
            self._send_status(peer)

    def exchange_maps(self, peer: int) -> None:
        """Contact, at a limited rate, a peer whose request had another epoch."""
        if self._sent_at.get(peer, -inf) + self._context.timing.tick_s <= self._context.now:
            self._send_status(peer)

    def _send_status(self, peer: int) -> None:
        context = self._context
        encoded = self._store.latest.map if self._epochs.get(peer, 0) < context.epoch else b""
        self._sent_at[peer] = context.now
        is_staged = context.placement.map.is_staged
        steps = len(self._joining() & self._reachable_synced()) if is_staged else self._sync.steps
        context.send(peer, MapStatus(context.epoch, encoded, self._sync.is_ready, steps))

    def on_status(self, sender: int, status: MapStatus) -> None:
        """Learn a peer's map and progress. Reply to acknowledge a map, or if the epochs differ."""
        self._epochs[sender] = status.epoch
        if status.map and status.epoch > self._context.epoch:
            self.offer(ClusterMap.decode(status.map))
        elif status.map or status.epoch != self._context.epoch:
            self._send_status(sender)
        if status.epoch == self._context.epoch:
            self._record_progress(sender, status.synced, status.steps)
            if self._context.placement.map.is_staged and status.steps == len(self._joining()):
                self._linked.add(sender)
            else:
                self._linked.discard(sender)

    def _record_progress(self, node: int, synced: bool, steps: int) -> None:
        if synced:
            self._synced.add(node)
            if self._confirmed is not None:
                self._confirmed.add(node)
            return
        self._synced.discard(node)
        if node not in self._progress or self._progress[node][0] != steps:
            self._progress[node] = (steps, self._context.now)

    def _uninformed(self) -> list[int]:
        """Return the reachable members that need this node's map or, during a move, its progress."""
        context = self._context
        cluster_map = context.placement.map
        return [
            node
            for node in cluster_map.ids
            if node in context.up and (cluster_map.move is not None or self._epochs.get(node, 0) < context.epoch)
        ]

    def deadline(self) -> float:
        """Return when the next tick is needed."""
        context = self._context
        if self._is_unsure:
            return self._wake
        return self._wake if context.epoch and (context.placement.map.move is not None or self._uninformed()) else inf

    def tick(self) -> None:
        """Repeat this node's status, and advance the move if it is ready."""
        context = self._context
        if self.deadline() > context.now:
            return
        self._wake = context.now + context.timeout(context.timing.map_status_s) * context.rng.uniform(0.5, 1.5)
        for peer in self._uninformed():
            self._send_status(peer)
        if context.placement.map.move is not None:
            self._record_progress(context.node, self._sync.is_ready, self._sync.steps)
            self.handover.record_reachable(context.placement.map, {context.node, *context.up}, context.now)
            if context.placement.map.is_staged:
                self._activate_if_ready()
            elif (
                not self._awaits_member() and self._is_synced() and not self._drops_live_copy(self._reachable_synced())
            ):
                self._finish()
            else:
                self._postpone_finish()
        if self._is_unsure:
            self.refresh()

    # Activating.

    def _activate_if_ready(self) -> None:
        """Propose the joint map of a staged move, once its quorums can answer every node at once (M16)."""
        context, staged = self._context, self._context.placement.map
        if context.node in self._joining():
            return  # It cannot tell a member that is down from one that it has yet to connect to.
        if not self._can_vote(self._reachable_synced()):
            self._links_due = inf
            self._postpone_finish()
            return
        # Any member may coordinate a key, so each needs its own links to the new nodes. The wait is limited, because
        # one broken link must not hold up the move, and clients leave a node that reaches no quorum.
        self._links_due = min(self._links_due, context.now + context.timing.sync_grace_s)
        if context.now < self._links_due and not self._linked.issuperset(context.up.intersection(staged.ids)):
            self._postpone_finish()
        elif self._confirmed is None:
            # A node that has waited for a slower one may have lost its power since, and still count as reachable.
            self._confirmed = {context.node}
        elif not self._is_busy and self._can_vote(self._confirmed & self._synced):
            self._confirmed, self._final = None, staged.activate_move()
            self._swap(self._final)

    def _can_vote(self, ready: set[int]) -> bool:
        """Whether these nodes include all that join, and a majority of each range's new replicas."""
        ranges = self._context.placement.map.ranges
        return ready.issuperset(self._joining()) and all([is_majority(each.new, ready) for each in ranges])

    def _joining(self) -> set[int]:
        move = self._context.placement.map.move
        return set() if move is None else set(move.joining)

    # Finishing.

    def _finish(self) -> None:
        """Propose the final map, once the nodes that take the place of live replicas have reported again (M15).

        A node that synced long ago may have lost its power since, and still count as reachable.
        """
        if self._confirmed is None:
            self._confirmed = {self._context.node}
        if not self._is_busy and not self._drops_live_copy(self._confirmed):
            self._confirmed, self._final = None, self._context.placement.map.finish_move()
            self._swap(self._final)

    def _postpone_finish(self) -> None:
        """Forget the confirmations, and withdraw a map that still waits for its read."""
        self._confirmed = None
        if self._successor is self._final:
            self._successor = None

    def _drops_live_copy(self, ready: set[int]) -> bool:
        """Whether finishing with only these nodes would trade a live replica for one that is not ready (M15)."""
        return bool(self.handover.awaited(self._context.placement.map, ready, self._context.now))

    def _is_synced(self) -> bool:
        """Whether the move may finish. Ranges that stay count too, so that a new version floor binds all of them."""
        voters = self._reachable_synced()
        return all([is_majority(group.new, voters) for group in self._context.placement.groups])

    def _reachable_synced(self) -> set[int]:
        """Leave out nodes that were lost after their sync: only an unfinished move can still be aborted (M6)."""
        context = self._context
        return {node for node in self._synced if node == context.node or node in context.up}

    def _awaits_member(self) -> bool:
        """Whether a node that gains slots is still copying. Finishing without it is safe, but leaves fewer copies."""
        context = self._context
        gaining = {node for group in context.placement.groups for node in group.new if node not in group.old}
        waits = False
        for node in sorted(gaining - self._synced):
            _, changed_at = self._progress.setdefault(node, (0, context.now))
            factor = _REACHABLE_FACTOR if node in context.up or node == context.node else 1
            waits = waits or context.now < changed_at + factor * context.timing.sync_grace_s
        return waits
