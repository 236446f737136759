"""Serves the calls behind `paxoskv member` and `paxoskv serve --join`."""

import asyncio
import contextlib
from collections.abc import Callable, Iterator
from functools import partial
from typing import Final

from msgspec.structs import asdict

from paxoskv.core import features
from paxoskv.core.cluster.map import NODE_ID_MAX, ClusterMap
from paxoskv.core.errors import BadRequest, OutcomeUnknown, Unavailable
from paxoskv.frontends.access import Session
from paxoskv.server.clients.calls import Access, CallTable
from paxoskv.server.config import RAFT_IS_NOT_SHARDED
from paxoskv.server.context import NodeContext
from paxoskv.server.membership import move_plan, standby
from paxoskv.server.membership.cluster_state import ClusterState
from paxoskv.server.membership.members import Execute, Members, Planner
from paxoskv.server.membership.rejoin import CertificateCheck, former_self, predecessor, require_predecessor
from paxoskv.server.peers.registry import format_nodes
from paxoskv.storage.contract import Storage
from paxoskv.wire import framing
from paxoskv.wire import members as wire
from paxoskv.wire.security.protection import REQUIRED

_POLL_S: Final = 0.05
_SETTLE_S_MAX: Final = 4.0


class _Stuck(OutcomeUnknown):
    """An undecided change that the client must not repeat by itself, because the operator has to act."""


class MemberCalls:
    """The handlers of the membership calls."""

    def __init__(
        self, context: NodeContext, storage: Storage, cluster: ClusterState, members: Members, execute: Execute
    ) -> None:
        self._context = context
        self._storage = storage
        self._cluster = cluster
        self._members = members
        self._execute = execute
        self._certificates = CertificateCheck(context)

    def register(self, calls: CallTable) -> None:
        """Add the handlers to a node's calls."""
        calls.register(wire.LIST, type(None), self._list, Access.STATUS)
        calls.register(wire.CHANGE, wire.ChangeRequest, self._change, Access.ADMIN, _is_abort)
        calls.register(wire.JOIN, wire.JoinRequest, self._join, Access.ADMIN)
        calls.register(wire.RESUME_JOIN, wire.Candidate, self._resume_join, Access.ANYONE)
        calls.register(wire.REJOIN, wire.JoinRequest, self._rejoin, Access.ANYONE)

    def _check_informed(self) -> None:
        if self._storage.membership.joining and not self._cluster.id:
            raise Unavailable(f"node {self._context.id} has not joined its cluster")

    async def _list(self, caller: Session, request: None) -> wire.MemberList:
        self._check_informed()
        return self._members.describe()

    async def _change(self, caller: Session, request: wire.ChangeRequest) -> wire.ChangeReply:
        self._check_informed()
        try:
            logged = self._log_change(caller.user, _describe(request.change))
            with contextlib.nullcontext() if request.dry_run else logged:
                if isinstance(request.change, wire.Abort):
                    current = self._context.cluster_map
                    if current.epoch == request.change.epoch and current.move is None:
                        await self._members.confirm_map(self._execute)
                    await self._abort(request.change.epoch, request.dry_run)
                    return wire.ChangeReply("accepted", epoch=self._context.cluster_map.epoch)
                joint = await self._begin(request.change, request.dry_run)
        except _Stuck:
            raise
        except OutcomeUnknown as error:
            return wire.ChangeReply("undecided", str(error))
        except Unavailable as error:
            return wire.ChangeReply("busy" if isinstance(error, move_plan.Busy) else "refused", str(error))
        # Clients of all releases take any later epoch for the end of the move.
        return wire.ChangeReply(
            "accepted", "", joint.joint_epoch, move_plan.transfers(joint), move_plan.warnings(joint)
        )

    @contextlib.contextmanager
    def _log_change(self, author: str, fields: dict[str, object]) -> Iterator[None]:
        """Log who asked for a change, unless it is refused without any effect."""
        log = partial(self._context.log.info, "member change", by=author or "anonymous", **fields)
        epoch = self._context.cluster_map.epoch
        try:
            yield
        except OutcomeUnknown, asyncio.CancelledError:
            log(outcome="unknown")  # A proposal may be chosen after its caller has gone.
            raise
        except BadRequest, Unavailable:
            if self._context.cluster_map.epoch != epoch:  # It may have aborted a move before it was refused.
                log(outcome="refused")
            raise
        log(outcome="accepted")

    async def _abort(self, epoch: int, dry_run: bool = False) -> None:
        """End the move of this epoch, or raise an error that names the nodes for which the abort waits."""
        try:
            await self._members.abort(epoch, dry_run)
        except move_plan.Busy, OutcomeUnknown:
            current, up = self._context.cluster_map, self._reachable()
            if not current.has_move_of(epoch):
                raise
            move_plan.check_abort_quorum(current, up)
            if reason := move_plan.explain_late_abort(current, up):
                raise _Stuck(reason) from None
            raise

    def _reachable(self) -> list[int]:
        return [member.id for member in self._members.describe().members if member.up]

    def _lost_joiners(self) -> list[int]:
        move, up = self._context.cluster_map.move, self._reachable()
        return [node for node in (move.joining if move else ()) if node not in up]

    def _must_abort(self, leaving: tuple[int, ...], dry_run: bool) -> bool:
        """Whether one of these nodes is a lost joiner.

        A dry run cannot plan beyond the abort. It gets Busy, because the joiner may only be reconnecting.
        """
        lost = [node for node in self._lost_joiners() if node in leaving]
        if lost and dry_run:
            raise move_plan.Busy(
                f"node {lost[0]} was lost during its join; without --dry-run, this command first aborts that move"
            )
        return bool(lost)

    async def _begin(self, change: wire.MapChange, dry_run: bool) -> ClusterMap:
        """Begin a change. One that removes a lost joiner first aborts the move, which may be waiting for that node."""
        planner: Planner
        candidate: wire.Candidate | None = None
        if isinstance(change, wire.Remove):
            planner = partial(move_plan.without_nodes, nodes=change.nodes)
            if self._must_abort(change.nodes, dry_run):
                planner(self._context.cluster_map)  # Refuse an unknown id before anything changes.
                await self._abort(self._context.cluster_map.epoch)
        elif isinstance(change, wire.SetReplicas):
            if self._context.config.mode == "raft" and change.replicas:
                raise BadRequest(RAFT_IS_NOT_SHARDED)
            planner = partial(move_plan.with_replicas, replicas=change.replicas)
            if self._context.config.mode == "paxos" and self._context.cluster_map.move is None:
                await self._confirm_if_unchanged(planner)
        elif isinstance(change, wire.SetRouting):
            if features.TAKE_OVER not in self._cluster.features:
                raise (move_plan.Busy if self._cluster.awaits(features.TAKE_OVER) else Unavailable)(wire.ROUTING_IS_OFF)
            planner = partial(move_plan.with_routing, routing=change.routing)
            await self._confirm_if_unchanged(planner)
        elif isinstance(change, wire.ApplyFile):
            planner = await self._plan_file(change)
        elif (replaced := move_plan.find_staying(self._context.cluster_map, change.node)) is None:
            await self._check_replaced(change)
            return self._context.cluster_map
        else:
            candidate = await standby.find(self._context, change.standby or replaced.peer)
            self._cluster.check_candidate(candidate)
            if self._must_abort((change.node,), dry_run):
                return await self._replace_joiner(change.node, candidate)
            planner = partial(move_plan.with_candidate, candidate=candidate, replaces=change.node)
        if self._members.lacks_quorum(planner):
            await self._members.wait_for_quorums(planner)
            if candidate is not None:
                await standby.check_reachable(self._context, candidate)  # The standby may have stopped meanwhile.
        if dry_run:
            return self._members.preview(planner) or self._context.cluster_map
        return await self._members.begin(planner)

    async def _plan_file(self, file: wire.ApplyFile) -> Planner:
        """An admin who applies a file may replace any member, unlike a node that happens to start with it."""
        config = self._context.config
        if file.cluster != config.cluster:
            raise BadRequest(
                f"the file is for cluster {framing.shown(file.cluster)}, but node {self._context.id} belongs to "
                f"{config.cluster!r}; check --config and --endpoints"
            )
        if config.mode == "raft" and file.replicas:
            raise BadRequest(RAFT_IS_NOT_SHARDED)
        for node in file.nodes:
            standby.parse_address(node.client)
            if not wire.is_zone(node.zone):
                raise BadRequest(f"the zone of node {node.id} is invalid")
        try:
            plan = await self._members.plan_file(file, range(NODE_ID_MAX + 1), must_match=True)
        except Unavailable as error:
            raise move_plan.Busy(str(error)) from None  # The node may be restarting.

        def planner(current: ClusterMap) -> move_plan.Target | None:
            move_plan.check_not_outdated(current, file)
            return plan(current)

        if self._context.cluster_map.move is None:
            await self._confirm_if_unchanged(planner)
        return planner

    async def _confirm_if_unchanged(self, planner: Planner) -> None:
        """Unlike a removal, a setting may have been changed again since this node's map. Raises Unavailable."""
        if planner(self._context.cluster_map) is None:
            await self._members.confirm_map(self._execute)

    async def _check_replaced(self, change: wire.Replace) -> None:
        """Replacing a node that has left is a harmless repeat if a successor runs and no standby is left out.

        Raises BadRequest and Unavailable.
        """
        context, node = self._context, change.node
        known = {each.id: str(each.peer) for each in context.config.nodes.values()}
        known |= {member.id: member.peer for member in context.cluster_map.members}
        address, waiting = change.standby or known.get(node), None
        must_match = bool(change.standby)
        if address:
            with contextlib.suppress(Unavailable):
                waiting = await standby.probe(context, standby.parse_address(address))
                must_match = False  # What answers may be a member that advertises another name.
        current = context.cluster_map
        successors = move_plan.find_successors(
            current, node, self._storage.membership.nodes, address or "", waiting, must_match
        )
        ids = [member.id for member in successors]
        is_joining = current.move is not None and not set(ids).isdisjoint(current.move.joining)
        if not is_joining and not await self._members.wait_for_member(ids):
            raise Unavailable(
                f"node {node} has already left, and node {ids[-1]} at {successors[-1].peer} is unreachable; restart it "
                f"or, if its data is lost, run `paxoskv member replace {ids[-1]}`"
            )

    async def _replace_joiner(self, joiner: int, candidate: wire.Candidate) -> ClusterMap:
        """Abort the move that adds `joiner`, and add the candidate in its place."""
        context = self._context
        aborted = context.cluster_map
        move_plan.check_abort_quorum(aborted, self._reachable())
        try:
            await self._abort(aborted.epoch)
        except _Stuck:
            raise
        except (move_plan.Busy, OutcomeUnknown) as error:
            # A repeat that found the joiner gone would report success.
            raise _Stuck(
                f"the join of node {joiner} may have been aborted, and no replacement was admitted: {error}; if "
                f"node {joiner} is still a member, try again, and otherwise start the new node with "
                "`paxoskv serve --join`"
            ) from None
        # Only this call knows whom the joiner was replacing, so it waits for the members itself.
        deadline = context.now() + _SETTLE_S_MAX
        while True:
            try:
                return await self._members.begin(
                    lambda current: move_plan.in_place_of_joiner(current, candidate, joiner, aborted)
                )
            except (Unavailable, OutcomeUnknown) as error:
                if not isinstance(error, move_plan.Busy | move_plan.NoQuorum) or context.now() > deadline:
                    raise _Stuck(
                        f"the join of node {joiner} has ended, but its replacement may not have been admitted: "
                        f"{error}; check `paxoskv member list`, and start the new node with `paxoskv serve --join`"
                    ) from None
            await asyncio.sleep(_POLL_S)

    async def _join(self, caller: Session, request: wire.JoinRequest) -> wire.JoinReply:
        self._check_cluster(request)
        candidate = request.candidate
        if (admission := self._admission(candidate)) is not None:
            return wire.JoinReply(admission)
        self._cluster.check_candidate(candidate)
        try:
            await standby.check_reachable(self._context, candidate)
            if request.standby:
                return wire.JoinReply(reason=f"run `paxoskv member replace ID --with {candidate.peer}`")
            return await self._admit(
                caller.user,
                candidate,
                lambda current: (
                    ((former_self(current, request) or predecessor(current, candidate)) if request.rejoin else 0)
                    or request.replaces
                ),
            )
        except Unavailable as error:
            return wire.JoinReply(reason=str(error))

    async def _rejoin(self, caller: Session, request: wire.JoinRequest) -> wire.JoinReply:
        """Replace the member at the candidate's peer address, on the strength of the candidate's certificate."""
        candidate = request.candidate
        try:
            await self._certificates.verify(candidate, self._reachable())
            self._check_cluster(request)
            self._cluster.check_candidate(candidate)
            return await self._admit(
                "its certificate",
                candidate,
                lambda current: former_self(current, request) or require_predecessor(current, candidate),
            )
        except Unavailable as error:
            return wire.JoinReply(reason=str(error))

    def _check_cluster(self, request: wire.JoinRequest) -> None:
        self._check_informed()
        if request.cluster not in ("", own := self._context.config.cluster):
            raise BadRequest(
                f"the new node's cluster.toml is for cluster {framing.shown(request.cluster)}, but node "
                f"{self._context.id} belongs to {own!r}; check --join and --config"
            )
        if request.cluster_id not in ("", self._cluster.id):
            raise BadRequest(
                f"the directory belongs to another cluster with the same name: its cluster id is "
                f"{framing.shown(request.cluster_id)}, and node {self._context.id} has {self._cluster.id!r}"
            )
        if request.is_exposed and self._context.options.protection == REQUIRED:
            raise BadRequest(
                "the new node would listen beyond loopback without TLS, and so open this cluster to the network; give "
                "it only loopback addresses, or --insecure (docs/guides/secure.md in the paxoskv source)"
            )

    async def _admit(
        self, author: str, candidate: wire.Candidate, replaced: Callable[[ClusterMap], int]
    ) -> wire.JoinReply:
        """Add a reachable candidate, in place of the member that `replaced` selects from the newest map, if any."""
        if self._admission(candidate) is None:
            current = self._context.cluster_map
            fields: dict[str, object] = {
                "change": "join",
                "peer": candidate.peer,
                "replaces": replaced(current) or "none",
            }
            with self._log_change(author, fields):
                if current.move and replaced(current) in current.move.joining:
                    await self._replace_joiner(replaced(current), candidate)
                await self._members.begin(lambda newest: move_plan.with_candidate(newest, candidate, replaced(newest)))
        return wire.JoinReply(self._admission(candidate))

    async def _resume_join(self, caller: Session, candidate: wire.Candidate) -> wire.JoinReply:
        """Repeat the admission of the node that the current move adds. Its random disk name is the credential.

        Checking a login needs a quorum, and a single node that is growing may have none until the new node runs.
        """
        admission, move = self._admission(candidate), self._context.cluster_map.move
        return wire.JoinReply(admission if admission and move and admission.node in move.joining else None)

    def _admission(self, candidate: wire.Candidate) -> wire.Admission | None:
        current, config = self._context.cluster_map, self._context.config
        for member in current.members:
            if member.disk == candidate.disk:
                if member.id in self._storage.peers or member.id == self._context.id:
                    raise BadRequest(
                        f"this data directory is an old copy of node {member.id}, and lacks its votes; empty it, "
                        f"and join with --replace {member.id}"
                    )
                return wire.Admission(
                    member.id,
                    config.cluster,
                    self._cluster.id,
                    config.mode,
                    config.limits.key_bytes_max,
                    config.limits.value_bytes_max,
                    self._cluster.features,
                    self._storage.membership.nodes,
                    current.encode(),
                    self._context.options.protection == REQUIRED,
                )
        return None


def _describe(change: wire.Change) -> dict[str, object]:
    """Return the log fields of a change. The field `node` is taken: it names the node that logs."""
    fields: dict[str, object]
    if isinstance(change, wire.Remove):
        fields = {"nodes": format_nodes(change.nodes)}
    elif isinstance(change, wire.Replace):
        fields = {"replaces": change.node}
    elif isinstance(change, wire.ApplyFile):
        fields = {"file_epoch": change.epoch, "nodes": format_nodes([node.id for node in change.nodes])}
    else:
        fields = asdict(change)
    return {"change": change.__struct_config__.tag, **fields}


def _is_abort(request: wire.ChangeRequest) -> bool:
    """Confirming the users needs the joint quorum, which an abort must be able to do without."""
    return isinstance(request.change, wire.Abort)
