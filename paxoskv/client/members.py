"""Changes a cluster's members and follows the resulting moves."""

import asyncio
import os
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final

from paxoskv.client.calls import call
from paxoskv.client.client import Client, connect
from paxoskv.client.credentials import CA_VARIABLE, PASSWORD_VARIABLE, USER_VARIABLE
from paxoskv.core.errors import (
    AuthenticationFailed,
    BadRequest,
    OutcomeUnknown,
    PaxosKVError,
    PermissionDenied,
    Unavailable,
)
from paxoskv.wire import members as wire
from paxoskv.wire.net.machine import current_machine

_POLL_S: Final = 0.2
# After a move or a restart, a node answers "busy" until the next heartbeats. A dry run waits that out, but not a move.
_DRY_RUN_WAIT_S: Final = 2.0
# Longer than a node takes to give up on a probe and a proposal.
_CHANGE_TIMEOUT_S: Final = 15.0
_OUTAGE_S_MAX: Final = 60.0


async def list_members(kv: Client) -> wire.MemberList:
    """Return one node's view of the members."""
    return await call(kv, wire.LIST, None, wire.MemberList)


async def request_join(kv: Client, request: wire.JoinRequest) -> wire.JoinReply:
    """Ask once for a waiting node to be admitted."""
    return await call(kv, wire.JOIN, request, wire.JoinReply, timeout=_CHANGE_TIMEOUT_S)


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
    tls, refusal, may_pass_later = os.environ.get(CA_VARIABLE) or ca, "", False
    async with connect(endpoints, tls=tls, user="", discover=False) as anonymous:
        if (reply := await resume_join(anonymous, request.candidate)).admission:
            return reply
        if request.rejoin and ca is not None:
            try:
                return await call(anonymous, wire.REJOIN, request, wire.JoinReply, timeout=_CHANGE_TIMEOUT_S)
            except PermissionDenied as error:
                # The member does not say why. It may only have yet to notice that the old node is gone.
                refusal, may_pass_later = f"{error}; without that, ", True
            except BadRequest as error:
                if "unknown call" not in str(error):
                    raise
                refusal = "the member that answered runs an older release, which cannot admit a node by certificate; "
    try:
        async with connect(endpoints, tls=tls) as kv:
            return await request_join(kv, request)
    except (AuthenticationFailed, PermissionDenied) as error:
        reason = f"{refusal}joining needs an admin's login in {USER_VARIABLE} and {PASSWORD_VARIABLE} ({error})"
        # Repeating a wrong password would lock the user out.
        if may_pass_later and not os.environ.get(USER_VARIABLE):
            return wire.JoinReply(reason=reason)
        raise type(error)(reason) from None


async def begin_change(
    kv: Client, change: wire.Change, dry_run: bool = False, on_busy: Callable[[str], None] = lambda _: None
) -> wire.ChangeReply:
    """Begin a change, after any move in progress. Raises BadRequest or Unavailable if the cluster refuses it."""
    request = wire.ChangeRequest(change, dry_run)
    # Replacing a lost joiner first aborts its move. A repeat would find the joiner gone, and report success.
    repeats_unknown = not isinstance(change, wire.Replace)
    is_in_doubt = False
    now = current_machine().monotonic
    dry_run_deadline = now() + _DRY_RUN_WAIT_S
    while True:
        try:
            reply = await call(
                kv, wire.CHANGE, request, wire.ChangeReply, timeout=_CHANGE_TIMEOUT_S, repeats_unknown=repeats_unknown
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
    kv: Client, epoch: int, on_progress: Callable[[wire.MemberList], None] = lambda _: None
) -> wire.MemberList:
    """Return the members once the move of this map epoch, if it has one, has finished or was aborted."""
    now = current_machine().monotonic
    answered_at = now()
    while True:
        try:
            members = await list_members(kv)
        except PaxosKVError as error:
            if now() - answered_at > _OUTAGE_S_MAX or (error.definite and not error.retryable):
                raise OutcomeUnknown(f"the move has begun, but cannot be followed: {error}") from None
        else:
            answered_at = now()
            if members.epoch > epoch or (members.epoch == epoch and not members.moving):
                return members
            if members.epoch == epoch:
                on_progress(members)
        await asyncio.sleep(_POLL_S)


def is_applied(
    change: wire.Remove | wire.Replace | wire.SetReplicas, plan: wire.ChangeReply, members: wire.MemberList
) -> bool:
    """Whether the members reflect a change whose move has ended."""
    ids = {member.id for member in members.members}
    if isinstance(change, wire.SetReplicas):
        return members.replicas == change.replicas
    if isinstance(change, wire.Remove):
        return ids.isdisjoint(change.nodes)
    # If the replaced node was itself joining, it is gone even after an abort.
    return change.node not in ids and ids.issuperset(
        [each.node for each in plan.transfers if not each.before and each.gains]
    )
