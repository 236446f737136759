"""The command table, and the types and helpers that handlers share."""

from collections.abc import Callable, Coroutine, Sequence
from dataclasses import dataclass, field
from typing import Final, final

from paxoskv.core import errors, operations
from paxoskv.core.numbers import parse_integer
from paxoskv.core.operations import Operation
from paxoskv.core.results import Result
from paxoskv.core.transaction import KEYS_MAX
from paxoskv.frontends.redis import replies
from paxoskv.frontends.redis.atomic.job import PresenceGet
from paxoskv.frontends.redis.backlog import NOT_ARRIVED, Arrival
from paxoskv.frontends.redis.session import Session
from paxoskv.transactions.results import KEY_BUSY

Arguments = list[bytes]
"""A command's arguments, without its name."""
Finish = Callable[[list[Result], int], "bytes | Plan"]
"""Takes the results of one round and the protocol version. Returns the reply or the next round."""

NOT_AN_INTEGER: Final = "ERR value is not an integer or out of range"
SYNTAX_ERROR: Final = "ERR syntax error"
REPLY_BYTES_MAX: Final = 64 * 1024 * 1024
REPLY_TOO_LARGE: Final = f"ERR the reply exceeds the limit of {REPLY_BYTES_MAX} bytes; request fewer keys"
WINDOW: Final = 1024
"""Maximum operations in flight for one command. All must finish within the operation timeout."""
WINDOW_LARGE: Final = 256
"""Replaces `WINDOW` for operations whose results may be large."""
TOO_LONG: Final = "ERR string exceeds maximum allowed size (proto-max-bulk-len)"


ONE_KEY: Final = (1, 1, 1)
TWO_KEYS: Final = (1, 2, 1)
"""A source and a destination."""
NO_KEY: Final = (0, 0, 0)
ALL_KEYS: Final = (1, -1, 1)


class CommandError(Exception):
    """A command is refused. The message is the error reply, including its code."""


class UnknownCommand(CommandError):
    """Redis may have this command or subcommand, but paxoskv does not."""


class CommandCall:
    """A started command whose reply has not been sent."""

    __slots__ = ("arrival", "protocol", "reply", "silent")

    def __init__(self, reply: bytes | None = None) -> None:
        self.reply = reply
        """None until the call finishes."""
        self.protocol = 2
        self.silent = False
        """Whether CLIENT REPLY suppresses the reply."""
        self.arrival: Arrival = NOT_ARRIVED


class KeyCall(CommandCall):
    """A call that reads or writes keys, and so waits for its turn (`order`)."""

    __slots__ = ("deadline", "is_compound", "keys", "line", "writes")

    def __init__(self, keys: Sequence[bytes], writes: bool) -> None:
        super().__init__()
        self.keys = keys
        """Empty for a command over all keys, or very many."""
        self.writes = writes
        self.is_compound = False
        """Whether only a batch can run it: it is a job, or atomic over several keys."""
        self.line = b""
        self.deadline = 0.0
        """When the operations that the call has in flight time out, or 0 while it waits."""

    def batch_operations(self) -> Sequence[Operation]:
        """Return what a call that has not started would add to a batch, or nothing if it cannot join one."""
        raise NotImplementedError


@final
class SingleCall(KeyCall):
    """A call with one operation, which may be a job. `finish` turns a successful result into the reply."""

    __slots__ = ("finish", "kind", "operation", "uses_version")

    def __init__(self, operation: Operation, finish: Callable[[Result, int], bytes]) -> None:
        super().__init__((operation.key,), operation.kind != operations.GET)
        self.kind = operation.kind
        self.operation = operation
        self.finish = finish
        self.uses_version = False
        """Whether the command compares or returns its key's version, which an uncommitted value does not have."""

    def batch_operations(self) -> Sequence[Operation]:
        return () if self.uses_version else (self.operation,)


@final
class Plan(KeyCall):
    """A call that runs in one or more rounds, each a list of concurrent operations."""

    __slots__ = ("built_bytes", "finish", "is_first_round", "left", "operations", "results", "round_keys")

    def __init__(self, operations: list[Operation], finish: Finish) -> None:
        super().__init__((), False)
        self.operations = operations
        self.is_first_round = True
        self.finish = finish
        self.round_keys: list[bytes] = []
        """The key of each operation of the current round."""
        self.results: list[Result] = []
        self.left = 0
        """How many of the results are missing."""
        self.built_bytes: Callable[[], int] | None = None
        """For a read whose reply grows with each round: returns its size so far. It applies to later rounds too."""

    def batch_operations(self) -> Sequence[Operation]:
        return self.operations if self.is_compound else ()


@final
class AsyncCall(CommandCall):
    """A call whose reply a coroutine computes, such as a login. Later commands wait for it."""

    __slots__ = ("coroutine",)

    def __init__(self, coroutine: Coroutine[None, None, bytes]) -> None:
        super().__init__()
        self.coroutine = coroutine


Handler = Callable[[Session, Arguments], "bytes | SingleCall | Plan | AsyncCall"]


@dataclass(slots=True, eq=False)
class Command:
    """One command or subcommand, as COMMAND shows it."""

    name: str
    arity: int
    """Number of arguments, including the name. A negative number is a minimum."""
    flags: tuple[str, ...]
    first_key: int
    last_key: int
    key_step: int
    group: str
    since: str
    summary: str
    syntax: str
    """The arguments, in the notation of the `syntax` module."""
    handler: Handler
    subcommands: dict[str, Command] = field(default_factory=dict)
    words: int = field(init=False)
    """Number of words in the name: 2 for a subcommand."""
    covers_all: bool = field(init=False)
    """Whether the command reads or writes the whole keyspace."""
    only_key: int = field(init=False)
    """Position of the key if the command always has exactly one, otherwise 0."""

    def __post_init__(self) -> None:
        self.words = self.name.count("|") + 1
        self.covers_all = not self.first_key and ("readonly" in self.flags or "write" in self.flags)
        self.only_key = self.first_key if self.first_key == self.last_key < abs(self.arity) else 0

    def keys(self, arguments: Arguments) -> Sequence[bytes]:
        """The keys among the arguments."""
        if not self.first_key:
            return ()
        first = self.first_key - self.words
        if self.has_movable_keys:
            count = parse_integer(arguments[first - 1]) or 0
            return arguments[first : first + count] if 0 < count <= len(arguments) - first else ()
        last = self.last_key - self.words + 1 if self.last_key > 0 else None
        return arguments[first : last : self.key_step]

    def written(self, keys: Sequence[bytes]) -> Sequence[bytes]:
        """Those of the command's keys that need the write right."""
        return () if "write" not in self.flags else keys[1:] if self.name == "copy" else keys

    def fits(self, count: int) -> bool:
        """Whether `count` arguments, including the name, satisfy the arity."""
        return count == self.arity if self.arity > 0 else count >= -self.arity

    @property
    def accesses_data(self) -> bool:
        """Whether the command reads or writes keys."""
        return bool(self.first_key) or self.covers_all

    @property
    def has_destination(self) -> bool:
        """Whether the command's keys are a source and a destination."""
        return self.last_key > self.first_key

    @property
    def has_movable_keys(self) -> bool:
        """Whether an argument gives the number of keys, as in EVAL."""
        return "movablekeys" in self.flags

    @property
    def categories(self) -> list[str]:
        """The command's Redis ACL categories."""
        flags, parent = self.flags, self.name.partition("|")[0]
        has_fixed_keys = bool(self.first_key) and not self.has_movable_keys
        about_keys = has_fixed_keys or self.covers_all or self.name == "object|help"
        found = {
            "keyspace": about_keys and self.group not in ("string", "scripting", "transactions"),
            "read": "readonly" in flags and not self.has_movable_keys,
            "write": "write" in flags,
            "string": self.group == "string",
            "admin": "admin" in flags or self.name == "role",
            "fast": "fast" in flags,
            "slow": "fast" not in flags,
            "dangerous": "admin" in flags or self.name in ("flushall", "flushdb", "info", "keys", "role"),
            "scripting": self.group == "scripting" and self.name not in ("script", "function"),
            "transaction": self.group == "transactions",
            "connection": (self.group == "connection" or parent in ("command", "readonly", "readwrite"))
            and self.name != "client",
        }
        return [name for name, holds in found.items() if holds]


TABLE: Final[dict[str, Command]] = {}
_BY_RAW_NAME: Final[dict[bytes, Command]] = {}
"""Commands without subcommands, by their lower-case and upper-case names."""


def command(
    name: str,
    arity: int,
    flags: str,
    keys: tuple[int, int, int],
    group: str,
    since: str,
    summary: str,
    syntax: str = "",
) -> Callable[[Handler], Handler]:
    """Register a handler. The name "client|id" means the subcommand ID of CLIENT."""

    def register(handler: Handler) -> Handler:
        parent, _, own = name.rpartition("|")
        siblings = TABLE[parent].subcommands if parent else TABLE
        assert own not in siblings
        siblings[own] = Command(name, arity, tuple(flags.split()), *keys, group, since, summary, syntax, handler)
        if not parent:
            _BY_RAW_NAME[name.encode()] = _BY_RAW_NAME[name.upper().encode()] = siblings[own]
        return handler

    return register


def container(
    name: str,
    group: str,
    since: str,
    summary: str,
    help_since: str = "5.0.0",
    default: Handler | None = None,
    check: Callable[[Session], object] = bool,
) -> None:
    """Register a command with subcommands, and its HELP.

    `default` handles a call without a subcommand. `check` raises CommandError if the host does not offer the command.
    """

    def require_subcommand(session: Session, arguments: Arguments) -> bytes:
        raise CommandError(arity_error(name))

    def help_(session: Session, arguments: Arguments) -> bytes:
        check(session)
        lines = [f"{name.upper()} <subcommand> [<arg> [value] [opt] ...]. Subcommands are:"]
        subcommands = TABLE[name].subcommands
        for each, found in [*[*subcommands.items()][1:], ("help", subcommands["help"])]:
            lines += [f"{each.upper()} {found.syntax}".rstrip(), "    " + found.summary]
        return replies.array([replies.simple(line) for line in lines])

    TABLE[name] = Command(
        name,
        -1 if default else -2,
        ("loading", "stale") if default else (),
        *NO_KEY,
        group,
        since,
        summary,
        "",
        default or require_subcommand,
    )
    command(f"{name}|help", 2, "loading stale", NO_KEY, group, help_since, "Prints this help.")(help_)


_NO_PUBSUB: Final = "paxoskv has no pub/sub"
_REFUSED: Final = {
    "subscribe": _NO_PUBSUB,
    "psubscribe": _NO_PUBSUB,
    "publish": _NO_PUBSUB,
    "swapdb": "only database 0 exists",
    "move": "only database 0 exists",
    "monitor": "use paxoskv status to see a node's activity",
}


def find(arguments: Sequence[bytes]) -> Command:
    """Look up a command and check its arity. Raises CommandError."""
    found = _BY_RAW_NAME.get(arguments[0])
    count = len(arguments)
    if found is not None and (count == found.arity or -count <= found.arity < 0):
        return found
    found = look_up(arguments)
    if not found.fits(count):
        raise CommandError(arity_error(found.name))
    return found


def look_up(arguments: Sequence[bytes]) -> Command:
    """Look up a command without checking its arity. Raises CommandError."""
    name = arguments[0].decode("latin-1").lower()
    found = TABLE.get(name)
    if found is None:
        if name in _REFUSED:
            raise UnknownCommand(f"ERR {name.upper()} is not supported: {_REFUSED[name]}")
        raise UnknownCommand(_unknown(arguments))
    if found.subcommands and len(arguments) > 1:
        own = arguments[1].decode("latin-1").lower()
        if own not in found.subcommands:
            raise UnknownCommand(f"ERR unknown subcommand '{printable(arguments[1], 128)}'. Try {name.upper()} HELP.")
        found = found.subcommands[own]
    return found


def name_of(arguments: Sequence[bytes]) -> str:
    """Return the name of a command for which `look_up` has raised UnknownCommand, with its subcommand if it has one."""
    name = printable(arguments[0], 128)
    return f"{name} {printable(arguments[1], 128)}" if name.lower() in TABLE and len(arguments) > 1 else name


def _unknown(arguments: Sequence[bytes]) -> str:
    beginning = ""
    for argument in arguments[1:]:
        if len(beginning) >= 128:
            break
        beginning += f"'{printable(argument, 128 - len(beginning))}' "
    return f"ERR unknown command '{printable(arguments[0], 128)}', with args beginning with: {beginning}"


def printable(argument: bytes, characters_max: int | None = None) -> str:
    """Format an argument for an error message. As in Redis, it ends at the first NUL."""
    return argument.partition(b"\0")[0][:characters_max].decode("latin-1")


def arity_error(name: str) -> str:
    """The error message for a wrong number of arguments."""
    return f"ERR wrong number of arguments for '{name}' command"


def too_large(value_bytes_max: int, size: int) -> str:
    """The error message for a value above the size limit."""
    return f"ERR a value has at most {value_bytes_max} bytes, this one {size}"


def integer(text: bytes, error_text: str = NOT_AN_INTEGER) -> int:
    """Parse a signed 64-bit integer argument. Raises CommandError."""
    number = parse_integer(text)
    if number is None:
        raise CommandError(error_text)
    return number


def check_flush_mode(arguments: Arguments, error_text: str) -> None:
    """Accept an optional ASYNC or SYNC, which has no effect. Raises CommandError."""
    if len(arguments) > 1 or (arguments and arguments[0].upper() not in (b"SYNC", b"ASYNC")):
        raise CommandError(error_text)


_CODES: Final = {
    errors.Overloaded.status: "OVERLOADED",
    errors.Unavailable.status: "UNAVAILABLE",
    errors.ShuttingDown.status: "UNAVAILABLE",
    errors.OutcomeUnknown.status: "UNKNOWN",
    errors.AuthenticationFailed.status: "NOAUTH",
    errors.PermissionDenied.status: "NOPERM",
}
"""After Redis' own codes for the first three, libraries resend a whole pipeline, whose other commands may have run."""


def failure(result: Result) -> bytes | None:
    """Return the error reply for a failed result, or None if the operation was evaluated."""
    if result.status < operations.ERROR_STATUS_MIN:
        return None
    if result.status == errors.ValueUnavailable.status:  # Only a gateway resends writes, and so can lose a result.
        return replies.error("UNKNOWN the command took effect once, but a node failed and its reply was not kept")
    # A busy key has the status of a missing quorum, but the cluster is available.
    code = "OVERLOADED" if result is KEY_BUSY else _CODES.get(result.status, "ERR")
    return replies.error(f"{code} {_reason(result)}")


def status_of(text: str) -> int:
    """Return the status that corresponds to the code of an error message."""
    code = text.partition(" ")[0]
    return next((status for status, each in _CODES.items() if each == code), errors.BadRequest.status)


def error_reply(error: errors.PaxosKVError) -> bytes:
    """Return the reply for an error that the host raised."""
    return replies.error(f"{_CODES.get(error.status, 'ERR')} {error}")


def _reason(result: Result) -> str:
    return result.value.decode(errors="replace") if isinstance(result.value, bytes) else "no reason was given"


def worst_failure(results: Sequence[Result]) -> bytes | None:
    """The worst error among the results of a command that reads several keys, None if there is none."""
    return failure(max(results, key=lambda result: result.status))


def write_failure(results: Sequence[Result], changed: bool = False) -> bytes | None:
    """Return the error reply of a multi-key write, or None. `changed` means that an earlier round changed keys.

    The failure is definite only if none of the operations can have taken effect.
    """
    worst = max(results, key=lambda result: result.status)
    failed = failure(worst)
    if failed is None or worst.status == errors.OutcomeUnknown.status:
        return failed
    if changed or any([result.status == operations.OK for result in results]):
        # Drop the retry advice after the cause: it holds for one key, not for the whole command.
        cause = _reason(worst).partition("; ")[0]
        return replies.error(f"UNKNOWN only some of the keys were changed: {cause}")
    return failed


def in_windows(
    arguments: Arguments,
    begin: Callable[[Arguments], list[Operation]],
    take: Callable[[list[Result], int], bytes | None],
    finish: Callable[[int], bytes | Plan],
    window: int = WINDOW,
) -> Plan:
    """Return a plan that consumes `arguments`, `window` of them per round.

    `begin` builds the operations of a round. `take` receives their results in order, and may return an error reply to
    end the plan. `finish` runs after the last round.
    """
    return _Windows(arguments, begin, take, finish, window).plan()


class _Windows:
    """The state of `in_windows`. A recursive closure would form a reference cycle."""

    __slots__ = ("_arguments", "_begin", "_finish", "_offset", "_take", "_window")

    def __init__(
        self,
        arguments: Arguments,
        begin: Callable[[Arguments], list[Operation]],
        take: Callable[[list[Result], int], bytes | None],
        finish: Callable[[int], bytes | Plan],
        window: int,
    ) -> None:
        self._arguments = arguments
        self._begin = begin
        self._take = take
        self._finish = finish
        self._window = window
        self._offset = 0

    def plan(self) -> Plan:
        end = self._offset + self._window
        part = self._arguments[self._offset : end]
        # Free arguments step by step. Freeing millions at once would block the event loop.
        self._arguments[self._offset : end] = [b""] * len(part)
        self._offset = end
        return Plan(self._begin(part), self._next_round)

    def _next_round(self, results: list[Result], protocol: int) -> bytes | Plan:
        failed = self._take(results, protocol)
        if failed is not None:
            return failed
        return self._finish(protocol) if self._offset >= len(self._arguments) else self.plan()


def reads_per_round(count: int) -> int:
    """Return the window for reading this many keys. A read that can be atomic has one round."""
    return KEYS_MAX if count <= KEYS_MAX else WINDOW_LARGE


def each_key(kind: int) -> Callable[[Arguments], list[Operation]]:
    """Return a function that builds one operation of this kind per key."""
    return lambda keys: [Operation(kind, key) for key in keys]


def counting(keys: Arguments, kind: int, counts: Callable[[Result], bool], changes: bool) -> SingleCall | Plan:
    """Return a call that counts the keys whose result satisfies `counts`. `changes` marks a write."""
    if len(keys) == 1:
        return SingleCall(Operation(kind, keys[0]), lambda result, _: replies.ONE if counts(result) else replies.ZERO)
    count = 0

    def take(results: list[Result], protocol: int) -> bytes | None:
        nonlocal count
        failed = write_failure(results, count > 0) if changes else worst_failure(results)
        count += sum([counts(result) for result in results])
        return failed

    def begin(part: Arguments) -> list[Operation]:
        return [(Operation if changes else PresenceGet)(kind, key) for key in part]

    window = WINDOW if changes else reads_per_round(len(keys))
    return in_windows(keys, begin, take, lambda protocol: replies.integer(count), window)


def value_of(result: Result) -> bytes | None:
    """The value in a result."""
    assert not isinstance(result.value, int)
    return result.value
