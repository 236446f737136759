"""What `paxoskv backup`, `salvage` and `restore` print about users. It never includes a password hash."""

from typing import Final

import click

from paxoskv.backup.file import Users
from paxoskv.cli.data.keys import escaped
from paxoskv.cli.streams import warn
from paxoskv.wire.backup import RestoredUsers

SALVAGED: Final = "salvaged users may have outdated passwords and rights; check `paxoskv user list` after the restore"


def count_users(count: int) -> str:
    """Return "1 user" or "2 users"."""
    return f"{count:,} user{'' if count == 1 else 's'}"


def json_fields(users: Users) -> dict[str, object]:
    """Describe a file's users for --json."""
    return {"had_users": users.exist, "users": users.count, "users_omitted_reason": users.omitted_reason}


def print_contents(users: Users, as_json: bool) -> None:
    """Say that a file has users, or why it lacks them."""
    if users.omitted_reason:
        subject = "the cluster's users" if users.exist else "any users that the cluster may have had"
        warn(f"the backup lacks {subject}: {escaped(users.omitted_reason.encode())}")
    elif users.count and not as_json:
        click.echo(f"the file includes {count_users(users.count)}, with password hashes")


def warn_after_merge(restored: RestoredUsers) -> None:
    """Warn of access that the operator may not expect after the users were restored."""
    if restored.kept:
        warn(f"these users already exist, and keep their current passwords and rights: {', '.join(restored.kept)}")
    if restored.allows_anonymous:
        warn("as in the backup, anonymous clients may use all keys until you run `paxoskv user require-login`")
