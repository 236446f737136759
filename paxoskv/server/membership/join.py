"""`serve --join`: gets an empty data directory admitted to a running cluster.

1. Store a ticket with a random name for the directory.
2. Ask until a chosen map lists that name. Asking again after a crash yields the same member.
3. Create the database with that map, and save the node's settings.
4. Delete the ticket. Only then may the node connect to its peers, who from then on know it by its storage UUID
   and refuse a restored copy of the ticket.

A node whose directory is marked as damaged takes the same steps, in place of its own earlier id (V6). It keeps its
addresses and settings, and sets its files aside between steps 2 and 3.
"""

import asyncio
import contextlib
import math
import uuid
from collections.abc import Awaitable, Callable, Sequence
from pathlib import Path
from typing import Final

from msgspec import structs

from paxoskv.core.cluster.map import ClusterMap
from paxoskv.core.cluster.membership import Identity
from paxoskv.core.errors import NotReached, PaxosKVError, StorageError
from paxoskv.runtime.listening import SMALL_BURST, Port, listen
from paxoskv.runtime.logs import Log
from paxoskv.server.auth.tls import NodeTls
from paxoskv.server.config import ClusterConfig, NodeConfig
from paxoskv.server.lifecycle import node_files, protection
from paxoskv.server.lifecycle.data_directory import DataDirectory
from paxoskv.server.lifecycle.node_files import SavedSettings, Ticket
from paxoskv.server.lifecycle.startup import Startup
from paxoskv.server.membership.cluster_state import store_cluster_state
from paxoskv.server.membership.standby import StandbyProtocol
from paxoskv.storage.directory import damaged_files, lost_votes
from paxoskv.wire import peer
from paxoskv.wire.members import Admission, Candidate, JoinReply, JoinRequest
from paxoskv.wire.net.machine import current_machine
from paxoskv.wire.security.protection import REQUIRED, UNSTATED, WAIVED
from paxoskv.wire.security.tls import CA_FILE

_RETRY_S_MIN: Final = 0.2
_RETRY_S_MAX: Final = 1.0
_NEW_CLUSTER_HINT: Final = "To found a new cluster instead, start with an empty directory and no --join (PAXOSKV_JOIN)"
_DAMAGE_HINT: Final = (
    "If too few replicas are intact, stop all nodes, keep all directories, and use `paxoskv salvage --skip-damaged` "
    "(docs/guides/recover.md in the paxoskv source)"
)

Ask = Callable[[Sequence[str], JoinRequest, Path | None], Awaitable[JoinReply]]
"""Sends a join request to one of these client addresses, given the node's CA file, if any. Raises PaxosKVError."""


def issue_ticket(directory: DataDirectory) -> Ticket:
    """Return the directory's ticket, creating it if needed. The caller holds its lock. Raises StorageError."""
    name = uuid.UUID(bytes=current_machine().rng.randbytes(16), version=4)
    ticket = directory.read(node_files.TICKET, Ticket) or Ticket(str(name))
    if lost_votes.is_damage(directory.read_lost_votes()):
        ticket = Ticket(ticket.disk, is_after_damage=True)
    directory.write(node_files.TICKET, ticket)
    directory.sync_parent()
    return ticket


async def join(startup: Startup, ask: Ask, log: Log, wait_s: float = math.inf) -> None:
    """Wait for admission and prepare the data directory. Raises PaxosKVError if the request can never succeed.

    After `wait_s` without an admission, return with the ticket in place. No request is then in flight.
    """
    own, directory = startup.joining_node(), startup.directory
    tls = NodeTls(own.tls_dir, log)
    with directory.locked():
        if not startup.must_join(is_locked=True):
            return  # Another process finished the join before this one had the lock.
        disk, damaged = issue_ticket(directory).disk, startup.damaged_node()
        candidate = Candidate(str(own.client), str(own.peer), own.zone, disk, own.id, peer.CAPABILITIES)
        cluster = startup.file.cluster if startup.file else ""
        is_plain = own.tls_setting is None and not startup.waives_protection
        is_exposed = is_plain and bool(protection.find_exposed(own, startup.listen_api))
        request = JoinRequest(candidate, startup.replaces, startup.standby, startup.rejoin, cluster, is_exposed)
        if damaged is not None:
            request = _in_place_of(request, *damaged)
        endpoints = startup.join_endpoints
        ca = own.tls_dir / CA_FILE if own.tls_dir else None
        is_damaged = startup.replaces_damaged()
        if not is_damaged:
            directory.set_aside_database()
        else:
            effect = f"this node asks to replace itself under a new id, which needs a quorum. {_DAMAGE_HINT}"
            log.error("rejoining after damage", reason=directory.read_lost_votes(), effect=effect)
        # Find an unusable client port now: an admitted node that cannot start costs the cluster a vote.
        (await listen(own.listen_client, asyncio.Protocol, "client")).close()
        port = Port(
            own.listen_peer, lambda: tls.accept_peer(lambda: StandbyProtocol(candidate)), "peer", log, burst=SMALL_BURST
        )
        await port.open()
        with contextlib.closing(port), contextlib.ExitStack() as stack:
            # The node may be waiting for the operator to correct its certificate.
            stack.callback(asyncio.ensure_future(tls.reload_on_change()).cancel)
            hint = _DAMAGE_HINT if is_damaged or damaged else _NEW_CLUSTER_HINT
            try:
                admission = await _wait_for_admission(lambda: ask(endpoints, request, ca), log, hint, wait_s)
            except PaxosKVError as error:
                if (evidence := directory.read_lost_votes()) is None:
                    raise
                # A supervisor would repeat the request, and the check of all files, without end.
                explained = lost_votes.explain(directory.path, evidence)
                raise StorageError(f"the cluster has refused the rejoin ({error}). {explained}") from error
        if admission is None:
            return
        if is_damaged:
            # Not before the admission: without a majority there is none, and `salvage` needs these files.
            aside = directory.set_aside_damaged(damaged_files.name_for(disk))
            effect = "a salvage may need them; delete them once `paxoskv member list` shows all members as active"
            log.warning("damaged files kept", path=aside, effect=effect)
    settings = _settings(startup, own, admission)
    if damaged is not None:
        settings = _succeeding(settings, damaged[1], (startup.given or startup).name)
    await _create_member(directory, candidate.disk, admission, settings)
    log.info("admitted", id=admission.node, cluster=admission.cluster)


def _in_place_of(request: JoinRequest, cluster: ClusterConfig, previous: SavedSettings) -> JoinRequest:
    """Return the request of a damaged node. Without `--rejoin`, it may only take its own place (V6)."""
    # If the node's own join was aborted, the member at its address is the one that it was replacing.
    former_ids = (previous.node, previous.replaced) if previous.replaced else (previous.node,)
    return structs.replace(
        request,
        replaces=0,
        former_ids=() if request.rejoin else former_ids,
        cluster_id=previous.cluster_id,
        standby=False,
        rejoin=True,
        cluster=cluster.cluster,
        is_exposed=request.is_exposed and previous.protection != WAIVED,
    )


def _succeeding(settings: SavedSettings, previous: SavedSettings, name: str) -> SavedSettings:
    """Return settings with which every command that has started the damaged node also starts its successor."""
    return structs.replace(
        settings,
        file_id=previous.file_id,
        name=name or previous.name,
        keeps_tls=previous.keeps_tls,
        protection=WAIVED if previous.protection == WAIVED else settings.protection,
        first_id=previous.first_id or previous.node,
    )


async def _wait_for_admission(
    ask: Callable[[], Awaitable[JoinReply]], log: Log, hint: str, wait_s: float
) -> Admission | None:
    now = current_machine().monotonic
    logged, retry_s, deadline = "", _RETRY_S_MIN, now() + wait_s
    while now() < deadline:
        try:
            reply = await ask()
        except PaxosKVError as error:
            if error.definite and not error.retryable:
                raise
            reply = JoinReply(reason=f"{error}. {hint}" if isinstance(error, NotReached) else str(error))
        if reply.admission is not None:
            return reply.admission
        if reply.reason != logged:
            logged = reply.reason
            log.warning("waiting to join", reason=reply.reason)
        await asyncio.sleep(retry_s)
        retry_s = min(1.5 * retry_s, _RETRY_S_MAX)
    return None


async def _create_member(directory: DataDirectory, disk: str, admission: Admission, settings: SavedSettings) -> None:
    identity = Identity(admission.cluster, admission.node, admission.mode, admission.founders)
    storage = await directory.open_storage(identity)
    try:
        await store_cluster_state(storage, admission.cluster_id, admission.features)
        await storage.remember(lambda membership: membership.admitted(admission.cluster_map, admission.founders, disk))
        directory.write(node_files.SETTINGS, settings)
        directory.delete(node_files.TICKET)
    finally:
        await storage.close()


def _settings(startup: Startup, own: NodeConfig, admission: Admission) -> SavedSettings:
    addresses = {name: str(getattr(own, name)) for name in ("client", "peer", "listen_client", "listen_peer")}
    document = {
        "cluster": admission.cluster,
        "mode": admission.mode,
        "limits": {"key_bytes_max": admission.key_bytes_max, "value_bytes_max": admission.value_bytes_max},
        "nodes": [{"id": admission.node, **addresses}],
    }
    flags = {"tls_dir": str(own.tls_dir.absolute())} if own.tls_dir else {}
    first_map = ClusterMap.decode(admission.cluster_map)
    move = first_map.move
    replaced = move.leaving[0] if move and move.leaving and admission.node in move.joining else 0
    path = str(own.data.absolute() / node_files.SETTINGS)
    file_id = startup.entry.id if startup.entry else 0
    chosen = WAIVED if startup.waives_protection else REQUIRED if admission.is_protected else UNSTATED
    return SavedSettings(
        admission.node,
        document,
        path,
        flags,
        file_id=file_id,
        replaced=replaced,
        name=startup.name,
        protection=chosen,
        cluster_id=admission.cluster_id,
        contacts=tuple([each.client for each in first_map.members if each.client not in ("", addresses["client"])]),
    )
