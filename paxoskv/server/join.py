"""`serve --join`: gets an empty data directory admitted to a running cluster.

1. Store a ticket with a random name for the directory.
2. Ask until a chosen map lists that name. Asking again after a crash yields the same member.
3. Create the database with that map, and save the node's settings.
4. Delete the ticket. Only then may the node connect to its peers, who from then on know it by its storage UUID
   and refuse a restored copy of the ticket.
"""

import asyncio
import contextlib
import tempfile
import uuid
from collections.abc import Awaitable, Callable, Sequence
from pathlib import Path
from typing import Final

from paxoskv.cluster.membership import Identity
from paxoskv.core.errors import PaxosKVError
from paxoskv.server import node_files
from paxoskv.server.cluster_state import store_cluster_state
from paxoskv.server.config import NodeConfig
from paxoskv.server.listening import listen
from paxoskv.server.logs import NodeLog
from paxoskv.server.node_files import SavedSettings, Ticket
from paxoskv.server.standby import StandbyProtocol
from paxoskv.server.startup import Startup
from paxoskv.server.tls import NodeTls
from paxoskv.storage import datafile, locking
from paxoskv.storage.errors import refusal_of_error
from paxoskv.storage.sqlite import SqliteStorage
from paxoskv.wire.members import Admission, Candidate, JoinReply, JoinRequest

_RETRY_S_MIN: Final = 0.2
_RETRY_S_MAX: Final = 1.0

Ask = Callable[[Sequence[str], JoinRequest], Awaitable[JoinReply]]
"""Sends a join request to one of these client addresses. Raises PaxosKVError."""


def issue_ticket(directory: Path) -> Ticket:
    """Return the directory's ticket, creating it if needed. The caller holds its lock. Raises StorageError."""
    ticket = node_files.read(directory / node_files.TICKET, Ticket) or Ticket(str(uuid.uuid4()))
    node_files.write(directory / node_files.TICKET, ticket)
    with contextlib.suppress(OSError):  # The parent may be unreadable.
        datafile.sync(directory.absolute().parent)
    return ticket


async def join(startup: Startup, ask: Ask, log: NodeLog) -> None:
    """Wait for admission and prepare the data directory. Raises PaxosKVError if the request can never succeed."""
    own = startup.joining_node()
    tls = NodeTls(own.tls_dir, log)
    lock = locking.lock(own.data)
    try:
        if not startup.must_join():
            return  # Another process finished the join before this one had the lock.
        candidate = Candidate(str(own.client), str(own.peer), own.zone, issue_ticket(own.data).disk, own.id)
        request = JoinRequest(candidate, startup.replaces, startup.standby, startup.rejoin)
        listed = startup.file.nodes.values() if startup.file else ()
        endpoints = startup.join or [str(node.client) for node in listed if node.id != startup.node]
        _set_aside_database(own.data)
        # Find an unusable client port now: an admitted node that cannot start costs the cluster a vote.
        (await listen(own.listen_client, asyncio.Protocol, "client")).close()
        port = await listen(own.listen_peer, lambda: tls.accept_peer(lambda: StandbyProtocol(candidate)), "peer")
        with contextlib.closing(port):
            admission = await _wait_for_admission(ask, endpoints, request, log)
    finally:
        locking.unlock(lock)
    await _create_member(own, candidate.disk, admission, startup.node if startup.file else 0)
    log.info("admitted", id=admission.node, cluster=admission.cluster)


def _set_aside_database(directory: Path) -> None:
    """Move a database that has never voted out of the way. It is kept, in case an operator has put it there."""
    try:
        if leftovers := [*directory.glob(f"{datafile.FILE}*"), *directory.glob(datafile.JOURNAL)]:
            aside = Path(tempfile.mkdtemp(prefix="unused-", dir=directory))
            for path in leftovers:
                path.rename(aside / path.name)
    except OSError as error:
        raise refusal_of_error(directory, error) from error


async def _wait_for_admission(ask: Ask, endpoints: Sequence[str], request: JoinRequest, log: NodeLog) -> Admission:
    logged, retry_s = "", _RETRY_S_MIN
    while True:
        try:
            reply = await ask(endpoints, request)
        except PaxosKVError as error:
            if error.definite and not error.retryable:
                raise
            reply = JoinReply(reason=str(error))
        if reply.admission is not None:
            return reply.admission
        if reply.reason != logged:
            logged = reply.reason
            log.warning("waiting to join", reason=reply.reason)
        await asyncio.sleep(retry_s)
        retry_s = min(1.5 * retry_s, _RETRY_S_MAX)


async def _create_member(own: NodeConfig, disk: str, admission: Admission, file_id: int) -> None:
    identity = Identity(admission.cluster, admission.node, admission.mode, admission.founders)
    storage = await SqliteStorage.open(own.data, identity)
    try:
        await store_cluster_state(storage, admission.cluster_id, admission.features)
        await storage.remember(lambda membership: membership.admitted(admission.cluster_map, admission.founders, disk))
        node_files.write(own.data / node_files.SETTINGS, _settings(own, admission, file_id))
        (own.data / node_files.TICKET).unlink(missing_ok=True)
        datafile.sync(own.data)
    except OSError as error:
        raise refusal_of_error(own.data, error) from error
    finally:
        await storage.close()


def _settings(own: NodeConfig, admission: Admission, file_id: int) -> SavedSettings:
    addresses = {name: str(getattr(own, name)) for name in ("client", "peer", "listen_client", "listen_peer")}
    document = {
        "cluster": admission.cluster,
        "mode": admission.mode,
        "limits": {"key_bytes_max": admission.key_bytes_max, "value_bytes_max": admission.value_bytes_max},
        "nodes": [{"id": admission.node, **addresses}],
    }
    flags = {"tls_dir": str(own.tls_dir.absolute())} if own.tls_dir else {}
    return SavedSettings(
        admission.node, document, str(own.data.absolute() / node_files.SETTINGS), flags, file_id=file_id
    )
