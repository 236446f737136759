"""Reads a cluster's users for a backup, and restores them.

Users are restored before the first key, so that no interruption leaves keys open to anyone. The keys then need a login.
A cluster without users therefore gets those of the backup only from an operator who has an admin's password.
"""

import contextlib
import os
from collections.abc import Callable
from typing import Final, NamedTuple

from paxoskv.backup import file
from paxoskv.backup.loader import CALL_TIMEOUT_S
from paxoskv.backup.retrying import TRANSIENT
from paxoskv.client.client import Client
from paxoskv.client.nodes.connection import CallsUnsupported
from paxoskv.client.nodes.credentials import PASSWORD_VARIABLE, USER_VARIABLE, Credentials
from paxoskv.client.requests.rpc import call
from paxoskv.core.cluster.map import ClusterMap
from paxoskv.core.errors import AuthenticationFailed, BadRequest, OutcomeUnknown, PermissionDenied
from paxoskv.wire import backup as wire
from paxoskv.wire.security.users import UserTable
from paxoskv.wire.users import IS_LOGIN_REQUIRED, LIST, ListedRights

_NOT_ADMIN: Final = (AuthenticationFailed, PermissionDenied)


class _Answer(NamedTuple):
    """The users, and the node that was asked for them. None stands for any node."""

    table: UserTable
    node: int | None


async def has_users(kv: Client) -> bool:
    """Whether the cluster has users. This works with every release, and needs no right."""
    try:
        return bool(await call(kv, LIST, None, dict[str, ListedRights]))
    except CallsUnsupported:
        return False
    except _NOT_ADMIN:
        return True  # Without users, every client is an admin.


async def is_open(kv: Client) -> bool:
    """Whether the cluster is known to serve keys without a login."""
    try:
        return not await has_users(kv) or not await call(kv, IS_LOGIN_REQUIRED, None, bool)
    except (BadRequest, *_NOT_ADMIN):  # A release without that call has no anonymous access either.
        return False


async def read_users(kv: Client) -> file.Users:
    """Return the cluster's users, or the reason why this client cannot have them."""
    if not await has_users(kv):
        return file.Users(exist=False)
    try:
        answer = await _ask_upgraded_node(kv)
    except _NOT_ADMIN:
        return file.Users(exist=True, omitted_reason="only an admin may save them")
    if answer is None:
        return file.Users(exist=True, omitted_reason="no node of a release after 0.3.0 answered")
    return file.Users.of(answer.table)


async def _ask_upgraded_node(kv: Client) -> _Answer | None:
    """Ask any node for the users and, if its release lacks the call, each member in turn."""
    try:
        return _Answer(await call(kv, wire.READ_USERS, None, UserTable), None)
    except CallsUnsupported:
        return None
    except BadRequest:
        members = ClusterMap.decode(await call(kv, "map", None, bytes)).ids
    for node in members:
        with contextlib.suppress(BadRequest, *TRANSIENT):
            return _Answer(await call(kv, wire.READ_USERS, None, UserTable, node=node), node)
    return None


def require_users(users: file.Users) -> UserTable:
    """Return the table of a backup. Raises BadRequest if it has none."""
    if users.table is None:
        reason = "its cluster had none" if users.exist is False else users.omitted_reason
        raise BadRequest(
            f"the backup has no users ({reason if reason.isprintable() else ascii(reason)}); add any that you need "
            "with `paxoskv user add`, then restore without --with-users"
        )
    return UserTable().merge(users.table)


async def restore_users(connect: Callable[..., Client], contents: file.Reader) -> wire.RestoredUsers:
    """Add a verified backup's users, unless the cluster would refuse its keys. The login comes from the environment."""
    table = require_users(contents.trailer.users)
    request = wire.RestoreUsers(contents.digest, contents.longest_key, contents.longest_value, table)
    # A cluster without users refuses logins.
    async with connect(user="") as anonymous:
        if not await has_users(anonymous):
            _check_admin_login(table, Credentials.resolve())
            return await _send_users(anonymous, request)
    async with connect() as kv:
        return await _send_users(kv, request)


def _check_admin_login(table: UserTable, login: Credentials) -> None:
    admins = {name: user for name, user in table.users.items() if user.rights.admin}
    if login.user not in admins or not admins[login.user].password.matches(os.fsencode(login.password)):
        raise AuthenticationFailed(
            f"the backup's users would lock you out; set {USER_VARIABLE} and {PASSWORD_VARIABLE} to a valid login of "
            f"one of its admins ({', '.join(sorted(admins))}), or restore into an empty cluster to which you have "
            "added your own with `paxoskv user add NAME --admin`"
        )


async def _send_users(kv: Client, request: wire.RestoreUsers) -> wire.RestoredUsers:
    if (answer := await _ask_upgraded_node(kv)) is None:
        raise BadRequest("--with-users needs a node of a release after 0.3.0, and none answered; upgrade the cluster")
    try:
        return await call(
            kv, wire.RESTORE_USERS, request, wire.RestoredUsers, node=answer.node, timeout=CALL_TIMEOUT_S, is_write=True
        )
    except OutcomeUnknown as error:
        raise OutcomeUnknown(f"the restore is incomplete ({error}); run it again to continue") from error
