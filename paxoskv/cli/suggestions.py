"""Suggests a command for a name that is misspelt, or that Redis, etcdctl or a shell uses for the same thing."""

from difflib import get_close_matches
from typing import Final

import click

_OTHER_NAMES: Final = {
    "put": ("set", "setex", "setnx", "write"),
    "get": ("read", "cat", "exists"),
    "delete": ("del", "rm", "remove", "unlink"),
    "scan": ("ls", "list", "keys", "range"),
    "incr": ("decr", "decrby", "increment"),
    "swap": ("getset",),
    "txn": ("multi", "mget", "mset", "transaction"),
    "lock": ("lease",),
    "status": ("info", "endpoint"),
    "health": ("ping",),
    "backup": ("snapshot", "save"),
    "compact": ("defrag",),
    "serve": ("start", "run"),
    "user": ("auth", "role", "acl"),
    "--help": ("help",),
    "--version": ("version",),
    # Subcommands of `member`, `user` and `config`.
    "list": ("ls", "get", "show"),
    "remove": ("del", "delete", "rm"),
    "add": ("create",),
    "create": ("init", "new"),
}


def suggest_commands(error: click.NoSuchCommand) -> None:
    """Replace click's suggestions, which omit commands that load on demand and would offer `get` for `set`."""
    context, typed = error.ctx, error.command_name.lower()
    assert context is not None
    assert isinstance(context.command, click.Group)
    commands = context.command.list_commands(context)
    flags = [flag for parameter in context.command.get_params(context) for flag in parameter.opts]
    meant = [name for name in commands + flags if typed in (name, *_OTHER_NAMES.get(name, ()))]
    # The constructor would filter these by their spelling.
    error.possibilities = meant or get_close_matches(typed, commands, cutoff=0.65)  # type: ignore[misc]
