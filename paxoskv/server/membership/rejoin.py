"""Authorizes `serve --rejoin` by the node's certificate instead of an admin's login.

The request is anonymous, and names a peer address and a random disk name. The member connects to that address with
mutual TLS. If the certificate there names this cluster and this address, and its holder reports the same disk name,
the request came from a node that peers trust at that address. It may replace the member that has the address, and do
nothing else. Peers accept the same certificate for the new id, because they also match it by address.

Until that proof, the caller is a stranger. Every refusal therefore has the same text, and the member logs the reason.
"""

from collections.abc import Collection
from typing import Final

from paxoskv.core.cluster.map import ClusterMap
from paxoskv.core.errors import BadRequest, PaxosKVError, PermissionDenied, Unavailable
from paxoskv.server.context import NodeContext
from paxoskv.server.membership import standby
from paxoskv.server.membership.move_plan import Busy
from paxoskv.wire.members import Candidate, JoinRequest

_REFUSAL: Final = (
    'the node was not admitted by its certificate (for the reason, find "rejoin refused" in the members\' logs)'
)
_LOG_INTERVAL_S: Final = 10.0


def predecessor(current: ClusterMap, candidate: Candidate) -> int:
    """Return the newest member at the candidate's peer address, or 0."""
    return max([member.id for member in current.members if member.peer == candidate.peer], default=0)


def former_self(current: ClusterMap, request: JoinRequest) -> int:
    """Return the member that a rejoin without an option replaces, or 0 for any other request. Raises BadRequest.

    That member has both the candidate's address and one of its former ids (V6). The candidate answers at that address,
    so a copy of the directory evicts no node that runs elsewhere, and an old directory does not displace its successor.
    """
    candidate = request.candidate
    if not request.former_ids or any([member.disk == candidate.disk for member in current.members]):
        return 0
    if (node := predecessor(current, candidate)) in request.former_ids:
        return node
    own = request.former_ids[0]
    if own in current.ids:
        raise BadRequest(f"node {own} is not the member at {candidate.peer}, so this directory may be a copy")
    raise BadRequest(f"node {own} has already been removed")


def require_predecessor(current: ClusterMap, candidate: Candidate) -> int:
    """Return the member that the candidate's certificate may replace. Raises PermissionDenied."""
    if not (node := predecessor(current, candidate)):
        raise PermissionDenied(f"no member has the peer address {candidate.peer}, and a certificate cannot add one")
    return node


class CertificateCheck:
    """Anyone can ask for a check, so it connects only to members that are down, and to each once at a time."""

    def __init__(self, context: NodeContext) -> None:
        self._context = context
        self._probing: set[int] = set()
        self._logged_at: dict[int, float] = {}
        """When a refusal was last logged, by member. 0 stands for all other addresses."""

    async def verify(self, candidate: Candidate, reachable: Collection[int]) -> None:
        """Raise PermissionDenied unless the candidate may replace its predecessor, or Busy if it must ask again."""
        node = predecessor(self._context.cluster_map, candidate)
        if node in self._probing:
            raise Busy("the member is busy with another request to rejoin")
        self._probing.add(node)
        try:
            await self._check(candidate, reachable)
        except PaxosKVError as error:
            self._log_refusal(node, candidate, error)
            raise PermissionDenied(_REFUSAL) from None
        finally:
            self._probing.remove(node)

    async def _check(self, candidate: Candidate, reachable: Collection[int]) -> None:
        context = self._context
        if context.tls.dial_context is None:
            raise PermissionDenied("this cluster does not use TLS, so a node cannot prove who it is")
        # The probe would accept a certificate for the requested id, which proves nothing about the address.
        if candidate.id:
            raise PermissionDenied("a certificate does not allow a node to choose its id")
        if (node := require_predecessor(context.cluster_map, candidate)) in reachable:
            raise Unavailable(f"node {node} is still connected from {candidate.peer}")
        await standby.check_reachable(context, candidate)

    def _log_refusal(self, node: int, candidate: Candidate, error: PaxosKVError) -> None:
        now = self._context.now()
        if node not in self._logged_at or now - self._logged_at[node] >= _LOG_INTERVAL_S:
            self._logged_at[node] = now
            self._context.log.warning("rejoin refused", peer=candidate.peer, reason=str(error))
