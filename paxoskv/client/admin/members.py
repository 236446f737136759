"""Changes a cluster's members and follows the resulting moves.

A node that a change removes is asked last. It may be cut off from its peers, and so never learn of the move, and the
new nodes of a cluster.toml do not connect to it before they are admitted.
"""

import asyncio
import contextlib
import os
from collections.abc import Awaitable, Callable, Container, Sequence
from functools import partial
from pathlib import Path
from typing import Final

from paxoskv.client.client import Client, connect
from paxoskv.client.nodes.credentials import CA_VARIABLE, PASSWORD_VARIABLE, USER_VARIABLE, Credentials
from paxoskv.client.nodes.dialing import open_connection
from paxoskv.client.requests.rpc import call
from paxoskv.core import features
from paxoskv.core.address import Address
from paxoskv.core.cluster.map import NODE_ID_MAX, ClusterMap
from paxoskv.core.errors import (
    AuthenticationFailed,
    BadRequest,
    NotReached,
    OutcomeUnknown,
    PaxosKVError,
    PermissionDenied,
    Unavailable,
)
from paxoskv.wire import members as wire
from paxoskv.wire.client import NODE_TOO_OLD
from paxoskv.wire.net.machine import current_machine
from paxoskv.wire.peer_refusal import RUNS_OLD_RELEASE

_POLL_S: Final = 0.2
# After a move or a restart, a node answers "busy" until the next heartbeats. A dry run waits that out, but not a move.
_DRY_RUN_WAIT_S: Final = 2.0
# Longer than a node takes to give up on a probe and a proposal.
_CHANGE_TIMEOUT_S: Final = 15.0
_RELEASE_CHECK_S: Final = 3.0
# Each node of a new cluster waits this long at its first start, if the other machines are not up yet.
_HANDSHAKE_S_MAX: Final = 2.0
_OUTAGE_S_MAX: Final = 60.0
# A member reports the end of its sync in a heartbeat, which may arrive after the move has finished.
_REPORT_S_MAX: Final = 5.0


async def list_members(kv: Client, leaving: Container[int] = ()) -> wire.MemberList:
    """Return one node's view of the members."""
    return await call(kv, wire.LIST, None, wire.MemberList, ask_last=leaving)


async def fetch_map(kv: Client, leaving: Container[int] = ()) -> ClusterMap:
    """Return one node's cluster map."""
    return ClusterMap.decode(await call(kv, "map", None, bytes, ask_last=leaving))


def excluded_by(change: wire.Change) -> Container[int]:
    """Return the ids that a change rules out as members."""
    if isinstance(change, wire.ApplyFile):
        return set(range(1, NODE_ID_MAX + 1)) - {node.id for node in change.nodes}
    if isinstance(change, wire.Replace):
        return (change.node,)
    return change.nodes if isinstance(change, wire.Remove) else ()


async def request_join(kv: Client, request: wire.JoinRequest) -> wire.JoinReply:
    """Ask once for a waiting node to be admitted."""
    leaving = (request.replaces,) if request.replaces else ()
    return await call(kv, wire.JOIN, request, wire.JoinReply, ask_last=leaving, timeout=_CHANGE_TIMEOUT_S)


async def resume_join(kv: Client, candidate: wire.Candidate) -> wire.JoinReply:
    """Fetch an admission whose reply was lost. This needs neither a login nor a quorum."""
    return await call(kv, wire.RESUME_JOIN, candidate, wire.JoinReply)


async def ask_to_join(
    endpoints: Sequence[str],
    request: wire.JoinRequest,
    ca: Path | None = None,
    connect: Callable[..., Client] = connect,
) -> wire.JoinReply:
    """Connect and send a join request. `ca` is the CA file of a node that has a certificate.

    A rejoining node relies on that certificate. Otherwise, the login comes from the client's environment variables.
    """
    tls, refusal = os.environ.get(CA_VARIABLE) or ca, ""
    connect_anonymously = partial(connect, tls=tls, user="", discover=False)
    async with contextlib.AsyncExitStack() as stack:
        try:
            anonymous = await stack.enter_async_context(connect_anonymously(endpoints))
        except NotReached as error:
            if NODE_TOO_OLD in str(error):
                raise BadRequest(f"the cluster {RUNS_OLD_RELEASE}") from None
            raise
        # This feature is on only once all members run the current release.
        if not (is_upgraded := anonymous._router.has_feature(features.CHECKED_READS)):
            await _refuse_old_nodes(endpoints, connect_anonymously)
        if (reply := await resume_join(anonymous, request.candidate)).admission:
            return reply
        if request.former_ids and not is_upgraded:
            # A member of release 0.6.0 would check neither the cluster id nor the node's.
            raise BadRequest("until all members are upgraded, a damaged node rejoins only with --rejoin")
        if request.rejoin and ca is not None:
            try:
                return await call(anonymous, wire.REJOIN, request, wire.JoinReply, timeout=_CHANGE_TIMEOUT_S)
            except PermissionDenied as error:
                # The member does not say why. It may only have yet to notice that the old node is gone.
                refusal = f"{error}; without that, "
    try:
        async with connect(endpoints, tls=tls) as kv:
            if not is_upgraded:  # With users, the members and their releases need this login.
                listed = [each.client for each in (await list_members(kv)).members if each.client not in endpoints]
                await _refuse_old_nodes([*endpoints, *listed], partial(connect, tls=tls, discover=False))
            return await request_join(kv, request)
    except (AuthenticationFailed, PermissionDenied) as error:
        reason = f"{refusal}joining needs an admin's login in {USER_VARIABLE} and {PASSWORD_VARIABLE} ({error})"
        # Repeating a wrong password would lock the user out.
        if refusal and not os.environ.get(USER_VARIABLE):
            return wire.JoinReply(reason=reason)
        raise type(error)(reason) from None


async def ask_if_open(endpoints: Sequence[str], cluster: str, ca: Path | None) -> bool:
    """Whether a node of this cluster answers, and is open to the network. A cluster that has not formed is not."""
    credentials = Credentials.resolve(ca or False, user="")

    async def is_open(address: Address) -> bool:
        try:
            connection = await open_connection(*address, _HANDSHAKE_S_MAX, lambda *_: None, credentials=credentials)
        except PaxosKVError:
            return False
        connection.close()
        hello = connection.hello
        return hello is not None and hello.cluster == cluster and bool(hello.cluster_id) and not hello.is_protected

    return any(await asyncio.gather(*[is_open(Address.parse(each)) for each in endpoints]))


async def _refuse_old_nodes(addresses: Sequence[str], connect: Callable[..., Client]) -> None:
    """Raise BadRequest if a node that answers is too old. Its cluster would admit the new node, and lack its vote.

    A node that is down is no obstacle, because the new node may be its replacement.
    """

    async def is_too_old(address: str) -> bool:
        try:
            async with connect([address], timeout=_RELEASE_CHECK_S) as kv:
                # The client's handshake refuses all earlier releases, but cannot tell this one from the next.
                return (await kv.status())[0].get("release") == "0.5.0"
        except PaxosKVError as error:
            return NODE_TOO_OLD in str(error)

    for address, is_old in zip(addresses, await asyncio.gather(*map(is_too_old, addresses)), strict=True):
        if is_old:
            raise BadRequest(f"the node at {address} {RUNS_OLD_RELEASE}")


async def begin_change(
    kv: Client, change: wire.Change, dry_run: bool = False, on_busy: Callable[[str], None] = lambda _: None
) -> wire.ChangeReply:
    """Begin a change, after any move in progress. Raises BadRequest or Unavailable if the cluster refuses it."""
    if isinstance(change, wire.ApplyFile):
        await list_members(kv)  # Waits for a connection.
        if not kv._router.has_feature(features.TAKE_OVER):
            raise Unavailable(wire.APPLY_IS_OFF)
    return await _request_change(kv, change, dry_run, on_busy, excluded_by(change))


async def _request_change(
    kv: Client, change: wire.Change, dry_run: bool, on_busy: Callable[[str], None], leaving: Container[int]
) -> wire.ChangeReply:
    request = wire.ChangeRequest(change, dry_run)
    # Replacing a lost joiner first aborts its move. A repeat would find the joiner gone, and report success.
    repeats_unknown = not isinstance(change, wire.Replace)
    is_in_doubt = False
    now = current_machine().monotonic
    dry_run_deadline = now() + _DRY_RUN_WAIT_S
    while True:
        try:
            reply = await call(
                kv,
                wire.CHANGE,
                request,
                wire.ChangeReply,
                ask_last=leaving,
                timeout=_CHANGE_TIMEOUT_S,
                repeats_unknown=repeats_unknown,
            )
        except PaxosKVError as error:
            if dry_run or not (error.retryable or is_in_doubt):
                raise
            raise OutcomeUnknown(f"{error}; the change may still take effect, so repeat the command") from None
        if reply.outcome == "accepted":
            return reply
        if reply.outcome == "refused" and is_in_doubt:
            raise OutcomeUnknown(f"{reply.reason}; an earlier attempt may still take effect")
        if reply.outcome == "refused" or (dry_run and now() > dry_run_deadline):
            raise Unavailable(reply.reason)
        is_in_doubt |= reply.outcome == "undecided"
        on_busy(reply.reason)
        await asyncio.sleep(_POLL_S)


async def wait_for_move(
    kv: Client,
    epoch: int,
    on_progress: Callable[[wire.MemberList], None] = lambda _: None,
    leaving: Container[int] = (),
) -> wire.MemberList:
    """Return the members once the move of this map epoch, if it has one, has finished or was aborted."""

    def has_ended(members: wire.MemberList) -> bool:
        if members.epoch in (epoch - 1, epoch) and members.moving:  # A move is staged in the epoch before its own.
            on_progress(members)
        return members.epoch > epoch or (members.epoch == epoch and not members.moving)

    return await _poll(lambda: list_members(kv, leaving), has_ended)


async def _poll[T](fetch: Callable[[], Awaitable[T]], is_done: Callable[[T], bool]) -> T:
    """Fetch the cluster's state until it is the awaited one. Raises OutcomeUnknown after a long outage."""
    now = current_machine().monotonic
    answered_at = now()
    while True:
        try:
            found = await fetch()
        except PaxosKVError as error:
            if now() - answered_at > _OUTAGE_S_MAX or (error.definite and not error.retryable):
                raise OutcomeUnknown(f"the move has begun, but cannot be followed: {error}") from None
        else:
            answered_at = now()
            if is_done(found):
                return found
        await asyncio.sleep(_POLL_S)


async def finish_change(
    kv: Client,
    change: wire.MapChange,
    plan: wire.ChangeReply,
    on_progress: Callable[[wire.MemberList], None] = lambda _: None,
) -> wire.MemberList:
    """Return the members once they reflect a change that has begun, and its new replicas have their keys.

    Raises Unavailable if the change was aborted or undone, and OutcomeUnknown if its move has left a replica behind.
    """
    leaving = excluded_by(change)
    members = await wait_for_move(kv, plan.epoch, on_progress, leaving)
    if not is_applied(change, plan, members):
        raise Unavailable("the move was aborted, or another change took its place; see `paxoskv member list`")
    if isinstance(change, wire.SetRouting):
        return members
    now, epoch = current_machine().monotonic, members.epoch
    deadline = now() + _REPORT_S_MAX

    def is_settled(found: wire.MemberList) -> bool:
        nonlocal deadline
        behind = _left_behind(plan, found)
        # During the next move, "syncing" may refer to that one.
        if found.moving and all([member.up for member in behind]):
            deadline = now() + _REPORT_S_MAX
            on_progress(found)
        return found.epoch >= epoch and (not behind or now() > deadline)

    if _left_behind(plan, members):
        members = await _poll(lambda: list_members(kv, leaving), is_settled)
    if behind := _left_behind(plan, members):
        nodes = [f"node {member.id} {'is still syncing' if member.up else 'is unreachable'}" for member in behind]
        raise OutcomeUnknown(
            f"the move has finished, but some keys may lack a copy: {', '.join(nodes)}; a node that runs catches up by "
            "itself, so wait until `paxoskv member list` shows it as active, or replace it"
        )
    return members


def _left_behind(plan: wire.ChangeReply, members: wire.MemberList) -> list[wire.MemberInfo]:
    """Return the members that are not known to have the slots that a finished move gave them."""
    if not any([each.gains or each.loses for each in plan.transfers]):
        # A repeated command no longer learns who gained slots.
        return [member for member in members.members if member.state == "syncing"]
    gaining = [each.node for each in plan.transfers if each.gains]
    return [
        member for member in members.members if member.id in gaining and (member.state == "syncing" or not member.up)
    ]


async def abort_move(
    kv: Client, dry_run: bool = False, on_busy: Callable[[str], None] = lambda _: None
) -> tuple[bool, wire.MemberList]:
    """Abort the move in progress. Return whether there was one, and the members.

    Raises Unavailable if the move finishes first, or if no quorum confirms that there is none.
    """
    joint = await fetch_map(kv)
    if joint.move is None and not dry_run:
        joint = await _map_since(kv, (await begin_change(kv, wire.Abort(joint.epoch), on_busy=on_busy)).epoch)
    epoch, leaving = joint.epoch, joint.move.joining if joint.move else ()
    if joint.move is not None:
        reply = await _request_change(kv, wire.Abort(joint.epoch), dry_run, on_busy, leaving)
        if not dry_run:
            after = await _map_since(kv, max(reply.epoch, joint.epoch + 1), leaving)
            if _old_replicas(after) != _old_replicas(joint):
                raise Unavailable("the move finished before it could be aborted")
            epoch = after.epoch
    return joint.move is not None, await _poll(lambda: list_members(kv, leaving), lambda found: found.epoch >= epoch)


async def _map_since(kv: Client, epoch: int, leaving: Container[int] = ()) -> ClusterMap:
    return await _poll(lambda: fetch_map(kv, leaving), lambda found: found.epoch >= epoch)


def _old_replicas(cluster_map: ClusterMap) -> list[tuple[int, ...]]:
    """Return each slot's replicas, from before any move in progress."""
    return [each.old for each, end in cluster_map.spans() for _ in range(each.start, end)]


def is_applied(change: wire.MapChange, plan: wire.ChangeReply, members: wire.MemberList) -> bool:
    """Whether the members reflect a change whose move has ended. `finish_change` also checks their data."""
    ids = {member.id for member in members.members}
    if isinstance(change, wire.SetReplicas):
        return members.replicas == change.replicas
    if isinstance(change, wire.SetRouting):
        return members.routing == change.routing
    if isinstance(change, wire.ApplyFile):
        zones = {member.id: member.zone for member in members.members}
        wanted = {node.id: node.zone or zones.get(node.id) for node in change.nodes}
        return zones == wanted and change.replicas in (0, members.replicas)
    if isinstance(change, wire.Remove):
        return ids.isdisjoint(change.nodes)
    # If the replaced node was itself joining, it is gone even after an abort.
    return change.node not in ids and ids.issuperset(
        [each.node for each in plan.transfers if not each.before and each.gains]
    )
