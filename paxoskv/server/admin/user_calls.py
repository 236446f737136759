"""The calls behind `paxoskv user`, and the users' part in backups and restores."""

from collections.abc import Callable

from paxoskv.core.errors import BadRequest, PermissionDenied
from paxoskv.frontends.access import Session
from paxoskv.server.auth.user_store import UserStore
from paxoskv.server.clients.calls import Access
from paxoskv.server.context import NodeContext
from paxoskv.server.dispatcher import Dispatcher
from paxoskv.wire import users as wire
from paxoskv.wire.backup import READ_USERS
from paxoskv.wire.security.users import Rights, UserTable
from paxoskv.wire.users import ListedRights, UserChange


class UserCalls:
    """Admins manage users, and users may change their own password. Anyone may add the first admin."""

    def __init__(self, context: NodeContext, dispatcher: Dispatcher, store: UserStore) -> None:
        self._context = context
        self._dispatcher = dispatcher
        self._store = store

    def register(self) -> None:
        """Add the calls to the dispatcher."""
        calls = self._dispatcher.calls
        calls.register(wire.LOGIN, tuple[str, str], self._log_in, Access.ANYONE)
        calls.register(wire.OWN_RIGHTS, type(None), self._own_rights, Access.USER)
        calls.register(wire.LIST, type(None), self._list, Access.ADMIN)
        calls.register(wire.ADD, UserChange, self._add, Access.ADMIN)
        calls.register(wire.REMOVE, UserChange, self._remove, Access.ADMIN)
        calls.register(wire.GRANT, UserChange, self._grant, Access.ADMIN)
        calls.register(wire.REVOKE, UserChange, self._revoke, Access.ADMIN)
        calls.register(wire.ALLOW_SCRIPTS, UserChange, self._allow_scripts, Access.ADMIN)
        calls.register(wire.DENY_SCRIPTS, UserChange, self._deny_scripts, Access.ADMIN)
        calls.register(wire.SET_PASSWORD, UserChange, self._set_password, Access.USER)
        calls.register(wire.REQUIRE_LOGIN, type(None), self._require_login, Access.ADMIN)
        calls.register(wire.IS_LOGIN_REQUIRED, type(None), self._is_login_required, Access.ADMIN)
        calls.register(READ_USERS, type(None), self._read_table, Access.ADMIN)

    async def restore(self, caller: Session, saved: UserTable) -> UserTable:
        """Add a backup's users, and return the new table. Raises PaxosKVError."""
        author = caller.user
        for user in saved.users.values():
            self._check_prefixes(user.rights)
        table = await self._store.update(lambda table: _authorize(caller, table).merge(saved))
        self._context.log.info("users restored", by=author or "anonymous")
        return table

    async def _read_table(self, caller: Session, _request: None) -> UserTable:
        return _authorize(caller, await self._store.read())

    async def _log_in(self, caller: Session, credentials: tuple[str, str]) -> None:
        await self._dispatcher.log_in(caller, credentials[0], credentials[1].encode())

    async def _own_rights(self, caller: Session, _request: None) -> ListedRights:
        return ListedRights(caller.rights.admin, caller.rights.read, caller.rights.write, caller.may_run_scripts)

    async def _list(self, _caller: Session, _request: None) -> dict[str, ListedRights]:
        return {
            name: ListedRights(user.rights.admin, user.rights.read, user.rights.write, user.may_run_scripts)
            for name, user in sorted((await self._store.read()).users.items())
        }

    async def _add(self, caller: Session, request: UserChange) -> None:
        password = await self._dispatcher.authenticator.hash_password(request.password.encode())
        await self._change(
            "user added",
            caller,
            request,
            lambda users: users.add(request.name, password, request.rights, request.allow_anonymous, request.scripts),
        )

    async def _require_login(self, caller: Session, _request: None) -> None:
        await self._change("anonymous access ended", caller, UserChange("anonymous"), UserTable.require_login)

    async def _is_login_required(self, _caller: Session, _request: None) -> bool:
        table = await self._store.read()
        return bool(table.users) and not table.allows_anonymous

    async def _remove(self, caller: Session, request: UserChange) -> None:
        await self._change("user removed", caller, request, lambda users: users.remove(request.name))

    async def _grant(self, caller: Session, request: UserChange) -> None:
        await self._change("rights granted", caller, request, lambda users: users.grant(request.name, request.rights))

    async def _revoke(self, caller: Session, request: UserChange) -> None:
        await self._change("rights revoked", caller, request, lambda users: users.revoke(request.name, request.rights))

    async def _allow_scripts(self, caller: Session, request: UserChange) -> None:
        await self._change(
            "scripts allowed", caller, request, lambda users: users.set_may_run_scripts(request.name, True)
        )

    async def _deny_scripts(self, caller: Session, request: UserChange) -> None:
        await self._change(
            "scripts denied", caller, request, lambda users: users.set_may_run_scripts(request.name, False)
        )

    async def _set_password(self, caller: Session, request: UserChange) -> None:
        password = await self._dispatcher.authenticator.hash_password(request.password.encode())
        await self._change(
            "password changed",
            caller,
            request,
            lambda users: users.set_password(request.name, password),
            needs_admin=caller.user != request.name,
        )

    async def _change(
        self,
        event: str,
        caller: Session,
        request: UserChange,
        change: Callable[[UserTable], UserTable],
        needs_admin: bool = True,
    ) -> None:
        author = caller.user
        self._check_prefixes(request.rights)
        await self._store.update(
            lambda table: _authorize(caller, table, needs_admin).apply_once(request.change_id, change)
        )
        self._context.log.info(event, user=request.name, by=author or "anonymous")

    def _check_prefixes(self, rights: Rights) -> None:
        limit = self._dispatcher.key_bytes_max
        if any(len(prefix) > limit for prefix in rights.read + rights.write):
            raise BadRequest(f"a prefix cannot be longer than a key, which has at most {limit} bytes")


def _authorize(caller: Session, table: UserTable, needs_admin: bool = True) -> UserTable:
    """Return a table that was just read, if it still gives the caller access. Raises PermissionDenied."""
    # The session's rights come from an older table. A demoted admin must not use them to undo the demotion.
    user = caller.find_user(table)
    if table.users and (user is None or (needs_admin and not user.rights.admin)):
        raise PermissionDenied("this request needs the admin right")
    return table
