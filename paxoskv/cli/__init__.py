"""The command line. Commands are imported when they are called, so that `paxoskv get` need not load the server."""

import atexit
import gc
import importlib
import itertools
import json
import keyword
import math
import os
import shlex
import shutil
import sys
import traceback
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Any, NoReturn

import click

from paxoskv.cli.streams import ignore_output_errors, output_errors, repair_standard_streams, say
from paxoskv.core.build import COMPILED
from paxoskv.core.errors import BadRequest, ConditionFailed, ConfigurationError, PaxosKVError
from paxoskv.core.text import value_fields
from paxoskv.core.units import DURATION_EXAMPLES, parse_duration

if TYPE_CHECKING:
    from rich.console import Console


# Exit codes; 0 is success.
ABSENT_OR_CONFLICT = 1
BAD_USAGE = 2
DEFINITE_ERROR = 3
OUTCOME_UNKNOWN = 4
# Conventional codes: EX_SOFTWARE and 128 + SIGINT.
DEFECT = 70
INTERRUPTED = 130
_AS_JSON = "paxoskv.json"
_JSON_VARIABLE = "PAXOSKV_JSON"
_TRUE_WORDS = ("1", "on", "t", "true", "y", "yes")  # The values that click reads as true.
# Longer values are left out of error messages.
_SHOWN_BYTES_MAX = 60

_DATA_COMMANDS = ("get", "put", "delete", "cas", "incr", "append", "swap", "expire", "persist", "ttl", "scan")
_BACKUP_COMMANDS = ("backup", "restore", "salvage", "compact")
_MODULES = {
    **dict.fromkeys(_DATA_COMMANDS, "data.keys"),
    **dict.fromkeys(_BACKUP_COMMANDS, "cluster.backup"),
    **{name: f"data.{name}" for name in ("txn", "watch", "lock", "export")},
    **{name: f"cluster.{name}" for name in ("cluster", "config", "serve", "status", "health", "member", "raft")},
    **{name: f"cluster.{name}" for name in ("certs", "user", "gateway", "host")},
    **{name: f"lab.{name}" for name in ("demo", "bench", "compare", "verify", "simulate", "explore", "film")},
    "check": "check",
    "import": "data.import_",
}
# Each command's `short_help`, repeated here so that `paxoskv --help` need not import the commands.
_SECTIONS = {
    "Run a cluster": {
        "cluster": "Run a whole cluster on this machine.",
        "config": "Write a cluster.toml for a list of hosts, edit it or check it.",
        "host": "Run all nodes of this host, one for each core to use.",
        "serve": "Run one node of a cluster.",
        "gateway": "Serve Redis and HTTP clients without stalls.",
        "status": "Show the state of each node.",
        "health": "Check that all keys have a quorum, and list problems.",
        "member": "List and change members, the replica count or the routing.",
        "raft": "Administer a cluster in Raft mode.",
    },
    "Read and write keys": {
        "get": "Print a key's value.",
        "put": "Set a key.",
        "delete": "Delete a key, or all keys with a prefix.",
        "cas": "Compare and set a value.",
        "incr": "Increment an integer.",
        "append": "Append to a value.",
        "swap": "Set a key and print its previous value.",
        "expire": "Set a key's time to live.",
        "persist": "Remove a key's time to live.",
        "ttl": "Print a key's remaining time to live.",
        "scan": "List keys in order.",
        "txn": "Run a transaction over several keys.",
        "watch": "Print a key's changes, or run a command on each.",
        "lock": "Run a command while holding a lock.",
        "export": "Write the keys with a prefix as JSON Lines.",
        "import": "Load keys from JSON Lines.",
    },
    "Secure a cluster": {
        "certs": "Create a CA and TLS certificates for nodes.",
        "user": "Manage users and their rights.",
    },
    "Back up and recover": {
        "backup": "Save every key to a file.",
        "restore": "Load a backup into an empty cluster.",
        "salvage": "Make a backup from surviving data directories.",
        "compact": "Return free disk space to the file system.",
    },
    "Test and measure": {
        "demo": "Pause and kill nodes under load, and count lost writes.",
        "bench": "Measure throughput and latency.",
        "compare": "Benchmark Paxos mode against Raft mode.",
        "verify": "Check a live cluster for linearizability under faults.",
        "check": "Check recorded histories for linearizability or isolation.",
    },
    "Study the protocols": {
        "simulate": "Run deterministic simulations with injected faults.",
        "explore": "Model-check every interleaving of a few operations.",
        "film": "Render a trace as an HTML animation.",
    },
}
_COMMANDS = {name: f"paxoskv.cli.{_MODULES[name]}" for names in _SECTIONS.values() for name in names}
# Interrupting these commands cannot leave a write in doubt.
_READ_ONLY = {"get", "ttl", "scan", "status", "health", "watch", "backup", "compact", "export"}
_OFFLINE = {"simulate", "explore", "check", "film", "salvage", "certs", "config", "compare"}


class _Group(click.Group):
    """Loads commands on demand, and maps errors to messages, JSON and exit codes."""

    def list_commands(self, ctx: click.Context) -> list[str]:
        return list(_COMMANDS)

    def get_command(self, ctx: click.Context, name: str) -> click.Command | None:
        module = _COMMANDS.get(name)
        if module is None:
            return None
        command: click.Command = getattr(
            importlib.import_module(module), f"{name}_" if keyword.iskeyword(name) else name
        )
        return command

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        width = max(map(len, _COMMANDS))
        for title, summaries in _SECTIONS.items():
            with formatter.section(title):
                formatter.write_dl([(name.ljust(width), summary) for name, summary in summaries.items()])

    def main(self, *args: Any, **options: Any) -> Any:
        """Run a command and keep its exit code even if output fails. Scripts rely on 1 meaning no change."""
        repair_standard_streams()
        # Skip the garbage collection at exit, which takes a fifth of a short command's time.
        atexit.register(gc.freeze)
        try:
            # In this mode click returns the exit code of --help and --version.
            options["standalone_mode"] = False
            code: str | int | None = super().main(*args, **options) or 0
        except SystemExit as error:
            code = error.code
        except click.ClickException as error:
            with ignore_output_errors():
                error.show()
            code = error.exit_code
        except click.Abort:
            code = INTERRUPTED
        for stream in (sys.stdout, sys.stderr):
            # Python would exit with 120 if its own final flush failed.
            with ignore_output_errors():
                stream.flush()
        sys.exit(code)

    def make_context(self, *args: Any, **options: Any) -> click.Context:
        with output_errors():
            return super().make_context(*args, **options)

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        # Detect --json before parsing, so that usage errors are also reported as JSON.
        ctx.meta[_AS_JSON] = "--json" in itertools.takewhile(lambda arg: arg != "--", args) or (
            os.environ.get(_JSON_VARIABLE, "").strip().lower() in _TRUE_WORDS
        )
        try:
            return super().parse_args(ctx, args)
        except click.UsageError as error:
            if isinstance(error, click.NoSuchOption) and not _add_hint(error):
                error.message += " Put a command's options after its name."  # type: ignore[misc]
            if ctx.meta[_AS_JSON]:
                _print_error("bad-usage", error.format_message())
            raise

    def invoke(self, ctx: click.Context) -> object:
        with output_errors():
            return self._invoke(ctx)

    def _invoke(self, ctx: click.Context) -> object:
        as_json: bool = ctx.meta[_AS_JSON]
        try:
            return super().invoke(ctx)
        except PaxosKVError as error:
            report(error, as_json)
            raise SystemExit(exit_code(error)) from None
        except click.UsageError as error:
            if isinstance(error, click.NoSuchCommand | click.NoSuchOption):
                _add_hint(error)
            if as_json:
                _print_error("bad-usage", error.format_message())
            raise
        except Interrupted as interrupt:
            _fail(INTERRUPTED, "interrupted", str(interrupt), as_json, definite=True)
        except KeyboardInterrupt:
            if ctx.invoked_subcommand in _OFFLINE:
                _fail(INTERRUPTED, "interrupted", "the command did not finish", as_json, definite=True)
            if ctx.invoked_subcommand in _READ_ONLY:
                _fail(INTERRUPTED, "interrupted", "no key was changed", as_json, definite=True)
            _fail(INTERRUPTED, "interrupted", "operations in flight may or may not have happened", as_json)
        except OSError as error:
            if as_json and not isinstance(error, BrokenPipeError):
                _print_error("io", f"something could not be read or written: {error.strerror or error}", False)
            raise
        except click.ClickException, click.Abort, click.exceptions.Exit:
            raise
        except Exception:
            # Python would exit with 1, which scripts read as an absent key.
            with ignore_output_errors():
                traceback.print_exc()
            _fail(DEFECT, "defect", "this is a bug in paxoskv; please report it with the lines above", as_json)


def _fail(code: int, name: str, message: str, as_json: bool, *, definite: bool = False) -> NoReturn:
    if as_json:
        _print_error(name, message, definite)
    say(f"{name}: {message}", err=True)
    raise SystemExit(code) from None


def _print_error(code: str, message: str, definite: bool = True) -> None:
    say(json.dumps({"error": code, "definite": definite, "message": message}))


def json_option[F: Callable[..., Any]](help_text: str) -> Callable[[F], F]:
    """Add --json, which also decides how errors are reported."""
    return click.option("--json", "as_json", is_flag=True, envvar=_JSON_VARIABLE, help=help_text)


def is_given(name: str) -> bool:
    """Whether the parameter was set by a flag or an environment variable."""
    source = click.get_current_context().get_parameter_source(name)
    return source is not None and source.name not in ("DEFAULT", "DEFAULT_MAP")


def check_writable(context: click.Context, parameter: click.Parameter, path: Path | None) -> Path | None:
    """Option callback that rejects an unwritable output path before any work is done."""
    if path is not None:
        if str(path) == "-":
            raise click.BadParameter("this is written to a file, not to standard output; give its name")
        folder = path.absolute().parent
        if not folder.is_dir():
            raise click.BadParameter(f"there is no directory {folder}")
        if not os.access(path if path.exists() else folder, os.W_OK):
            raise click.BadParameter(f"{path} cannot be written")
    return path


def make_console(*, stderr: bool = False) -> Console:
    """Create a rich console that propagates BrokenPipeError instead of exiting with 1."""
    from rich.console import Console

    class PipeAwareConsole(Console):
        def on_broken_pipe(self) -> None:
            raise

    return PipeAwareConsole(stderr=stderr)


class Interrupted(KeyboardInterrupt):
    """An interrupt whose outcome the command knows. The message states it."""


class Number(click.FloatRange):
    """A finite number within optional bounds."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        found = super().convert(value, param, ctx)
        if not math.isfinite(found):
            self.fail(f"{value!r} is not a finite number", param, ctx)
        return found

    def _describe_range(self) -> str:
        # click would describe an unbounded range as x<=None.
        return "" if self.min is None and self.max is None else super()._describe_range()


class Seconds(Number):
    """A number of seconds within optional bounds, or a duration with a unit."""

    name = "duration"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        try:
            float(value)
        except ValueError:
            if (seconds := parse_duration(value)) is None:
                self.fail(
                    f"{value!r} is not a number of seconds, or a duration such as {DURATION_EXAMPLES}", param, ctx
                )
            value = seconds
        return super().convert(value, param, ctx)


def make_folder(out: Path, option: str, mode: int = 0o777) -> None:
    """Create a report directory and check that it is writable, before any work is done."""
    try:
        out.mkdir(mode=mode, parents=True, exist_ok=True)
        writable = os.access(out, os.W_OK | os.X_OK)
    except OSError:
        writable = False
    if not writable:
        raise ConfigurationError(
            f"the report cannot be written to {out}: it is not a writable directory; give {option}"
        )


def _add_hint(error: click.NoSuchCommand | click.NoSuchOption) -> bool:
    # Every command starts by importing this module, and only a mistyped one needs the hints.
    from paxoskv.cli.suggestions import add_hint

    return add_hint(error)


def check_asserts() -> None:
    """Refuse to run with assertions disabled, because they enforce the engine's invariants."""
    if not __debug__:
        raise ConfigurationError("paxoskv refuses to run under python -O: its invariants are asserts; drop the -O")


def exit_code(error: PaxosKVError) -> int:
    """Return the exit code for an error."""
    if not error.definite:
        return OUTCOME_UNKNOWN
    # Exclude subclasses such as NotAnInteger: a script that retries on 1 would loop forever.
    if type(error) is ConditionFailed:
        return ABSENT_OR_CONFLICT
    if type(error) is BadRequest or isinstance(error, ConfigurationError):
        return BAD_USAGE
    return DEFINITE_ERROR


def report(error: PaxosKVError, as_json: bool) -> None:
    """Print the error on standard error, and with --json also as an object on standard output."""
    message = str(error)
    if isinstance(error, ConditionFailed):
        if as_json:
            fields = {"error": error.code, "definite": True, "message": message}
            if error.key is not None:
                fields |= {"action": error.action} | value_fields(error.key, "key")
            say(json.dumps(fields | value_fields(error.value) | {"version": error.version}))
        elif error.value is not None and len(error.value) <= _SHOWN_BYTES_MAX:
            message += f"; its value is {ascii(error.value)[1:]}"
    elif as_json:
        _print_error(error.code, message, error.definite)
    say(f"{error.code}: {message}", err=True)


def format_command(*arguments: str) -> str:
    """Return a paxoskv command line that can be pasted into another shell."""
    program = sys.argv[0]
    if os.path.basename(program) == "__main__.py":
        words = [sys.executable, "-m", "paxoskv"]
    elif (found := shutil.which("paxoskv")) and os.path.realpath(found) == os.path.realpath(program):
        words = ["paxoskv"]
    else:
        words = [os.path.abspath(program)]
    return shlex.join([*words, *arguments])


@click.command(
    cls=_Group,
    context_settings={"help_option_names": ["-h", "--help"]},
    epilog="""Every command has --help with examples, and --json for scripts.

    \b
    Exit codes:
        0    success
        1    key absent or condition failed; nothing changed
        2    invalid command line or configuration
        3    definite failure; the operation had no effect
        4    outcome unknown; the operation may have taken effect
        70   internal error, or disk failure on a node
        74   I/O error on a file or standard stream
        130  interrupted; a write in flight may have taken effect
        141  the reader of standard output closed the pipe

    Some commands give codes 1, 3 and 4 a meaning of their own, which their --help states.
    """,
)
@click.version_option(
    package_name="paxoskv",
    prog_name="paxoskv",
    message="%(prog)s, version %(version)s" + (" (compiled)" if COMPILED else ""),
)
def main() -> None:
    """A durable key-value store in which every key is its own Paxos register. Any node accepts any write.

    \b
    Quick start:
        paxoskv demo                            # watch a cluster survive faults
        paxoskv cluster --nodes 3 --dir ./data  # run one on this machine
    and then, in another shell:
        paxoskv put greeting hello
        paxoskv get greeting
        paxoskv status

    Commands go to the nodes named by --endpoints or PAXOSKV_ENDPOINTS, by default 127.0.0.1:7401, 7402 and 7403.
    A KEY or VALUE of - is read from standard input, as raw bytes.
    """
