"""Follows a move on one node. It tells the engine whom the peers reach, and the operator whom the move waits for."""

from typing import Final, NamedTuple

from paxoskv.core.cluster.handover import awaited_replicas
from paxoskv.core.cluster.map import ClusterMap
from paxoskv.core.cluster.quorum import is_majority
from paxoskv.core.cluster.reconfiguration import MoveProgress
from paxoskv.server.context import NodeContext
from paxoskv.server.driver import Driver
from paxoskv.server.monitoring.view import name_nodes
from paxoskv.server.peers.peers import Peers

# A new node needs a moment to start, and a page of a sync can take seconds.
_UNREACHABLE_S: Final = 3.0
_STALLED_S: Final = 15.0
_DISK_FAULTS: Final = {"full": "has a full disk", "hangs": "has a disk that hangs"}


class Wait(NamedTuple):
    """The nodes that hold up a move, and a sentence that says why and what the operator can do."""

    nodes: tuple[int, ...] = ()
    reason: str = ""


class _Report(NamedTuple):
    """What is known of a member. `progress` is None while it is unreachable."""

    progress: MoveProgress | None
    disk: str


class MoveWatch:
    """Call `update` after every change of the map, and regularly during a move."""

    def __init__(self, context: NodeContext, driver: Driver, peers: Peers) -> None:
        self._context = context
        self._driver = driver
        self._peers = peers
        self._epoch = -1
        self._reports: dict[int, tuple[_Report, float]] = {}
        """By member: its last report, and since when that has been the same."""
        self._wait = Wait()

    @property
    def wait(self) -> Wait:
        """What holds up the current move, as far as this node can see."""
        return self._wait if self._epoch == self._context.cluster_map.epoch else Wait()

    def update(self) -> None:
        """Look at the peers' last heartbeats, and log when the move begins or ceases to wait."""
        context, joint = self._context, self._context.cluster_map
        if joint.epoch != self._epoch:
            self._epoch, self._reports, self._wait = joint.epoch, {}, Wait()
            context.vitals.move_waits_for = ()
        if joint.move is None:
            return
        now, handover = context.now(), self._driver.engine.handover
        handover.record_reachable(joint, self._reached_by_anyone(), now)
        for node in joint.ids:
            report = self._report_of(node)
            if node not in self._reports or self._reports[node][0] != report:
                self._reports[node] = (report, now)
        previous, self._wait = self._wait, self._explain(joint, handover.live_nodes(now))
        context.vitals.move_waits_for = self._wait.nodes
        if self._wait.nodes and self._wait != previous:
            context.log.warning("move waits", reason=self._wait.reason)
        elif previous.nodes and not self._wait.nodes:
            context.log.info("move continues")

    def _reached_by_anyone(self) -> set[int]:
        reachable = self._peers.reachable()
        heartbeats = [each for node, each in self._peers.heartbeats.items() if node in reachable]
        return {*reachable, *[node for each in heartbeats for node in each.vitals.reaches or ()]}

    def _report_of(self, node: int) -> _Report:
        if node == self._context.id:
            return _Report(self._driver.engine.move_progress(), self._context.vitals.disk)
        heartbeat = self._peers.heartbeats.get(node)
        if heartbeat is None or node not in self._peers.reachable():
            return _Report(None, "ok")
        return _Report(MoveProgress(*heartbeat.progress), heartbeat.vitals.disk)

    def _fault_of(self, node: int) -> str:
        """Return what keeps a node from becoming ready, or "" if it is ready or on its way."""
        (progress, disk), since = self._reports[node]
        unchanged_s = self._context.now() - since
        if progress is None:
            return f"is unreachable from node {self._context.id}" if unchanged_s >= _UNREACHABLE_S else ""
        if disk in _DISK_FAULTS:
            return _DISK_FAULTS[disk]
        has_nothing_to_copy = progress.synced or self._context.cluster_map.is_staged
        is_synced = has_nothing_to_copy and progress.durable_epoch >= self._epoch
        return "reports no progress" if not is_synced and unchanged_s >= _STALLED_S else ""

    def _explain(self, joint: ClusterMap, live: list[int]) -> Wait:
        assert joint.move is not None
        faults = {node: self._fault_of(node) for node in joint.ids}
        sound = [node for node in joint.ids if not faults[node]]
        awaited: set[int] = set()
        kept: set[int] = set()
        for each in joint.ranges:
            if missing := awaited_replicas(joint, each, sound, live):
                kept.update([node for node in each.old if node not in each.new and node in live])
            awaited.update(missing, [node for node in each.new if node not in each.old and faults[node]])
            if joint.is_staged and not is_majority(each.new, sound):
                awaited.update([node for node in each.new if faults[node]])
        if not awaited:
            return Wait()
        nodes = sorted(awaited)
        reason = "the move waits because " + " and ".join([f"node {node} {faults[node]}" for node in nodes])
        if kept:
            reason += f", and keeps the copies on {name_nodes(sorted(kept))}"
        reason += f"; restore {name_nodes(nodes)}, or cancel the move with `paxoskv member abort`"
        if joint.move.joining == (nodes[0],) == tuple(nodes):
            reason += f", or stop that node and replace it with `paxoskv serve --join ... --replace {nodes[0]}`"
        elif members := [node for node in nodes if node not in joint.move.joining]:
            reason += f" and, if lost, replace or remove {name_nodes(members)} first"
            if lost := [node for node in joint.move.leaving if node not in live]:
                # Removing either node alone can wait for the other.
                ids = " ".join(map(str, sorted([*lost, *members])))
                reason += f", or remove the lost nodes together with `paxoskv member remove {ids}`"
        return Wait(tuple(nodes), reason)
