"""A node's copy of the user table, and the rights that it gives each connection."""

import asyncio
import math
import weakref
from collections.abc import Callable
from typing import Final

from paxoskv.core.address import Address, unmap
from paxoskv.core.system_keys import SYSTEM_PREFIX
from paxoskv.wire.security.passwords import PasswordHash
from paxoskv.wire.security.users import Rights, User, UserTable

_ALL_RIGHTS: Final = Rights(True, (b"",), (b"",))
_ALL_KEYS: Final = Rights(False, (b"",), (b"",))
_REFRESH_WAIT_S: Final = 0.5
NO_SCRIPT_RIGHT: Final = "this user may not run scripts until an admin runs `paxoskv user allow-scripts NAME`"
NO_USERS_YET: Final = (
    "the cluster has no users yet, so it serves only clients on its nodes' machines; work there, for example to run "
    "`paxoskv user add NAME --admin` or `paxoskv restore`, or start the nodes with --insecure"
)


class AccessControl:
    """Shared by all sessions of a node. `server.auth.user_store` keeps it current."""

    def __init__(self, is_protected: bool = False) -> None:
        self.is_protected = is_protected
        """Whether only the cluster's own machines are served until it has users. TLS does not identify clients."""
        self.peer_machines: dict[int, str] = {}
        """The IP address of each peer that has shown its certificate."""
        self.table: UserTable | None = UserTable()
        """None if the cluster may have users that this node has never read."""
        self.valid_until = math.inf
        """After this uptime of the node, the table is too old to authorize access to data."""
        self.may_have_users: Callable[[], bool] = lambda: False
        """Whether a user may have been added. If not, there is nothing to refresh."""
        self.is_uninformed: Callable[[], bool] = lambda: False
        """Whether the node has yet to learn from its peers if the cluster has users, as after the loss of its disk."""
        self.is_stale: Callable[[], bool] = lambda: False
        """Whether `valid_until` has passed."""
        self.is_confirmed = False
        """Whether the last read of the table succeeded."""
        self.refresh_wanted = asyncio.Event()
        self.next_refresh = asyncio.Event()
        """Set once the next read of the table, which has not begun yet, has finished."""
        self._sessions: weakref.WeakSet[Session] = weakref.WeakSet()

    @property
    def has_users(self) -> bool:
        """Whether the cluster has users, or may have."""
        return self.table is None or bool(self.table.users)

    @property
    def knows_users(self) -> bool:
        """Whether the node has read the cluster's users, or knows that there are none."""
        return self.table is not None

    @property
    def has_current_users(self) -> bool:
        """Whether the table is recent enough to authorize a request."""
        return not (self.is_stale() or self.is_uninformed())

    @property
    def may_need_login(self) -> bool:
        """False only if the node knows that the cluster has no users."""
        return self.has_users or self.may_have_users() or self.is_uninformed()

    @property
    def requires_login(self) -> bool:
        """Whether anonymous clients are refused."""
        return self.has_users and not (self.table and self.table.allows_anonymous)

    def open_session(self, address: str) -> Session:
        """Create an anonymous session for a client at this IP address."""
        session = Session(self, address)
        self._sessions.add(session)
        return session

    def install(self, table: UserTable | None) -> None:
        """Replace the table, and apply it to all open sessions."""
        self.table = table
        for session in self._sessions:
            session.update_rights()

    def record_peer_machine(self, node: int, host: str) -> None:
        """Count a peer's machine as the cluster's own, so that a command there can reach every node."""
        if self.peer_machines.get(node) != host:
            self.peer_machines[node] = host
            self.install(self.table)

    async def refresh(self) -> bool:
        """Wait briefly for the latest table, and return whether the node has it. Otherwise the old one stays."""
        if not self.may_have_users():
            return not self.is_uninformed()
        self.refresh_wanted.set()
        try:
            async with asyncio.timeout(_REFRESH_WAIT_S):
                await self.next_refresh.wait()
        except TimeoutError:
            return False
        return self.is_confirmed


class Session:
    """The identity of one connection. A login lasts until the user is removed or gets a new password."""

    def __init__(self, access: AccessControl, address: str) -> None:
        self.address = address
        self.cluster_id = ""
        """The cluster id that the client has pinned, if any."""
        self.user = ""
        self.is_authenticated = False
        """True for every session while the cluster requires no login, unless it awaits the first user."""
        self.awaits_first_user = False
        """Whether the client is refused because it is on another machine, and the cluster has no users."""
        self.is_admin = False
        self.may_run_scripts = False
        self.is_logging_in = False
        self.rights = Rights()
        self._access = access
        self._password: PasswordHash | None = None
        self._local_address = ""
        self.update_rights()

    def attach(self, transport: asyncio.BaseTransport) -> None:
        """Take the client's address from its connection."""
        self.address, self._local_address = [
            unmap((transport.get_extra_info(name) or "?")[0]) for name in ("peername", "sockname")
        ]
        self.update_rights()

    def _is_on_cluster_machine(self) -> bool:
        """A connection to one of the machine's own addresses comes from that same address."""
        own = (self._local_address, *self._access.peer_machines.values())
        return self.address not in ("", "?") and (self.address in own or Address(self.address, 0).is_loopback)

    def log_in(self, user: str, password: PasswordHash) -> None:
        """Record that the client knows the password behind this hash."""
        self.user, self._password = user, password
        self.update_rights()

    def log_out(self) -> None:
        """Become anonymous."""
        self._password = None
        self.update_rights()

    def find_user(self, table: UserTable) -> User | None:
        """Return the session's user, if its login is valid under this table."""
        user = table.users.get(self.user)
        return None if user is None or user.password != self._password else user

    def update_rights(self) -> None:
        """Derive the rights from the current table."""
        table = self._access.table
        user = self.find_user(table) if table else None
        is_guarded = self._access.is_protected and not self._access.has_users
        self.awaits_first_user = is_guarded and not self._is_on_cluster_machine()
        if user is not None:
            self.is_authenticated = True
            self.rights = _ALL_RIGHTS if user.rights.admin else user.rights
        else:
            self.user = ""
            self.is_authenticated = not (self._access.requires_login or self.awaits_first_user)
            anonymous = _ALL_KEYS if self._access.has_users else _ALL_RIGHTS
            self.rights = anonymous if self.is_authenticated else Rights()
        self.is_admin = self.rights.admin
        self.may_run_scripts = self.is_authenticated if user is None else user.may_run_scripts

    def may_read(self, key: bytes) -> bool:
        """Whether the client may read this key. The empty key stands for all keys."""
        return key.startswith(self.rights.read) and not key.startswith(SYSTEM_PREFIX)

    def may_write(self, key: bytes) -> bool:
        """Whether the client may write this key. The empty key stands for all keys."""
        return key.startswith(self.rights.write) and not key.startswith(SYSTEM_PREFIX)
