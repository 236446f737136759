"""The commands that read and write keys."""

import itertools
import json
import math
import os
import shlex
import sys
from collections.abc import Callable
from typing import Any

import click

from paxoskv import sync
from paxoskv.cli import ABSENT_OR_CONFLICT, Seconds, json_option
from paxoskv.cli.data.delete_prefix import delete_prefix
from paxoskv.cli.params import ListOption, expand_home
from paxoskv.cli.streams import printing_result, warn, write_bytes
from paxoskv.cli.suggestions import find_advice, find_names
from paxoskv.client.blocking.client import BlockingClient
from paxoskv.client.nodes.credentials import CA_VARIABLE, PASSWORD_VARIABLE, USER_VARIABLE
from paxoskv.core.errors import OutOfLimits
from paxoskv.core.limits import VALUE_BYTES_CEILING
from paxoskv.core.text import value_fields
from paxoskv.core.units import parse_ttl

DEFAULT_ENDPOINTS = "127.0.0.1:7401,127.0.0.1:7402,127.0.0.1:7403"
_STDIN = "-"


def _export(context: click.Context, parameter: click.Parameter, value: str | None) -> None:
    """Pass a login option on through its variable, to every client of the command and its worker processes."""
    if value is not None:
        if value and parameter.envvar == CA_VARIABLE:
            value = str(expand_home(value))
        os.environ[str(parameter.envvar)] = value


def login_options[F: Callable[..., Any]](command: F) -> F:
    """Add --user and --tls-ca."""
    for flag, variable, metavar, text in (
        ("--tls-ca", CA_VARIABLE, "FILE", "Connect with TLS, trusting this CA certificate."),
        ("--user", USER_VARIABLE, "NAME", f"Log in as this user, with the password in {PASSWORD_VARIABLE}."),
    ):
        command = click.option(
            flag, envvar=variable, show_envvar=True, metavar=metavar, help=text, expose_value=False, callback=_export
        )(command)
    return command


def endpoints_option[F: Callable[..., Any]](command: F) -> F:
    """Add --endpoints, --user and --tls-ca."""
    return click.option(
        "--endpoints",
        cls=ListOption,
        default=DEFAULT_ENDPOINTS,
        envvar="PAXOSKV_ENDPOINTS",
        show_envvar=True,
        metavar="HOST:PORT,...",
        help="Client addresses of the nodes, or paxoskv://, tcp:// or redis:// URLs, separated by commas or "
        "whitespace.  [default: ports 7401 to 7403 of 127.0.0.1]",
    )(login_options(command))


def timeout_option[F: Callable[..., Any]](command: F) -> F:
    """Add --timeout."""
    return click.option(
        "--timeout",
        type=Seconds(min=0, min_open=True),
        default=5.0,
        envvar="PAXOSKV_TIMEOUT",
        show_envvar=True,
        show_default=True,
        metavar="SECONDS",
        help="Time limit for connecting and for each request.",
    )(command)


def connection_options[F: Callable[..., Any]](command: F) -> F:
    """Add --endpoints, --prefer, --timeout and --json."""
    prefer = click.option(
        "--prefer",
        envvar="PAXOSKV_PREFER",
        show_envvar=True,
        metavar="HOST:PORT",
        help="Send all requests to this node while it is reachable.  [default: by the cluster's routing]",
    )
    return endpoints_option(prefer(timeout_option(json_option("Print the result or error as JSON.")(command))))


class _ValueCommand(click.Command):
    """Accepts values that start with a dash, such as negative numbers, but rejects misspelt long options."""

    ignore_unknown_options = True

    def get_help_option_names(self, ctx: click.Context) -> list[str]:
        # With -h enabled, a value such as -high would print help and exit with 0.
        return ["--help"]

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        if args == ["-h"]:
            args = ["--help"]
        known = [name for parameter in self.get_params(ctx) for name in parameter.opts]
        for argument in itertools.takewhile(lambda argument: argument != "--", args):
            name = argument.partition("=")[0]
            if argument == "-h":
                raise click.UsageError("For help use --help. The value -h must follow all options and a --.", ctx)
            if name.startswith("--") and name not in known:
                if advice := find_advice(ctx, name):
                    raise click.UsageError(f"No such option {name!r}. {advice}", ctx)
                if meant := find_names(ctx, name):
                    advice = f" Did you mean {' or '.join(meant)}?"
                raise click.UsageError(
                    f"No such option {name!r}.{advice} A value that begins with -- must follow all options and a --.",
                    ctx,
                )
        try:
            rest = super().parse_args(ctx, args)
        except click.MissingParameter as error:
            if error.param is None or error.param.name == "key":
                raise
            advice = "To read a value from standard input, give - in its place."
            raise click.MissingParameter(advice, ctx, error.param) from None
        for text in (ctx.params.get("value"), ctx.params.get("suffix"), *ctx.params.get("values", ())):
            _warn_if_file_reference(text or "")
        return rest


def _warn_if_file_reference(text: str) -> None:
    """Tools such as curl read the file in @FILE. A value such as @ada that names no file gets no warning."""
    if text == "@-":
        warn("the value is the text @- itself; to read standard input, give -")
    elif text.startswith("@") and os.path.exists(path := os.path.expanduser(text[1:])):
        warn(f"the value is the text {text!r} itself; to use the file's contents, give - < {shlex.quote(path)}")


def _client(options: dict[str, Any]) -> BlockingClient:
    return sync.connect(options["endpoints"], prefer=options["prefer"], timeout=options["timeout"])


def _arguments(*texts: str) -> list[bytes]:
    """Convert arguments to their original bytes; - reads all of standard input.

    Call this before connecting, so that a slow pipe does not hold a connection open.
    """
    if texts.count(_STDIN) > 1:
        raise click.UsageError("only one argument can be read from standard input; give - once")
    # Python decoded the arguments reversibly with the file system encoding.
    encoding = sys.getfilesystemencoding()
    return [_read_stdin() if text == _STDIN else text.encode(encoding, "surrogateescape") for text in texts]


def _read_stdin() -> bytes:
    data = sys.stdin.buffer.read(VALUE_BYTES_CEILING + 1)
    if len(data) > VALUE_BYTES_CEILING:
        raise OutOfLimits(f"standard input has more than {VALUE_BYTES_CEILING} bytes, the largest possible value size")
    return data


def _print(options: dict[str, Any], fields: dict[str, Any], text: str | None = None) -> None:
    with printing_result():
        if options["as_json"]:
            click.echo(json.dumps(fields))
        elif text is not None:
            click.echo(text)


def _print_value(options: dict[str, Any], value: bytes | None, fields: dict[str, Any]) -> None:
    """Print the raw value, adding a newline only on a terminal."""
    if options["as_json"]:
        click.echo(json.dumps(value_fields(value) | fields))
    elif value is not None:
        if sys.stdout.isatty() and not value.endswith(b"\n"):
            value += b"\n"
        write_bytes(sys.stdout.buffer, value)


def _exit_absent(name: bytes, options: dict[str, Any]) -> None:
    if not options["as_json"]:
        click.echo(f"{escaped(name)} is absent", err=True)
    raise SystemExit(ABSENT_OR_CONFLICT)


class _Duration(click.ParamType[float]):
    """A time to live with an optional unit, converted to seconds."""

    name = "duration"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> float:
        try:
            return float(value) if isinstance(value, int | float) else parse_ttl(value)
        except ValueError as error:
            self.fail(str(error), param, ctx)


DURATION = _Duration()

_IF_VERSION = click.option(
    "--if-version",
    type=click.IntRange(min=0),
    metavar="VERSION",
    help="Require this version of the key. 0 requires the key to be absent.",
)


def _ttl_options[F: Callable[..., Any]](command: F) -> F:
    """Add --ttl and --keep-ttl."""
    ttl = click.option(
        "--ttl",
        type=DURATION,
        metavar="TIME",
        help="Time to live, such as 30s, 500ms, 1.5h or 7d.  [default: remove any expiry]",
    )
    return ttl(click.option("--keep-ttl", is_flag=True, help="Keep the key's current time to live.")(command))


@click.command(short_help="Print a key's value.")
@click.argument("key")
@connection_options
def get(key: str, **options: Any) -> None:
    """Print the raw value of KEY. Exits with 1 if the key is absent.

    \b
    Examples:
        paxoskv get greeting
        paxoskv get photo > photo.jpg
        paxoskv get greeting --json          # with its version
    """
    (name,) = _arguments(key)
    with _client(options) as kv:
        value, version = kv.get(name)
    _print_value(options, value, {"version": version, "found": value is not None})
    if value is None:
        _exit_absent(name, options)


@click.command(short_help="Set a key.", cls=_ValueCommand)
@click.argument("key")
@click.argument("value")
@_IF_VERSION
@_ttl_options
@connection_options
def put(key: str, value: str, if_version: int | None, ttl: float | None, keep_ttl: bool, **options: Any) -> None:
    """Set KEY to VALUE, or to standard input if VALUE is -, and print its new version.

    \b
    Examples:
        paxoskv put greeting hello
        paxoskv put photo - < photo.jpg
        paxoskv put lock mine --if-version 0  # only if the key is absent
        paxoskv put session/7 ada --ttl 30m   # expires after 30 minutes
        paxoskv put note -- --really--        # a value that begins with --
    """
    name, data = _arguments(key, value)
    with _client(options) as kv:
        version = kv.put(name, data, ttl=ttl, keep_ttl=keep_ttl, if_version=if_version)
    _print(options, {"version": version}, str(version))


@click.command(short_help="Set a key's time to live.")
@click.argument("key")
@click.argument("ttl", type=DURATION, metavar="TIME")
@_IF_VERSION
@connection_options
def expire(key: str, ttl: float, if_version: int | None, **options: Any) -> None:
    """Make KEY expire after TIME, such as 30s or 7d, and print its new version. Exits with 1 if the key is absent.

    \b
    Examples:
        paxoskv expire session/7 30m
        paxoskv expire lock 30s --if-version 269484033  # only if it is ours
    """
    (name,) = _arguments(key)
    with _client(options) as kv:
        version = kv.expire(name, ttl, if_version=if_version)
    _print_ttl_change(options, name, version)


def _print_ttl_change(options: dict[str, Any], name: bytes, version: int) -> None:
    _print(options, {"version": version, "found": version != 0}, str(version) if version else None)
    if not version:
        _exit_absent(name, options)


@click.command(short_help="Remove a key's time to live.")
@click.argument("key")
@_IF_VERSION
@connection_options
def persist(key: str, if_version: int | None, **options: Any) -> None:
    """Remove the time to live of KEY and print its new version. Exits with 1 if the key is absent.

    \b
    Examples:
        paxoskv persist session/7
    """
    (name,) = _arguments(key)
    with _client(options) as kv:
        version = kv.persist(name, if_version=if_version)
    _print_ttl_change(options, name, version)


@click.command(short_help="Print a key's remaining time to live.")
@click.argument("key")
@connection_options
def ttl(key: str, **options: Any) -> None:
    """Print the seconds until KEY expires. Exits with 1 if the key is absent or does not expire.

    \b
    Examples:
        paxoskv ttl session/7
        paxoskv ttl session/7 --json
    """
    (name,) = _arguments(key)
    with _client(options) as kv:
        seconds = kv.ttl(name)
    if seconds is not None and seconds < math.inf:
        _print(options, {"seconds": seconds, "found": True}, f"{seconds:.3f}")
        return
    _print(options, {"seconds": None, "found": seconds is not None})
    if seconds is None:
        _exit_absent(name, options)
    if not options["as_json"]:
        click.echo(f"{escaped(name)} does not expire", err=True)
    raise SystemExit(ABSENT_OR_CONFLICT)


@click.command(short_help="List keys in order.")
@click.argument("prefix", default="")
@click.option("--keys-only", is_flag=True, help="Print the keys without their values.")
@click.option("--count", "only_count", is_flag=True, help="Print only the number of keys.")
@click.option("--limit", type=click.IntRange(min=1), metavar="N", help="Maximum number of keys to print or count.")
@click.option("--start", metavar="KEY", help="Begin at this key. Give it with its prefix.")
@click.option("--after", metavar="KEY", help="Begin after this key, such as the last one of a page.")
@click.option("--end", metavar="KEY", help="Stop before this key.")
@connection_options
def scan(
    prefix: str,
    keys_only: bool,
    only_count: bool,
    limit: int | None,
    start: str | None,
    after: str | None,
    end: str | None,
    **options: Any,
) -> None:
    """List all keys, or those that start with PREFIX, in byte order. Exits with 1 if there are none.

    Each line has a key, a tab and the value. Unprintable bytes appear as \\xNN and backslashes are doubled; --json
    prints one object per line. A scan is not a snapshot, but it includes every key that exists throughout.

    \b
    Examples:
        paxoskv scan user/
        paxoskv scan user/ --keys-only --limit 10
        paxoskv scan user/ --after user/ada --limit 10   # the next page
        paxoskv scan user/ --count
        paxoskv scan --json > everything.jsonl
    """
    if start is not None and after is not None:
        raise click.UsageError("give --start or --after, not both")
    for flag, bound in (("--start", start), ("--after", after), ("--end", end)):
        if bound and not bound.startswith(prefix):
            warn(f"{flag} takes a whole key, but {bound!r} does not begin with {prefix!r}")
    if after is not None:
        start = after + "\0"
    first, last = (None if bound is None else os.fsencode(bound) for bound in (start, end))
    count = 0
    with _client(options) as kv:
        found = kv.scan(os.fsencode(prefix), start=first, end=last, keys_only=keys_only or only_count, limit=limit)
        for key, value, version in found:
            count += 1
            if only_count:
                continue
            if options["as_json"]:
                fields = {} if keys_only else value_fields(value)
                click.echo(json.dumps(value_fields(key, "key") | fields | {"version": version}))
            else:
                click.echo(escaped(key) if value is None else f"{escaped(key)}\t{escaped(value)}")
    if only_count:
        _print(options, {"count": count}, str(count))
    if not count:
        if not options["as_json"]:
            in_range = f"no key is in that range{_note_on_pattern(prefix)}"
            click.echo(describe_no_keys(prefix) if first is last is None else in_range, err=True)
        raise SystemExit(ABSENT_OR_CONFLICT)


def describe_no_keys(prefix: str) -> str:
    """Say that no key has the prefix."""
    return f"no key begins with {prefix!r}{_note_on_pattern(prefix)}" if prefix else "there are no keys"


def _note_on_pattern(prefix: str) -> str:
    wildcard = next((each for each in prefix if each in "*?["), None)
    return f"; the argument is a prefix, not a pattern, so {wildcard} matches only itself" if wildcard else ""


def escaped(data: bytes) -> str:
    """Escape unprintable bytes and backslashes, giving one unambiguous line."""
    return "".join(map(_escape_character, data.decode(errors="surrogateescape")))


def _escape_character(character: str) -> str:
    if character == "\\":
        return "\\\\"
    if character.isprintable():
        return character
    return "".join([f"\\x{byte:02x}" for byte in character.encode(errors="surrogateescape")])


@click.command(short_help="Delete a key, or all keys with a prefix.")
@click.argument("key", required=False)
@click.option("--prefix", "is_prefix", is_flag=True, help="Delete every key that starts with KEY, and print how many.")
@click.option("--all-keys", is_flag=True, help="Allow an empty prefix, which deletes every key in the cluster.")
@_IF_VERSION
@click.option("--if-value", metavar="VALUE", help="Require this value of the key. - reads it from standard input.")
@connection_options
def delete(
    key: str | None, is_prefix: bool, all_keys: bool, if_version: int | None, if_value: str | None, **options: Any
) -> None:
    """Delete KEY, or with --prefix all keys that start with it. Exits with 1 if there is no such key.

    A prefix is deleted key by key, not atomically. After an error or Ctrl-C, the command says how many keys it has
    deleted, and can be repeated.

    \b
    Examples:
        paxoskv delete greeting
        paxoskv delete lock --if-version 269484033   # only if it is still ours
        paxoskv delete --prefix session/
        paxoskv delete --prefix '' --all-keys        # empty the cluster
    """
    if all_keys and not is_prefix:
        raise click.UsageError("--all-keys needs --prefix")
    if key is None and not all_keys:
        raise click.UsageError("Missing argument 'KEY'.")
    if if_version is not None and if_value is not None:
        raise click.UsageError("give --if-version or --if-value, not both")
    name, expected = _arguments(key or "", if_value or "")
    if is_prefix:
        if if_version is not None or if_value is not None:
            flag = "--if-version" if if_value is None else "--if-value"
            raise click.UsageError(f"{flag} applies to one key, not to --prefix")
        if not name and not all_keys:
            raise click.UsageError("an empty prefix would delete every key; add --all-keys if you mean that")
        count = delete_prefix(name, options)
        _print(options, {"deleted": count}, str(count))
        if not count:
            if not options["as_json"]:
                none = f"no key begins with '{escaped(name)}'{_note_on_pattern(os.fsdecode(name))}"
                click.echo(none if name else "there are no keys", err=True)
            raise SystemExit(ABSENT_OR_CONFLICT)
        return
    with _client(options) as kv:
        found = kv.delete(name, if_version=if_version) if if_value is None else kv.delete(name, if_value=expected)
    _print(options, {"version": 0, "found": found})
    if not found:
        _exit_absent(name, options)


@click.command(short_help="Compare and set a value.", cls=_ValueCommand)
@click.argument("key")
@click.argument("values", nargs=-1, required=True, metavar="EXPECTED VALUE")
@click.option("--absent", is_flag=True, help="Require KEY to be absent. Omit EXPECTED.")
@_ttl_options
@connection_options
def cas(key: str, values: tuple[str, ...], absent: bool, ttl: float | None, keep_ttl: bool, **options: Any) -> None:
    """Set KEY to VALUE if its value is EXPECTED, and print the new version. Otherwise exit with 1.

    One argument may be -, which reads standard input.

    \b
    Examples:
        paxoskv cas state idle running
        paxoskv cas state running --absent
        paxoskv cas session/7 ada bob --keep-ttl    # keep the current expiry
    """
    if len(values) != (1 if absent else 2):
        raise click.UsageError("give KEY EXPECTED VALUE, or KEY VALUE --absent")
    name, *expected, value = _arguments(key, *values)
    with _client(options) as kv:
        version = kv.cas(name, None if absent else expected[0], value, ttl=ttl, keep_ttl=keep_ttl)
    _print(options, {"version": version}, str(version))


@click.command(short_help="Increment an integer.", cls=_ValueCommand)
@click.argument("key")
@click.argument("by", type=int, default=1)
@click.option("--ttl", type=DURATION, metavar="TIME", help="Set a new time to live.  [default: keep the current one]")
@connection_options
def incr(key: str, by: int, ttl: float | None, **options: Any) -> None:
    """Add BY (default 1, may be negative) to the integer in KEY and print the result.

    An absent key counts as 0. If the value or the result is not a signed 64-bit decimal integer, the key is unchanged
    and the exit code is 3.

    \b
    Examples:
        paxoskv incr visits
        paxoskv incr stock -3
        paxoskv incr "hits/$(date +%H:%M)" --ttl 2m
    """
    (name,) = _arguments(key)
    with _client(options) as kv:
        number, version = kv.incr(name, by, ttl=ttl)
    _print(options, {"value": number, "version": version}, str(number))


@click.command(short_help="Append to a value.", cls=_ValueCommand)
@click.argument("key")
@click.argument("suffix")
@connection_options
def append(key: str, suffix: str, **options: Any) -> None:
    """Append SUFFIX, or standard input if it is -, to the value of KEY, and print the new length in bytes.

    An absent key counts as empty.

    \b
    Examples:
        paxoskv append log 'one more line'
        date | paxoskv append log -
    """
    name, data = _arguments(key, suffix)
    with _client(options) as kv:
        length, version = kv.append(name, data)
    _print(options, {"length": length, "version": version}, str(length))


@click.command(short_help="Set a key and print its previous value.", cls=_ValueCommand)
@click.argument("key")
@click.argument("value")
@_ttl_options
@connection_options
def swap(key: str, value: str, ttl: float | None, keep_ttl: bool, **options: Any) -> None:
    """Set KEY to VALUE, or to standard input if VALUE is -, and print the raw previous value.

    Prints nothing if the key was absent. Use --json to distinguish that from an empty value.

    \b
    Examples:
        paxoskv swap owner me
        paxoskv swap photo - < new.jpg > old.jpg
    """
    name, data = _arguments(key, value)
    with _client(options) as kv:
        old, version = kv.swap(name, data, ttl=ttl, keep_ttl=keep_ttl)
    with printing_result():
        _print_value(options, old, {"version": version, "found": old is not None})
