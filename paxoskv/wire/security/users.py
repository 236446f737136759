"""The user table and the rules for changing it. Changes return a new table, or raise BadRequest."""

import re
from collections.abc import Callable
from typing import Final

import msgspec
from msgspec import Struct, field
from msgspec.structs import replace

from paxoskv.core.errors import BadRequest
from paxoskv.wire.security.passwords import PasswordHash

TABLE_BYTES_MAX: Final = 256 * 1024
"""Fits into a peer frame under the smallest value size limit."""
_RECENT_CHANGES_MAX: Final = 64
_NAME: Final = re.compile(r"[A-Za-z0-9_][A-Za-z0-9_.@-]{0,63}")


class Rights(Struct, frozen=True):
    """Key prefixes that a user may read and write. An admin may use all keys and manage the cluster."""

    admin: bool = False
    read: tuple[bytes, ...] = ()
    write: tuple[bytes, ...] = ()

    def plus(self, other: Rights) -> Rights:
        """Return the union of both."""
        read, write = sorted({*self.read, *other.read}), sorted({*self.write, *other.write})
        return Rights(self.admin or other.admin, tuple(read), tuple(write))

    def minus(self, other: Rights) -> Rights:
        """Remove rights exactly as they were granted. Ignoring a mistyped prefix would leave access open."""
        if other.admin and not self.admin:
            raise BadRequest("the user does not have the admin right")
        read, write = _without(self.read, other.read, "read"), _without(self.write, other.write, "write")
        return Rights(self.admin and not other.admin, read, write)


def _without(granted: tuple[bytes, ...], revoked: tuple[bytes, ...], right: str) -> tuple[bytes, ...]:
    if unknown := set(revoked).difference(granted):
        prefix = min(unknown).decode(errors="replace")
        raise BadRequest(f"the user has no {right} grant for exactly the prefix {prefix!r}; see `paxoskv user list`")
    return tuple(sorted(set(granted).difference(revoked)))


class User(Struct, frozen=True, omit_defaults=True):
    """One entry of the table."""

    password: PasswordHash
    rights: Rights
    scripts: bool | None = field(default=None, name="may_run_scripts")
    """Whether the user was given the right to run Lua. Releases up to 0.6.0 store only False."""

    @property
    def may_run_scripts(self) -> bool:
        """Whether the user may run Lua. A user of an earlier release needs some other right for that."""
        return self.rights != Rights() if self.scripts is None else self.scripts


class UserTable(Struct, frozen=True):
    """The value of USERS_KEY. Once it has a user, it always has an admin."""

    users: dict[str, User] = {}
    recent_changes: tuple[int, ...] = ()
    allows_anonymous: bool = False
    """Whether clients without a login may still use all keys, while credentials are handed out."""

    @classmethod
    def decode(cls, encoded: bytes | str) -> UserTable:
        """Decode a table. Empty input is the empty table. Raises msgspec.DecodeError."""
        return msgspec.json.decode(encoded, type=cls) if encoded else cls()

    def encode(self) -> bytes:
        """Encode the table as JSON."""
        return msgspec.json.encode(self)

    def apply_once(self, change_id: int, change: Callable[[UserTable], UserTable]) -> UserTable:
        """Apply a change, unless it is a resend of a recent one."""
        if change_id in self.recent_changes:
            return self
        return replace(change(self), recent_changes=(*self.recent_changes, change_id)[-_RECENT_CHANGES_MAX:])

    def add(
        self, name: str, password: PasswordHash, rights: Rights, allow_anonymous: bool = False, scripts: bool = False
    ) -> UserTable:
        """Add a user. Only the first can leave the cluster open to anonymous clients."""
        if allow_anonymous and self.users:
            raise BadRequest("--allow-anonymous applies only to the first user")
        if not _NAME.fullmatch(name):
            raise BadRequest("a user name has 1 to 64 letters, digits and _ . @ -, and does not start with . @ or -")
        if name in self.users:
            raise BadRequest(f"user {name!r} already exists")
        if not self.users and not rights.admin:
            raise BadRequest("the first user must be an admin; add --admin")
        table = self._with_users({**self.users, name: User(password, Rights().plus(rights), scripts or rights.admin)})
        return replace(table, allows_anonymous=self.allows_anonymous or allow_anonymous)

    def merge(self, saved: UserTable) -> UserTable:
        """Add a backup's users. Existing users stay as they are, so that nobody loses a login."""
        is_valid = all(_NAME.fullmatch(name) and user.password.has_valid_cost for name, user in saved.users.items())
        if not is_valid or not any(user.rights.admin for user in saved.users.values()):
            raise BadRequest("the backup's users have no admin, or an invalid name or password hash")
        if self.allows_anonymous and not saved.allows_anonymous:
            raise BadRequest(
                "the backup's cluster required a login, but this one lets anonymous clients use all keys; "
                "first run `paxoskv user require-login`"
            )
        table = self._with_users(saved.users | self.users)
        return table if self.users else replace(table, allows_anonymous=saved.allows_anonymous)

    def require_login(self) -> UserTable:
        """End anonymous access."""
        if not self.users:
            raise BadRequest("the cluster has no users; add an admin first")
        return replace(self, allows_anonymous=False)

    def remove(self, name: str) -> UserTable:
        """Remove a user."""
        self._find(name)
        return self._with_users({other: user for other, user in self.users.items() if other != name})

    def set_password(self, name: str, password: PasswordHash) -> UserTable:
        """Replace a user's password."""
        return self._with_users({**self.users, name: replace(self._find(name), password=password)})

    def grant(self, name: str, rights: Rights) -> UserTable:
        """Add to a user's rights. The admin right brings the right to run scripts."""
        user = self._find(name)
        changed = User(user.password, user.rights.plus(rights), user.may_run_scripts or rights.admin)
        return self._with_users({**self.users, name: changed})

    def revoke(self, name: str, rights: Rights) -> UserTable:
        """Take rights from a user. The right to run scripts goes with the admin right."""
        user = self._find(name)
        changed = User(user.password, user.rights.minus(rights), False if rights.admin else user.scripts)
        return self._with_users({**self.users, name: changed})

    def set_may_run_scripts(self, name: str, is_allowed: bool) -> UserTable:
        """Allow or deny Lua scripts to a user."""
        return self._with_users({**self.users, name: replace(self._find(name), scripts=is_allowed)})

    def _find(self, name: str) -> User:
        if name not in self.users:
            raise BadRequest(f"there is no user {name!r}")
        return self.users[name]

    def _with_users(self, users: dict[str, User]) -> UserTable:
        if not any(user.rights.admin for user in users.values()):
            raise BadRequest("this user is the last admin; grant the admin right to another user first")
        if len(UserTable(users).encode()) > TABLE_BYTES_MAX:
            raise BadRequest(f"users and rights would exceed {TABLE_BYTES_MAX >> 10} KiB; remove some first")
        return replace(self, users=users)
