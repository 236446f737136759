"""Reads a cluster's users for a backup, and restores them.

Users are restored before the first key, so that no interruption leaves keys open to anyone. The keys then need a login.
A cluster without users therefore gets those of the backup only from an operator who has an admin's password.
A cluster that has its own users gets them only on request, because they may include people who have no access to it.
"""

import asyncio
import contextlib
import os
from collections.abc import Callable, Iterable
from typing import Final

from paxoskv.backup import file
from paxoskv.backup.loader import CALL_TIMEOUT_S
from paxoskv.client.client import Client
from paxoskv.client.nodes.credentials import PASSWORD_VARIABLE, USER_VARIABLE, Credentials
from paxoskv.client.requests.rpc import call
from paxoskv.core.errors import AuthenticationFailed, BadRequest, OutcomeUnknown, PaxosKVError, PermissionDenied
from paxoskv.wire import backup as wire
from paxoskv.wire.security.users import UserTable
from paxoskv.wire.users import IS_LOGIN_REQUIRED, LIST, OWN_RIGHTS, ListedRights

_NOT_ADMIN: Final = (AuthenticationFailed, PermissionDenied)
_OUTDATED_USERS_S_MAX: Final = 10.0
"""How long a node may serve keys by an earlier table of users: `server.auth.user_store.VALID_S`."""
_PROBE_PAUSE_S: Final = 0.05
_OPEN_KEYS: Final = "or add --without-users to let anyone read and change the keys"


async def has_users(kv: Client) -> bool:
    """Whether the cluster has users. This needs no right."""
    try:
        return bool(await call(kv, LIST, None, dict[str, ListedRights]))
    except _NOT_ADMIN:
        return True  # Without users, every client is an admin.


async def _requires_login(kv: Client) -> bool:
    """Whether a cluster that has users refuses anonymous clients. `kv` must be an admin's."""
    return await call(kv, IS_LOGIN_REQUIRED, None, bool)


async def read_users(kv: Client, omits_table: bool = False) -> file.Users:
    """Return the cluster's users, or the reason why the backup lacks them."""
    if not await has_users(kv):
        return file.Users(exist=False)
    if omits_table:
        return file.Users(exist=True, omitted_reason="it was taken with --without-users")
    try:
        return file.Users.of(await call(kv, wire.READ_USERS, None, UserTable))
    except _NOT_ADMIN:
        return file.Users(exist=True, omitted_reason="only an admin may save them")


def require_users(users: file.Users) -> UserTable:
    """Return the table of a backup. Raises BadRequest if it has none."""
    if users.table is None:
        raise BadRequest(
            f"{_describe_absence(users)}; add any that you need with `paxoskv user add`, then restore without "
            "--with-users"
        )
    return UserTable().merge(users.table)


def _describe_absence(users: file.Users) -> str:
    reason = "its cluster had none" if users.exist is False else users.omitted_reason
    return f"the backup has no users ({reason if reason.isprintable() else ascii(reason)})"


async def should_restore_users(connect: Callable[..., Client], saved: file.Users) -> bool:
    """Decide for a restore that has neither --with-users nor --without-users. This writes nothing.

    Raises BadRequest if the restore would open keys that may have needed a login, or leave out one of the file's users.
    """
    if saved.exist is False:
        return False
    async with connect(user="") as anonymous:
        is_new = not await has_users(anonymous)
    if is_new and saved.table is not None:
        return True
    had_users = f"{_describe_absence(saved)}, but its cluster {'had' if saved.exist else 'may have had'} some"
    if is_new:
        raise BadRequest(f"{had_users}; {_advise_without_login(Credentials.resolve(), 'its login')}")
    async with connect() as kv:
        present = await call(kv, LIST, None, dict[str, ListedRights])
        if saved.needed_login and not await _requires_login(kv):
            raise BadRequest(
                "the backup's keys may have needed a login, but this cluster allows anonymous access; first run "
                f"`paxoskv user require-login`, {_OPEN_KEYS}"
            )
    # An interrupted restore has added all users at once, so its repetition passes.
    if saved.table is not None and (absent := sorted(require_users(saved).users.keys() - present.keys())):
        raise BadRequest(
            f"the cluster has its own users, but not these from the backup: {', '.join(absent)}; add --with-users to "
            "give them their old passwords and rights here, or --without-users to leave them out"
        )
    return False


async def wait_until_protected(anonymous: Client, members: Iterable[int]) -> None:
    """In a cluster that requires a login, wait until no member can still serve keys by an earlier, open table."""
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(_OUTDATED_USERS_S_MAX):
            for node in members:
                while not await _refuses_anonymous(anonymous, node):  # noqa: ASYNC110 (another process decides)
                    await asyncio.sleep(_PROBE_PAUSE_S)


async def _refuses_anonymous(anonymous: Client, node: int) -> bool:
    try:
        await call(anonymous, OWN_RIGHTS, None, ListedRights, node=node)
    except PaxosKVError as error:
        return isinstance(error, AuthenticationFailed)
    return False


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
            f"one of its admins ({', '.join(sorted(admins))}), or "
            f"{_advise_without_login(login, 'its login and --with-users')}"
        )


def _advise_without_login(login: Credentials, needed: str) -> str:
    """Name the two ways into a cluster without users. Such a cluster refuses any login."""
    unset = f"unset {USER_VARIABLE} and {PASSWORD_VARIABLE}, and then either " if login.user else ""
    return f"{unset}add an admin with `paxoskv user add NAME --admin` and restore with {needed}, {_OPEN_KEYS}"


async def _send_users(kv: Client, request: wire.RestoreUsers) -> wire.RestoredUsers:
    try:
        return await call(kv, wire.RESTORE_USERS, request, wire.RestoredUsers, timeout=CALL_TIMEOUT_S, is_write=True)
    except OutcomeUnknown as error:
        raise OutcomeUnknown(f"the restore is incomplete ({error}); run it again to continue") from error
