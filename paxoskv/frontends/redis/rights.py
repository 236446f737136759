"""Which commands a connection may run.

The dispatcher checks each operation on a key. This module covers the commands that have no key, and refuses a command
as a whole before part of it could run.
"""

from collections.abc import Sequence
from typing import Final

from paxoskv.frontends.access import NO_SCRIPT_RIGHT, NO_USERS_YET
from paxoskv.frontends.redis.commands.table import Command, CommandError
from paxoskv.frontends.redis.session import Session

CHANGES_USER: Final = frozenset(("auth", "hello", "reset"))
"""These wait for earlier commands, which must run with the rights that they were sent under."""
_ADMIN_ONLY: Final = frozenset(("flushall", "flushdb", "script|flush", "function|flush"))
_RUNS_LUA: Final = frozenset(("eval", "evalsha", "eval_ro", "evalsha_ro", "script|load"))


def check_command(session: Session, spec: Command) -> None:
    """Raise CommandError if the command needs a login or a right that the session lacks, or is turned off."""
    access = session.access
    if not access.is_authenticated and "no_auth" not in spec.flags:
        if access.awaits_first_user and session.host.access.has_current_users:
            raise CommandError(f"DENIED {NO_USERS_YET}")
        if access.awaits_first_user or not session.host.access.knows_users:
            raise CommandError("UNAVAILABLE the node has not read the cluster's users yet; use another one")
        raise CommandError("NOAUTH Authentication required.")
    if not access.is_admin and ("admin" in spec.flags or spec.name in _ADMIN_ONLY):
        raise CommandError(f"NOPERM the '{spec.name}' command needs the admin right")
    if spec.name in _RUNS_LUA:
        if not session.host.resources.runs_scripts:
            raise CommandError(f"ERR scripts are turned off on this {session.host.resources.name} (--no-scripts)")
        if not access.may_run_scripts:
            raise CommandError(f"NOPERM {NO_SCRIPT_RIGHT}")


def check_writes(session: Session, spec: Command, keys: Sequence[bytes]) -> None:
    """Raise CommandError if the command writes to a key without the write right."""
    if not all([session.access.may_write(key) for key in spec.written(keys)]):
        raise CommandError("NOPERM this user has no write right for one of the keys")
