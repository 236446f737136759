"""Reports on the members and begins moves. The engines copy the data and finish each move by themselves.

Any member can begin a move, and keeps no state for it: a change is planned again from the newest map until that map
contains it.
"""

import asyncio
from collections.abc import Awaitable, Callable, Collection
from typing import Final

from msgspec.structs import replace

from paxoskv.core import features, operations
from paxoskv.core.cluster.map import ClusterMap, Member
from paxoskv.core.cluster.quorum import majority
from paxoskv.core.cluster.reconfiguration import MoveProgress
from paxoskv.core.errors import BadRequest, OutcomeUnknown, PaxosKVError, Unavailable
from paxoskv.core.operations import Operation
from paxoskv.core.results import Result
from paxoskv.core.slots import SLOTS
from paxoskv.core.system_keys import MAP_KEY
from paxoskv.server.context import NodeContext
from paxoskv.server.driver import Driver
from paxoskv.server.membership import move_plan, standby
from paxoskv.server.membership.cluster_state import ClusterState
from paxoskv.server.membership.move_plan import Busy, Target
from paxoskv.server.membership.move_watch import MoveWatch
from paxoskv.server.monitoring.health import judge
from paxoskv.server.monitoring.own_view import own_view
from paxoskv.server.peers.peers import Peers
from paxoskv.storage.contract import Storage
from paxoskv.wire.members import ApplyFile, MemberInfo, MemberList, MemberState

_POLL_S: Final = 0.01
_REPEAT_S: Final = 0.1
_PROPOSAL_S_MAX: Final = 5.0
# A restarted node serves clients before its peers have reconnected. A refusal because of a dead node takes this long.
_RECONNECT_S_MAX: Final = 2.0
_NO_PROGRESS: Final = MoveProgress(-1, False, 0, 0.0, False)
# The findings that lower the tolerated failures, although the list shows every member as up and active.
_UNLISTED_FAULTS: Final = (
    "replica-differs",
    "keys-blank",
    "disk-full",
    "disk-hangs",
    "certificate-expired",
    "node-syncing",
    "node-lagging",
    "link-broken",
    "mtu-black-hole",
)

Planner = Callable[[ClusterMap], Target | None]
Execute = Callable[[Operation], Awaitable[Result]]
"""`Dispatcher.execute`."""


class Members:
    """One node's view of the members, and the operations that change them."""

    def __init__(
        self, context: NodeContext, storage: Storage, driver: Driver, peers: Peers, cluster: ClusterState
    ) -> None:
        self.move_watch = MoveWatch(context, driver, peers)
        self._context = context
        self._storage = storage
        self._driver = driver
        self._peers = peers
        self._cluster = cluster
        self._proposing = asyncio.Lock()

    # Reporting.

    def progress_of(self, node: int) -> MoveProgress:
        """Return a node's last reported progress."""
        if node == self._context.id:
            return self._driver.engine.move_progress()
        heartbeat = self._peers.heartbeats.get(node)
        return _NO_PROGRESS if heartbeat is None else MoveProgress(*heartbeat.progress)

    def describe(self) -> MemberList:
        """Return every member's state."""
        current = self._context.client_addresses.apply(self._context.cluster_map)
        health = judge(own_view(self._context, self._peers, self._driver))
        return MemberList(
            current.epoch,
            current.replicas,
            current.move is not None,
            health.tolerated_failures,
            current.shared_zones(),
            [self._describe_member(member) for member in current.members],
            current.routing,
            self.move_watch.wait.nodes,
            self.move_watch.wait.reason,
            next((each.message for each in health.findings if each.kind in _UNLISTED_FAULTS), ""),
        )

    def _describe_member(self, member: Member) -> MemberInfo:
        current, progress = self._context.cluster_map, self.progress_of(member.id)
        move, is_up = current.move, member.id in self._peers.reachable()
        if progress.durable_epoch < current.epoch:
            progress = _NO_PROGRESS
        state: MemberState
        if move and member.id in move.leaving:
            state = "leaving"
        elif (move and member.id in move.joining) or (is_up and member.id not in self._peers.reachable_voters()):
            state = "joining"
        elif (current.is_joint and not progress.synced) or self._lacks_keys(member.id):
            state = "syncing"
        else:
            state = "purging" if progress.purging else "active"
        share = current.share(member.id) / SLOTS
        fraction, copied = (progress.fraction, progress.copied_keys) if move or state == "syncing" else (1.0, 0)
        return MemberInfo(member.id, member.client, member.peer, member.zone, share, is_up, state, fraction, copied)

    def _lacks_keys(self, node: int) -> bool:
        """Whether, by its last report, a node has not copied the slots that a finished move gave it."""
        current, progress = self._context.cluster_map, self.progress_of(node)
        gained_at = current.last_gain(node)
        if not gained_at or progress is _NO_PROGRESS:
            return False
        if progress.durable_epoch < gained_at:
            return True
        # A report from the epochs in between may be about another move, in which the node gained nothing.
        return not progress.synced and not gained_at + 1 < progress.durable_epoch < current.epoch

    async def confirm_map(self, execute: Execute) -> None:
        """Learn of any map that has been chosen. A node that is cut off may not know of it. Raises Unavailable."""
        context = self._context
        try:
            result = await execute(Operation(operations.GET, MAP_KEY, deadline=context.now() + _PROPOSAL_S_MAX))
        except PaxosKVError as error:
            raise Unavailable(
                f"node {context.id} sees nothing to change, but cannot confirm with a quorum that its cluster map is "
                f"current ({error})"
            ) from None
        # In Raft mode the map is in the log, which a read waits for.
        if context.config.mode == "paxos" and isinstance(result.value, bytes):
            self._driver.engine.offer_map(ClusterMap.decode(result.value), context.now())
            self._driver.wake()
        self._peers.follow_map()

    async def wait_for_member(self, nodes: Collection[int]) -> bool:
        """Give these members a moment to reconnect, and return whether any is reachable."""
        await self._wait_for_links(lambda: not set(nodes).isdisjoint(self._peers.reachable()))
        return not set(nodes).isdisjoint(self._peers.reachable())

    # Changing.

    def preview(self, planner: Planner) -> ClusterMap | None:
        """Return the first map of a change, or None if none is needed. Raises BadRequest, Busy and NoQuorum."""
        current = self._context.cluster_map
        if (target := planner(current)) is None:
            return None
        self._check_idle([member.id for member in target.members])
        # With the disks in the map, members that join later also refuse a node that has lost its own.
        disks = {**self._storage.peers, self._context.id: self._storage.uuid}
        members = [replace(member, disk=disks.get(member.id, member.disk)) for member in target.members]
        try:
            joint = current.begin_move(members, target.replicas)
        except ValueError as error:
            raise BadRequest(str(error)) from None
        assert joint.move is not None
        move_plan.check_quorums(joint, [*self._peers.reachable_voters(), *joint.move.joining])
        # A change of placement supersedes every cluster.toml in use, which would otherwise undo it.
        config_epoch = self._peers.newest_file_epoch if placement(joint) != placement(current) else 0
        # Raft mode has learners instead. An earlier release would take a staged map for a joint one, and finish it.
        if (
            joint.move.joining
            and self._context.config.mode == "paxos"
            and features.STAGED_MOVES in self._cluster.features
        ):
            joint = joint.stage_move()
        return replace(
            joint,
            version_floor=max(current.version_floor, target.version_floor),
            config_epoch=max(current.config_epoch, config_epoch, target.config_epoch),
            routing=target.routing or current.routing,
        )

    def _check_idle(self, staying: Collection[int]) -> None:
        current = self._context.cluster_map
        if current.move is not None:
            remedy = self.move_watch.wait.reason or "`paxoskv member list` shows its progress"
            raise Busy(f"another move is in progress; {remedy}")
        if self._storage.membership.joining or not self._cluster.has_stored_id or self._driver.draining:
            raise Busy(f"node {self._context.id} is starting or stopping")
        # A node with a stored `joining` state becomes a voter only at map epoch 0 (N3, N8).
        unproven = set(current.ids).intersection(staying) - self._peers.registry.voters - {self._context.id}
        if unproven and not current.epoch:
            raise Busy(
                f"node {min(unproven)} has not joined yet; start it or, if it already runs, first replace or remove it"
            )
        for node in sorted(set(self._peers.reachable()).intersection(staying)):
            progress = self.progress_of(node)
            if node not in self._peers.reachable_voters():
                raise Busy(f"node {node} is still joining")
            if progress.durable_epoch < current.epoch:
                raise Busy(f"node {node} has not stored the current cluster map")
            if progress.purging:
                raise Busy(f"node {node} is still deleting the keys that it gave away")

    async def plan_file(self, file: ApplyFile, listed: Collection[int], must_match: bool) -> Planner:
        """Return the planner for an edited cluster.toml, after probing the new nodes that have connected.

        With `must_match`, a new node counts only if it advertises the file's peer address.
        Raises Unavailable if one cannot be reached at its address, and BadRequest if its certificate is wrong.
        """
        disks = self._peers.maps.applicants(file, must_match)
        epochs = self._peers.maps.applicant_epochs()
        for node in file.nodes:
            if node.id in disks and node.id not in self._context.cluster_map.ids:
                await standby.probe(self._context, standby.parse_address(node.peer), node.id)

        def plan(current: ClusterMap) -> Target | None:
            try:
                return move_plan.from_file(current, file, disks, listed, epochs)
            except Busy:
                if self._context.id in [node.id for node in file.nodes]:
                    raise
                raise Busy(
                    f"the file omits node {self._context.id}, which therefore does not hear from the new nodes; at "
                    "least one member must stay, and be reachable through --endpoints"
                ) from None

        return plan

    def lacks_quorum(self, planner: Planner) -> bool:
        """Whether a change needs a member that is unreachable. Raises BadRequest and Busy."""
        try:
            self.preview(planner)
        except move_plan.NoQuorum:
            return True
        return False

    async def wait_for_quorums(self, planner: Planner) -> None:
        """Give the members that a change needs a moment to reconnect. Raises BadRequest and Busy."""
        await self._wait_for_links(lambda: not self.lacks_quorum(planner))

    async def _wait_for_links(self, are_enough: Callable[[], bool]) -> None:
        for link in self._peers.member_links().values():
            if not link.up:
                link.wake()
        deadline = self._context.now() + _RECONNECT_S_MAX
        while not are_enough() and self._context.now() < deadline:  # noqa: ASYNC110
            await asyncio.sleep(_POLL_S)

    async def begin(self, planner: Planner) -> ClusterMap:
        """Begin a move unless the map has the change. Return a map that has it. Raises as `preview` does.

        Raises OutcomeUnknown if the proposal is undecided after some seconds.
        """
        async with self._proposing:
            begun = self._context.cluster_map
            while (joint := self.preview(planner)) is not None:
                await self._propose(joint)
                begun = joint
            return begun

    async def abort(self, epoch: int, dry_run: bool) -> None:
        """End the move of this epoch, which may still finish first. Raises BadRequest, Busy and OutcomeUnknown."""
        current = self._context.cluster_map
        if current.joint_epoch < epoch:
            raise Busy(f"node {self._context.id} has not learned of the move")
        if not current.has_move_of(epoch):
            return
        if not current.is_staged and all(each.old == each.new for each in current.ranges):
            # `raise_version_floor` relies on this: an aborted move leaves the version floor in the map, unenforced.
            raise BadRequest("this move transfers no slots and cannot be aborted; it finishes by itself")
        # The abort of a staged move can lose its epoch to the joint map, and is then needed once more.
        while not dry_run and self._context.cluster_map.has_move_of(epoch):
            await self._propose(self._context.cluster_map.abort_move())

    async def raise_version_floor(self, version_floor: int) -> None:
        """Return once all later writes get versions above `version_floor`. Raises Unavailable without a quorum."""
        context = self._context
        while context.cluster_map.version_floor < version_floor or context.cluster_map.move is not None:
            try:
                await self.begin(lambda current: move_plan.with_version_floor(current, version_floor))
            except (Busy, OutcomeUnknown) as error:
                if not self._peers.has_quorum():
                    raise Unavailable(str(error)) from None
            await asyncio.sleep(_REPEAT_S)

    async def _propose(self, successor: ClusterMap) -> None:
        """Propose a map until some map is chosen for its epoch."""
        context = self._context
        deadline, repeat_at = context.now() + _PROPOSAL_S_MAX, 0.0
        self._peers.maps.pin()
        while context.cluster_map.epoch < successor.epoch:
            now = context.now()
            if now > deadline:
                raise OutcomeUnknown("the cluster has not decided on the change yet; check `paxoskv member list`")
            if now >= repeat_at and self._has_pinned_majority():
                repeat_at = now + _REPEAT_S
                self._driver.engine.propose_map(successor, now)
                self._driver.wake()
            await asyncio.sleep(_POLL_S)

    def _has_pinned_majority(self) -> bool:
        """Whether no other node list can get a quorum any more (N2)."""
        current = self._context.cluster_map
        pinned = 1 + sum([heartbeat.pinned for heartbeat in self._peers.heartbeats.values()])
        return current.epoch > 0 or (self._storage.membership.pinned and pinned >= majority(current.members))


def placement(cluster_map: ClusterMap) -> tuple[int, dict[int, str]]:
    """Return the replication factor and the members' zones, after the current move."""
    leaving = cluster_map.move.leaving if cluster_map.move else ()
    zones = {member.id: member.zone for member in cluster_map.members if member.id not in leaving}
    return (cluster_map.move or cluster_map).replicas, zones
