"""The calls that manage users."""

import secrets
from typing import Annotated, Final

from msgspec import Meta, Struct, field

from paxoskv.wire.security.users import Rights

LOGIN: Final = "login"
"""Takes a user name and a password."""
OWN_RIGHTS: Final = "user.own-rights"
"""Returns the caller's `ListedRights`."""
LIST: Final = "user.list"
"""Returns `ListedRights` by user name."""
ADD: Final = "user.add"
REMOVE: Final = "user.remove"
SET_PASSWORD: Final = "user.passwd"
GRANT: Final = "user.grant"
REVOKE: Final = "user.revoke"
ALLOW_SCRIPTS: Final = "user.allow-scripts"
DENY_SCRIPTS: Final = "user.deny-scripts"
REQUIRE_LOGIN: Final = "user.require-login"
IS_LOGIN_REQUIRED: Final = "user.is-login-required"


class ListedRights(Rights, frozen=True):
    """All that a user may do."""

    may_run_scripts: bool = True


class UserChange(Struct, frozen=True):
    """The request of every call that changes a user."""

    name: Annotated[str, Meta(max_length=256)]
    password: str = ""
    rights: Rights = Rights()
    allow_anonymous: bool = False
    change_id: int = field(default_factory=lambda: secrets.randbits(63))
    """Lets the cluster recognize a resent call."""
    scripts: bool = False
    """Whether a new user may run Lua."""
