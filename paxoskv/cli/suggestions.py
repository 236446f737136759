"""Hints for an unknown command or option: one that is misspelt, or that comes from Redis, etcdctl or a shell."""

from difflib import SequenceMatcher
from typing import Final

import click

# Only names that do the same thing. The others belong in `_ADVICE`.
_OTHER_NAMES: Final = {
    "put": ("set", "write"),
    "get": ("read", "cat", "exists"),
    "delete": ("del", "rm", "remove", "unlink"),
    "scan": ("ls", "list", "keys", "range"),
    "incr": ("increment",),
    "swap": ("getset",),
    "txn": ("multi", "mget", "mset", "transaction"),
    "status": ("info", "endpoint"),
    "health": ("ping", "endpoint"),
    "backup": ("snapshot", "save"),
    "compact": ("defrag",),
    "serve": ("start", "run"),
    "user": ("auth", "role", "acl"),
    "--help": ("help",),
    "--version": ("version",),
    "--tls-ca": ("--cacert",),
    # Subcommands of `member`, `user` and `config`.
    "list": ("ls", "get", "show"),
    "remove": ("del", "delete", "rm"),
    "add": ("create",),
    "create": ("init", "new"),
}

_NEGATIONS: Final = ("no-", "in", "un")
_SCAN: Final = "To read the keys with a prefix, use `paxoskv scan PREFIX`."
_IF_ABSENT: Final = "To set a key only if it is absent, use `paxoskv put KEY VALUE --if-version 0`."
_WITH_TTL: Final = "To set a key that expires, use `paxoskv put KEY VALUE --ttl 30s`."
_JOIN: Final = "To add a node, start it with `paxoskv serve --join ADDRESS`."
# What to do instead, where a name alone would do something else. A key is the command line up to the unknown word.
_ADVICE: Final = {
    **dict.fromkeys(("get --prefix", "get --keys-only", "get --count-only", "get --from-key", "get --limit"), _SCAN),
    **dict.fromkeys(("scan --prefix", "export --prefix"), "Give the prefix as an argument, without an option."),
    **dict.fromkeys(("setnx", "put --nx", "put --absent"), _IF_ABSENT),
    **dict.fromkeys(("setex", "psetex", "lease", "put --ex", "put --px", "put --lease"), _WITH_TTL),
    **dict.fromkeys(("join", "member add", "member join"), _JOIN),
    **dict.fromkeys(("decr", "decrby"), "To subtract, give a negative amount: `paxoskv incr KEY -1`."),
    **dict.fromkeys(("pexpire", "expireat"), "`paxoskv expire KEY TIME` takes a duration, such as 500ms or 30s."),
    "pttl": "`paxoskv ttl KEY` prints the time to live in seconds.",
    "unexpire": "To remove a time to live, use `paxoskv persist KEY`.",
    "hget": "paxoskv has no hashes.",
    "unlock": "`paxoskv lock` releases its lock when its command ends.",
    "unwatch": "`paxoskv watch` runs until it is interrupted.",
    "compaction": "paxoskv keeps no history of changes to discard.",
    "member move": "`paxoskv member list` shows the progress of a move.",
}
# At 0.7, `restart` would count as a misspelling of `restore`.
_SIMILARITY_MIN: Final = 0.8
_ABBREVIATION_MIN: Final = 3


def add_hint(error: click.NoSuchCommand | click.NoSuchOption) -> bool:
    """Replace click's suggestions, and return whether there is a hint.

    click omits commands that load on demand, and would offer `get` for `set` and `--prefer` for `--prefix`.
    """
    assert error.ctx is not None
    typed = error.command_name if isinstance(error, click.NoSuchCommand) else error.option_name
    advice = find_advice(error.ctx, typed)
    if advice:
        error.message += f" {advice}"  # type: ignore[misc]
    # The constructor would filter these by their spelling.
    error.possibilities = [] if advice else find_names(error.ctx, typed)  # type: ignore[misc]
    return bool(advice or error.possibilities)


def find_advice(context: click.Context, typed: str) -> str:
    """Return a sentence about an unknown command or option, or an empty string."""
    return _ADVICE.get(typed.lower() if context.parent is None else f"{context.info_name} {typed.lower()}", "")


def find_names(context: click.Context, typed: str) -> list[str]:
    """Return the commands or options that an unknown one may stand for."""
    command, typed = context.command, typed.lower()
    options = [each for each in command.get_params(context) if isinstance(each, click.Option) and not each.hidden]
    flags = [flag for option in options for flag in option.opts + option.secondary_opts if flag.startswith("--")]
    names = command.list_commands(context) if isinstance(command, click.Group) and not typed.startswith("-") else flags
    meant = [name for name in dict.fromkeys(names + flags) if typed in (name, *_OTHER_NAMES.get(name, ()))]
    # Two dashes in common would make any two short options similar.
    return meant or [name for name in names if _is_misspelling(typed.lstrip("-"), name.lstrip("-"))]


def _is_misspelling(typed: str, name: str) -> bool:
    """Whether `typed` is `name` cut short, with one wrong letter, with its letters swapped, or otherwise close."""
    if any(typed == negation + name or name == negation + typed for negation in _NEGATIONS):
        return False
    if len(typed) >= _ABBREVIATION_MIN and (name.startswith(typed) or name.endswith(f"-{typed}")):
        return True
    if len(typed) == len(name) and (
        sum(map(str.__ne__, typed, name, strict=False)) == 1 or sorted(typed) == sorted(name)
    ):
        return True
    return SequenceMatcher(None, typed, name).ratio() >= _SIMILARITY_MIN
