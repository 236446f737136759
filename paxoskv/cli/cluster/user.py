"""`paxoskv user`: manage users and their rights."""

import json
import os
import sys
from collections.abc import Callable
from typing import Any

import click

from paxoskv.cli import json_option
from paxoskv.cli.data.keys import endpoints_option, timeout_option
from paxoskv.cli.ending import run_until_sigterm
from paxoskv.cli.streams import say
from paxoskv.client.client import connect
from paxoskv.client.requests.rpc import call
from paxoskv.wire import users as wire
from paxoskv.wire.security.passwords import PASSWORD_BYTES_MAX
from paxoskv.wire.security.users import Rights

Prefixes = tuple[str, ...]
_READS = (wire.LIST, wire.IS_LOGIN_REQUIRED)


@click.group(short_help="Manage users and their rights.")
def user() -> None:
    """Manage users, and their read and write rights by key prefix.

    The first user must be an admin. From then on, every client must log in, unless you pass --allow-anonymous.

    \b
    Examples:
        paxoskv user add root --admin
        paxoskv user add shop --read shop/ --write shop/
        paxoskv user list
    """


def _check_name(context: click.Context, parameter: click.Parameter, name: str) -> str:
    if not name.isascii():
        raise click.BadParameter("a user name must be ASCII")
    return name


def _change_options[F: Callable[..., Any]](command: F) -> F:
    command = endpoints_option(timeout_option(json_option("Print the result as JSON.")(command)))
    return click.argument("name", callback=_check_name)(command)


def _rights_options[F: Callable[..., Any]](command: F) -> F:
    for right in ("write", "read"):
        text = f"The right to {right} keys with this prefix; '' means all keys. May be repeated."
        command = click.option(f"--{right}", metavar="PREFIX", multiple=True, help=text)(command)
    return click.option("--admin", is_flag=True, help="The right to use all keys and manage the cluster.")(command)


@user.command(short_help="Add a user.")
@_rights_options
@click.option(
    "--scripts",
    is_flag=True,
    help="The right to run Lua scripts, which --admin includes. Scripts run under the node's operating system account.",
)
@click.option(
    "--allow-anonymous",
    is_flag=True,
    help="With the first user: let clients without a login use all keys until `paxoskv user require-login`.",
)
@_change_options
def add(
    name: str, admin: bool, read: Prefixes, write: Prefixes, scripts: bool, allow_anonymous: bool, **options: Any
) -> None:
    """Add a user. The password comes from a prompt, or from the first line of standard input.

    \b
    Examples:
        paxoskv user add root --admin
        paxoskv user add shop --read shop/ --write shop/ < password.txt
    """
    change = wire.UserChange(name, _read_password(), _rights(admin, read, write), allow_anonymous, scripts=scripts)
    _change(wire.ADD, change, **options)


@user.command("require-login", short_help="End anonymous access.")
@endpoints_option
@timeout_option
@json_option("Print the result as JSON.")
def require_login(endpoints: str, timeout: float, as_json: bool) -> None:
    """End the access that `user add --allow-anonymous` left open, on open connections too. This cannot be undone.

    \b
    Examples:
        paxoskv user require-login
    """
    _call(endpoints, timeout, wire.REQUIRE_LOGIN, None, type(None))
    say(json.dumps({"login_required": True}) if as_json else "every client must now log in")


@user.command("list", short_help="Show users and their rights.")
@endpoints_option
@timeout_option
@json_option("Print the users as JSON.")
def list_users(endpoints: str, timeout: float, as_json: bool) -> None:
    """Show each user's rights.

    \b
    Examples:
        paxoskv user list
    """
    users = _call(endpoints, timeout, wire.LIST, None, dict[str, wire.ListedRights])
    is_login_required = _call(endpoints, timeout, wire.IS_LOGIN_REQUIRED, None, bool)
    if as_json:
        entries = [
            {
                "name": name,
                "admin": rights.admin,
                "read": _texts(rights.read),
                "write": _texts(rights.write),
                "scripts": rights.may_run_scripts,
            }
            for name, rights in users.items()
        ]
        say(json.dumps({"users": entries, "login_required": is_login_required}))
    elif not users:
        say("no users: every client has all rights")
    else:
        width = max(map(len, users))
        for name, rights in users.items():
            say(f"{name:{width}}  {_describe(rights)}")
        if not is_login_required:
            say("anonymous clients may use all keys until you run `paxoskv user require-login`")


@user.command(short_help="Remove a user.")
@_change_options
def remove(name: str, **options: Any) -> None:
    """Remove a user and log out its connections. The last admin cannot be removed.

    \b
    Examples:
        paxoskv user remove shop
    """
    _change(wire.REMOVE, wire.UserChange(name), **options)


@user.command(short_help="Change a password.")
@_change_options
def passwd(name: str, **options: Any) -> None:
    """Change your own password or, as an admin, anyone's. The user's connections are logged out.

    The new password comes from a prompt, or from the first line of standard input.

    \b
    Examples:
        paxoskv user passwd shop
    """
    _change(wire.SET_PASSWORD, wire.UserChange(name, _read_password()), **options)


@user.command(short_help="Give rights to a user.")
@_rights_options
@_change_options
def grant(name: str, admin: bool, read: Prefixes, write: Prefixes, **options: Any) -> None:
    """Give rights to a user. They also apply to open connections.

    \b
    Examples:
        paxoskv user grant shop --read config/
    """
    _change(wire.GRANT, wire.UserChange(name, rights=_required_rights(admin, read, write)), **options)


@user.command(short_help="Take rights from a user.")
@_rights_options
@_change_options
def revoke(name: str, admin: bool, read: Prefixes, write: Prefixes, **options: Any) -> None:
    """Take rights from a user and its open connections. Give each prefix exactly as it was granted.

    \b
    Examples:
        paxoskv user revoke shop --write shop/
    """
    _change(wire.REVOKE, wire.UserChange(name, rights=_required_rights(admin, read, write)), **options)


@user.command("deny-scripts", short_help="Stop a user from running Lua scripts.")
@_change_options
def deny_scripts(name: str, **options: Any) -> None:
    """Refuse a user's Lua scripts, on open connections too. MULTI and EXEC keep working.

    \b
    Examples:
        paxoskv user deny-scripts shop
    """
    _change(wire.DENY_SCRIPTS, wire.UserChange(name), **options)


@user.command("allow-scripts", short_help="Let a user run Lua scripts.")
@_change_options
def allow_scripts(name: str, **options: Any) -> None:
    """Give a user the right to run Lua scripts, on open connections too.

    Scripts run under the node's operating system account, so give this right only to users whom you trust with that.

    \b
    Examples:
        paxoskv user allow-scripts shop
    """
    _change(wire.ALLOW_SCRIPTS, wire.UserChange(name), **options)


def _rights(admin: bool, read: Prefixes, write: Prefixes) -> Rights:
    return Rights(admin, tuple(map(os.fsencode, read)), tuple(map(os.fsencode, write)))


def _required_rights(admin: bool, read: Prefixes, write: Prefixes) -> Rights:
    if not (admin or read or write):
        raise click.UsageError("give --read, --write or --admin")
    return _rights(admin, read, write)


def _texts(prefixes: tuple[bytes, ...]) -> list[str]:
    return [prefix.decode(errors="backslashreplace") for prefix in prefixes]


def _describe(rights: wire.ListedRights) -> str:
    parts = ["admin"] if rights.admin else []
    for right, prefixes in (("read", rights.read), ("write", rights.write)):
        parts += [f"{right} {prefix!r}" if prefix else f"{right} all keys" for prefix in _texts(prefixes)]
    if rights.may_run_scripts != rights.admin:
        parts.append("scripts" if rights.may_run_scripts else "no scripts")
    return ", ".join(parts) or "no rights"


def _read_password() -> str:
    try:
        if sys.stdin.isatty():
            return str(click.prompt("New password", hide_input=True, confirmation_prompt=True, err=True))
        password = sys.stdin.buffer.readline(2 * PASSWORD_BYTES_MAX).rstrip(b"\r\n").decode()
    except UnicodeError:
        raise click.UsageError("the password must be UTF-8 text") from None
    if not password:
        raise click.UsageError("give the new password on standard input")
    return password


def _change(name: str, change: wire.UserChange, endpoints: str, timeout: float, as_json: bool) -> None:
    _call(endpoints, timeout, name, change, type(None))
    result = {wire.ADD: "added", wire.REMOVE: "removed"}.get(name, "updated")
    say(json.dumps({"user": change.name, "result": result}) if as_json else f"{result} user {change.name}")


def _call[ResultT](endpoints: str, timeout: float, name: str, request: object, result_type: type[ResultT]) -> ResultT:
    async def connected() -> ResultT:
        async with connect(endpoints, timeout=timeout) as kv:
            return await call(kv, name, request, result_type, is_write=name not in _READS)

    return run_until_sigterm(connected())
