"""Decides whether a client's request may run. Each check returns the error result, or None to admit it."""

from typing import Final

from paxoskv.core import errors, features, operations, retry
from paxoskv.core.operations import Operation
from paxoskv.core.results import Result
from paxoskv.core.system_keys import SYSTEM_PREFIX
from paxoskv.server.auth.session import AccessControl, Session
from paxoskv.server.clients.calls import Access
from paxoskv.server.context import NodeContext
from paxoskv.server.driver import Driver
from paxoskv.server.membership.cluster_state import ClusterState

# Without a condition, these reveal nothing about the value. All other operations need the read right.
_BLIND_WRITES: Final = (operations.PUT, operations.DELETE, operations.EXPIRE)


def refusal(error: type[errors.PaxosKVError], reason: str) -> Result:
    """Return the result that makes a client raise `error`."""
    return Result(error.status, reason.encode(), 0)


def error_of(result: Result) -> errors.PaxosKVError:
    """Return the exception for a result with an error status."""
    reason = result.value.decode(errors="replace") if isinstance(result.value, bytes) else ""
    return errors.BY_STATUS[result.status](reason)


STOPPING: Final = refusal(errors.ShuttingDown, "the node is stopping; use another one")
_STALE_USERS: Final = refusal(errors.Unavailable, "the node cannot reach a majority to confirm users and rights")
_NO_LOGIN: Final = refusal(
    errors.AuthenticationFailed, "authentication required; set PAXOSKV_USER and PAXOSKV_PASSWORD to valid credentials"
)


class RequestPolicy:
    """The checks for shutdown, cluster identity, login, rights, sizes and features."""

    def __init__(self, context: NodeContext, driver: Driver, cluster: ClusterState, access: AccessControl) -> None:
        self._context = context
        self._driver = driver
        self._cluster = cluster
        self._access = access
        self._key_bytes_max = context.config.limits.key_bytes_max
        self._value_bytes_max = context.config.limits.value_bytes_max
        self._has_retries = False

    def check_session(self, session: Session, needed: Access) -> Result | None:
        """Check what applies to all operations, scans and calls of a connection."""
        if self._driver.draining:
            return STOPPING
        pinned, own = session.cluster_id, self._cluster.id
        if pinned and not own:
            return refusal(errors.Unavailable, "the node does not know its cluster id yet; use another one")
        if pinned and pinned != own:
            reason = f"the node has cluster id {own}, but the client expects {pinned}; check the endpoints"
            return refusal(errors.BadRequest, reason)
        return self.check_access(session, needed)

    def check_access(self, session: Session, needed: Access) -> Result | None:
        """Check the login and the admin right."""
        if needed is Access.ANYONE:
            return None
        if not session.is_authenticated:
            return _STALE_USERS if self._access.table is None else _NO_LOGIN
        # An unconfirmed table may be empty only because it is stale, and would make an anonymous client an admin.
        needs_quorum = needed is not Access.STATUS and not (needed is Access.RECOVERY and session.user)
        if needs_quorum and self._context.uptime_s() > self._access.valid_until:
            return _STALE_USERS
        if (needed is Access.ADMIN or needed is Access.RECOVERY) and not session.is_admin:
            if not session.user:
                return _NO_LOGIN
            return refusal(errors.PermissionDenied, f"user {session.user} lacks the admin right")
        return None

    def check_operation(self, operation: Operation, session: Session) -> Result | None:
        """Check one operation of a session that has passed `check_session`."""
        key, argument, condition = operation.key, operation.argument, operation.condition
        if not 0 < len(key) <= self._key_bytes_max:
            return refusal(errors.BadRequest, f"a key has 1 to {self._key_bytes_max} bytes, this one {len(key)}")
        limit = self._value_bytes_max
        overhead = operations.OFFSET_BYTES if operation.kind == operations.SETRANGE else 0
        if (type(argument) is bytes and len(argument) > limit + overhead) or (
            type(condition) is bytes and len(condition) > limit
        ):
            return refusal(errors.BadRequest, f"a value has at most {limit} bytes")
        if key.startswith(SYSTEM_PREFIX):
            return refusal(errors.PermissionDenied, "this key is reserved for the cluster")
        if operation.retry and (operation.kind == operations.GET or not retry.is_well_formed(operation.retry)):
            return refusal(errors.BadRequest, "the operation id is malformed, or is attached to a read")
        if not self._has_retries and operation.retry:
            self._has_retries = features.RETRYABLE_WRITES in self._cluster.features
            if not self._has_retries:
                return refusal(errors.Unavailable, "retryable writes are not enabled until all nodes are upgraded")
        return None if session.is_admin else _check_rights(operation, session)


def _check_rights(operation: Operation, session: Session) -> Result | None:
    if operation.kind != operations.GET and not session.may_write(operation.key):
        return refusal(errors.PermissionDenied, f"user {session.user} lacks the write right for this key")
    is_blind = operation.kind in _BLIND_WRITES and operation.condition is None
    if not is_blind and not session.may_read(operation.key):
        return refusal(errors.PermissionDenied, f"user {session.user} lacks the read right for this key")
    return None
