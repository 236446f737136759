"""Sends the same commands to a real Redis and to paxoskv, and compares the replies."""

import contextlib
import socket
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, cast

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from paxoskv.frontends.redis.parser import split_inline


def encoded(arguments: Sequence[bytes]) -> bytes:
    """Encode a command in RESP."""
    parts = [b"$%d\r\n%b\r\n" % (len(argument), argument) for argument in arguments]
    return b"*%d\r\n%b" % (len(arguments), b"".join(parts))


class RawConnection:
    """A raw connection that preserves the RESP type of each reply."""

    def __init__(self, port: int) -> None:
        self._socket = socket.create_connection(("127.0.0.1", port), timeout=10)
        self._file = self._socket.makefile("rb")

    def __call__(self, *arguments: bytes) -> object:
        self.send(encoded(arguments))
        return self.reply()

    def send(self, data: bytes) -> None:
        """Send raw bytes."""
        self._socket.sendall(data)

    def reply(self) -> object:
        """Read the next reply."""
        line = self._file.readline()
        kind, rest = line[:1], line[1:-2]
        if kind in b"$=" and rest != b"-1":
            body = self._file.read(int(rest) + 2)[:-2]
            return kind, body
        if kind in b"*~%" and rest != b"-1":
            return kind, [self.reply() for _ in range(int(rest) * (1 + (kind == b"%")))]
        return line

    def close(self) -> None:
        self._file.close()
        self._socket.close()


@pytest.fixture
def both(ports: list[int], port_of_7_0: int) -> Iterator[tuple[RawConnection, RawConnection]]:
    ours, theirs = RawConnection(ports[0]), RawConnection(port_of_7_0)
    ours(b"FLUSHALL")
    theirs(b"FLUSHALL")
    yield ours, theirs
    ours.close()
    theirs.close()


EDGES_FILE = Path(__file__).with_name("edges.txt")
TIMES = frozenset((b"ttl", b"pttl", b"expiretime", b"pexpiretime"))
TOLERANCE = {b"t": 100, b"e": 100, b"p": 100_000}
"""Allowed difference in seconds or milliseconds, by the first letter of the command."""
END = b"that is all"


def groups() -> dict[str, list[list[bytes]]]:
    """Return the commands of edges.txt by group."""
    found: dict[str, list[list[bytes]]] = {}
    for line in EDGES_FILE.read_text().splitlines():
        if line.startswith("["):
            commands = found[line.strip("[]")] = []
        elif line and not line.startswith("#"):
            commands.append(split_inline(line.encode()))
    return found


EDGES = groups()


def alike(name: bytes, ours: object, theirs: object) -> bool:
    """Whether two replies match, apart from key order and elapsed time."""
    name = name.lower()
    if name == b"keys" and isinstance(ours, tuple) and isinstance(theirs, tuple):
        # KEYS returns keys in any order.
        return bool(ours[0] == theirs[0] and sorted(ours[1]) == sorted(theirs[1]))
    if name in TIMES and isinstance(ours, bytes) and isinstance(theirs, bytes) and ours[:1] == theirs[:1] == b":":
        left = int(ours[1:]), int(theirs[1:])
        return left[0] == left[1] or (min(left) > 0 and abs(left[0] - left[1]) <= TOLERANCE[name[:1]])
    return ours == theirs


def compare(both: tuple[RawConnection, RawConnection], commands: list[list[bytes]]) -> None:
    for arguments in commands:
        ours, theirs = both[0](*arguments), both[1](*arguments)
        assert alike(arguments[0], ours, theirs), f"{arguments}: {ours!r}, Redis says {theirs!r}"


def pipelined(line: RawConnection, commands: list[list[bytes]]) -> list[object]:
    """Send the commands in one write, and return all replies."""
    line.send(b"".join(map(encoded, [*commands, [b"echo", END]])))
    answers = []
    while (answer := line.reply()) != (b"$", END):
        answers.append(answer)
    return answers


def is_silent(group: str) -> bool:
    return any(command[:2] == [b"client", b"reply"] for command in EDGES[group])


@pytest.mark.parametrize("group", [group for group in EDGES if not is_silent(group)])
@pytest.mark.parametrize("protocol", [b"2", b"3"])
def test_replies_match_redis(both: tuple[RawConnection, RawConnection], group: str, protocol: bytes) -> None:
    for line in both:
        line(b"HELLO", protocol)
    compare(both, EDGES[group])


@pytest.mark.parametrize("group", EDGES)
def test_pipelined_replies_match_redis(both: tuple[RawConnection, RawConnection], group: str) -> None:
    ours, theirs = [pipelined(line, EDGES[group]) for line in both]
    assert len(ours) == len(theirs)
    if is_silent(group):
        assert ours == theirs
    else:
        for arguments, answer, expected in zip(EDGES[group], ours, theirs, strict=True):
            assert alike(arguments[0], answer, expected), f"{arguments}: {answer!r}, Redis says {expected!r}"


KEYS = st.sampled_from([b"a", b"b", b"c", b"\0\r\n"])
VALUES = st.one_of(
    st.sampled_from([b"", b"0", b"1", b"-7", b"10.25", b"text", b"1e3", b"9223372036854775807", b"-0", b"\r\n$1\r\n"]),
    st.integers(-(2**64), 2**64).map(lambda number: b"%d" % number),
    st.floats().map(lambda number: repr(number).encode()),
    st.binary(max_size=12),
)
NUMBERS = st.one_of(
    st.integers(-7, 7), st.integers(-(2**63) - 1, 2**63), st.sampled_from([2**63 - 1, -(2**63), 10**15])
).map(lambda number: b"%d" % number)
INTEGERS = st.one_of(NUMBERS, NUMBERS, NUMBERS, st.sampled_from([b"x", b"", b"1.5", b"+1", b" 1", b"nan", b"inf"]))
# Far in the future, so that no key expires during a comparison.
SECONDS = st.one_of(
    st.integers(10_000, 10**9).map(lambda number: b"%d" % number),
    st.sampled_from([b"0", b"-1", b"x", b"9223372036854775807", b"9223372036854775", b"-9223372036854775"]),
)
LATER = st.integers(4_000_000_000, 5_000_000_000).map(lambda number: b"%d" % number)


def command_of(
    *parts: bytes | st.SearchStrategy[bytes] | st.SearchStrategy[list[bytes]],
) -> st.SearchStrategy[list[bytes]]:
    """Return a strategy for a command, built from literal words and strategies for one or more arguments."""
    drawn = [st.just([part]) if isinstance(part, bytes) else part for part in parts]
    flat: list[st.SearchStrategy[list[bytes]]] = [
        each.map(lambda found: found if isinstance(found, list) else [found]) for each in drawn
    ]
    return st.tuples(*flat).map(lambda pieces: [word for piece in pieces for word in piece])


def words(*choices: str) -> st.SearchStrategy[list[bytes]]:
    return st.sampled_from(choices).map(lambda choice: choice.encode().split())


LIFETIME = st.one_of(
    command_of(st.sampled_from([b"EX", b"PX", b"ex"]), SECONDS),
    command_of(b"EXAT", LATER),
    command_of(b"PXAT", LATER.map(lambda seconds: seconds + b"000")),
)
SET_OPTIONS = st.lists(
    st.one_of(words("NX", "XX", "GET", "KEEPTTL", "get", "nx"), LIFETIME, words("foo")), max_size=3
).map(lambda options: [word for option in options for word in option])
CONDITIONS = st.lists(st.sampled_from([b"NX", b"XX", b"GT", b"LT", b"lt", b"foo"]), max_size=2)
# Comparing two relative expiries would depend on timing.
PLAIN_CONDITIONS = st.lists(st.sampled_from([b"NX", b"XX", b"xx", b"foo"]), max_size=2)
COMMANDS = st.one_of(
    command_of(b"SET", KEYS, VALUES, SET_OPTIONS),
    command_of(b"SET", KEYS, VALUES, LIFETIME),
    command_of(b"GET", KEYS),
    command_of(b"GETEX", KEYS, st.one_of(LIFETIME, words("PERSIST", "persist PERSIST", "", "KEEPTTL", "EX"))),
    command_of(
        words("GETDEL", "PERSIST", "STRLEN", "TTL", "PTTL", "EXPIRETIME", "PEXPIRETIME", "TYPE", "INCR", "DECR"), KEYS
    ),
    command_of(words("GETSET", "SETNX", "APPEND"), KEYS, VALUES),
    command_of(words("SETEX", "PSETEX"), KEYS, SECONDS, VALUES),
    command_of(words("INCRBY", "DECRBY"), KEYS, INTEGERS),
    command_of(b"INCRBYFLOAT", KEYS, VALUES),
    command_of(words("GETRANGE", "SUBSTR"), KEYS, INTEGERS, INTEGERS),
    command_of(b"SETRANGE", KEYS, st.sampled_from([b"0", b"1", b"5", b"-1", b"x", b"1000"]), VALUES),
    command_of(words("EXPIRE", "PEXPIRE"), KEYS, SECONDS, PLAIN_CONDITIONS),
    command_of(b"EXPIREAT", KEYS, LATER, CONDITIONS),
    command_of(b"PEXPIREAT", KEYS, LATER.map(lambda seconds: seconds + b"000"), CONDITIONS),
    command_of(words("MGET", "DEL", "UNLINK", "EXISTS", "TOUCH"), st.lists(KEYS, max_size=4)),
    command_of(words("MSET", "MSETNX"), st.lists(st.one_of(KEYS, VALUES), max_size=4)),
    command_of(words("RENAME", "RENAMENX"), KEYS, KEYS),
    command_of(b"COPY", KEYS, KEYS, words("", "REPLACE")),
    command_of(words("KEYS *", "DBSIZE", "SCAN 0 MATCH nope", "PING", "nope", "CLIENT GETNAME", "FLUSHALL")),
)


@settings(suppress_health_check=list(HealthCheck))
@given(commands=st.lists(COMMANDS, max_size=40), protocol=st.sampled_from([b"2", b"3"]), at_once=st.booleans())
def test_replies_to_random_commands_match_redis(
    both: tuple[RawConnection, RawConnection], commands: list[list[bytes]], protocol: bytes, at_once: bool
) -> None:
    for line in both:
        line(b"FLUSHALL")
        line(b"HELLO", protocol)
    # Unlike Redis, paxoskv refuses empty keys.
    commands = [command for command in commands if b"" not in command[1:] or command[0] in (b"SET", b"APPEND")]
    if not at_once:
        compare(both, commands)
        return
    ours, theirs = [pipelined(line, commands) for line in both]
    for arguments, answer, expected in zip(commands, ours, theirs, strict=True):
        assert alike(arguments[0], answer, expected), f"{arguments}: {answer!r}, Redis says {expected!r}"


def can_be_queued(command: list[bytes]) -> bool:
    """Commands over all keys are refused in a transaction, and remaining lifetimes depend on timing."""
    return b"" not in command and command[0].lower() not in (b"keys", b"dbsize", b"scan", b"flushall", *TIMES)


@settings(suppress_health_check=list(HealthCheck), max_examples=30)
@given(transactions=st.lists(st.lists(COMMANDS.filter(can_be_queued), max_size=6), max_size=5))
def test_random_transactions_match_redis(
    both: tuple[RawConnection, RawConnection], transactions: list[list[list[bytes]]]
) -> None:
    commands = [[b"MSET", b"a", b"1", b"b", b"text"], [b"DEL", b"c", b"\0\r\n"]]
    for queued in transactions:
        commands += [[b"MULTI"], *queued, [b"EXEC"], [b"MGET", b"a", b"b", b"c", b"\0\r\n"]]
    for line in both:
        line(b"FLUSHALL")
    assert pipelined(both[0], commands) == pipelined(both[1], commands)


EXPIRY = 4_000_000_000
WATCHED_STATES = {
    "absent": "DEL k",
    "text": "SET k text",
    "largest integer": f"SET k {2**63 - 1}",
    "with a TTL": f"SET k text EXAT {EXPIRY}",
}
# Each leaves k as it is in at least one state. The key `other` exists, and `none` does not.
NO_OPS = [
    *[f"SET k text {options}" for options in ("", "NX", "XX", "NX GET", "XX GET", "XX KEEPTTL", "NX EX 99", "EX 0")],
    *[f"{name} k" for name in ("DEL", "UNLINK", "GETDEL", "PERSIST", "GETEX", "TOUCH", "INCR", "DECR")],
    *[f"GETEX k {options}" for options in ("PERSIST", "EX 99", f"EXAT {EXPIRY}", "EXAT 1", "EX 0")],
    *[f"EXPIREAT k {at} {option}" for at in (1, EXPIRY, EXPIRY + 1) for option in ("", "NX", "XX", "GT", "LT")],
    *["SETNX k text", "SETEX k 0 text", "INCRBY k 0", "DECRBY k -1", "INCRBYFLOAT k 0", "INCRBYFLOAT k inf"],
    *["APPEND k ''", "SETRANGE k 0 ''", "SETRANGE k 9 ''", "SETRANGE k 0 t", "SETRANGE k 999999999 t"],
    *["DEL k none", "MSETNX k 1 other 1", "MSETNX k 1", "MGET k other"],
    *[f"{name} {keys}" for name in ("RENAME", "RENAMENX", "COPY") for keys in ("k k", "none k", "k other", "other k")],
    *["COPY k other REPLACE", "COPY none k REPLACE"],
]
FORMS = {
    "alone": lambda words: [words],
    "in a script": lambda words: [
        [b"EVAL", b"return redis.pcall(unpack(ARGV))", b"3", b"k", b"other", b"none", *words]
    ],
    "in a transaction": lambda words: [[b"MULTI"], words, [b"EXEC"]],
    "beside a write": lambda words: [[b"MULTI"], words, [b"SET", b"third", b"1"], [b"EXEC"]],
}


def aborts(watcher, other, state, commands):
    pipelined(watcher, [[b"SET", b"other", b"1"], [b"DEL", b"none"], split_inline(state.encode()), [b"WATCH", b"k"]])
    pipelined(other, commands)
    return pipelined(watcher, [[b"MULTI"], [b"EXEC"]])[-1] == b"*-1\r\n"


def abort_differences(ports, real_port, forms, commands):
    with contextlib.ExitStack() as stack:
        lines = [
            stack.enter_context(contextlib.closing(RawConnection(port))) for port in (*ports[:2], real_port, real_port)
        ]
        return [
            (command, form, name, "aborts" if ours else "does not abort")
            for command in commands
            for form in forms
            for name, state in WATCHED_STATES.items()
            for sent in [FORMS[form](split_inline(command.encode()))]
            if (ours := aborts(*lines[:2], state, sent)) != aborts(*lines[2:], state, sent)
        ]


def test_getex_persist_aborts_an_exec_only_if_it_removes_a_ttl(ports, port_of_7_0):
    assert abort_differences(ports, port_of_7_0, FORMS, ["GETEX k PERSIST"]) == []


@pytest.mark.parametrize("form", ["alone", "in a script"])
def test_a_command_aborts_an_exec_exactly_if_it_does_in_redis(ports, port_of_7_0, form):
    assert abort_differences(ports, port_of_7_0, [form], NO_OPS) == []


NAMED = st.lists(st.sampled_from(b"ab-^]*"), min_size=1, max_size=4).map(bytes)
GLOBS = st.lists(st.sampled_from((b"a", b"b", b"-", b"^", b"]", b"[", b"*", b"?", b"\\", b"[^", b"[a-b]")), max_size=8)


@settings(suppress_health_check=list(HealthCheck))
@given(keys=st.lists(NAMED, min_size=1, max_size=8), pattern=GLOBS.map(b"".join))
def test_any_pattern_matches_the_same_keys_as_in_redis(
    both: tuple[RawConnection, RawConnection], keys: list[bytes], pattern: bytes
) -> None:
    compare(both, [[b"FLUSHALL"], *[[b"SET", key, b""] for key in keys], [b"KEYS", pattern]])


def plain(answer: object) -> object:
    """Convert a reply to nested lists of strings."""
    if isinstance(answer, tuple):
        answer = answer[1]
    if isinstance(answer, list):
        return [plain(part) for part in answer]
    assert isinstance(answer, bytes)
    return answer[1:-2].decode() if answer.endswith(b"\r\n") else answer.decode()


def pairs(answer: list[Any]) -> dict[str, Any]:
    return dict(zip(answer[::2], answer[1::2], strict=True))


def details(answer: list[Any]) -> dict[str, Any]:
    """Index a COMMAND INFO reply by name, including subcommands."""
    found = {}
    for name, arity, flags, first, last, step, categories, tips, keys, subcommands in answer:
        found[name] = arity, sorted(flags), first, last, step, sorted(categories), tips, *map(specification, keys)
        found |= details(subcommands)
    return found


def specification(answer: list[Any]) -> dict[str, Any]:
    found = pairs(answer)
    return found | {"flags": sorted(found["flags"])}


def arguments_of(documentation: dict[str, Any]) -> list[Any]:
    """Return the documented arguments without group names, which differ from Redis', and without the later IFEQ."""
    found = []
    for argument in map(pairs, documentation.get("arguments", [])):
        if argument.get("token") == "IFEQ":
            continue
        is_group = argument["type"] in ("oneof", "block")
        found.append(
            (
                argument["type"],
                "" if is_group else argument["name"],
                argument.get("token"),
                sorted(argument.get("flags", [])),
                arguments_of(argument),
            )
        )
    return found


OURS = {"client|order", "cas", "getv", "setv", "delv", "client|setinfo", "client|no-touch", "delifeq", "delex"}


def test_commands_are_described_as_redis_describes_them(both: tuple[RawConnection, RawConnection]) -> None:
    names = [name.encode() for name in cast("list[str]", plain(both[0](b"COMMAND", b"LIST")))]
    assert plain(both[0](b"COMMAND", b"COUNT")) == str(len([name for name in names if b"|" not in name]))
    ours, theirs = [
        details(cast("list[Any]", plain(line(b"COMMAND", b"INFO", *set(names) - NOT_THEIRS)))) for line in both
    ]
    for name in ("dbsize", "keys", "randomkey", "flushall", "flushdb"):  # These need only one node.
        tips = theirs[name][6]
        tips[:] = [tip for tip in tips if "_policy:" not in tip]
    assert {name: ours[name] for name in ours.keys() - OURS} == {name: theirs[name] for name in ours.keys() - OURS}
    documents = [pairs(cast("list[Any]", plain(line(b"COMMAND", b"DOCS", *names)))) for line in both]
    assert documents[0].keys() - documents[1].keys() == OURS
    for name in documents[1]:
        mine, real = [pairs(each[name]) for each in documents]
        assert (mine["since"], mine["group"]) == (real["since"], real["group"]), name
        assert mine["summary"]
        # Redis documents the arguments of subcommands inconsistently.
        assert "|" in name or arguments_of(mine) == arguments_of(real), name


NOT_THEIRS = {name.encode() for name in OURS}


BROKEN = {
    "a status in a command": b"*1\r\n+PING\r\n",
    "a line break in a command": b"*1\r\n\r\n",
    "a byte beyond ASCII in a command": b"*1\r\n\xff\r\n",
    "a long length": b"*1\r\n$" + b"1" * 70_000 + b"\r\n",
    "an endless length": b"*1\r\n$" + b"1" * 70_000,
    "an endless number of elements": b"*" + b"1" * 70_000,
    "too many elements": b"*3000000000\r\n",
    "no number of elements": b"*x\r\n",
    "a negative length": b"*1\r\n$-5\r\n",
    "a huge length": b"*1\r\n$4294967296\r\n",
    "no length": b"*2\r\n$3\r\nGET\r\n$x\r\n",
    "a number in place of a string": b"*2\r\n$3\r\nGET\r\n:1\r\n",
    "unbalanced quotes": b'get "a\r\n',
    "something behind quotes": b'get "a"b\r\n',
    "an endless line": b"a" * 70_000,
    "commands before it": b"PING\r\nPING\r\n*1\r\n+PING\r\n",
}


@pytest.mark.parametrize("what", BROKEN)
def test_protocol_errors_match_redis(ports: list[int], port_of_7_0: int, what: str) -> None:
    answers = []
    for port in (ports[0], port_of_7_0):
        with socket.create_connection(("127.0.0.1", port), timeout=10) as line:
            line.sendall(BROKEN[what])
            answer = b""
            while part := line.recv(4096):
                answer += part
        answers.append(answer)
    assert answers[0] == answers[1]


@pytest.mark.parametrize("white", [b"\v", b"\f", b"\t ", b"\r\n"])
def test_a_connection_may_begin_with_white_space(ports: list[int], white: bytes) -> None:
    """Leading whitespace must not be taken for a native frame length."""
    with socket.create_connection(("127.0.0.1", ports[0]), timeout=10) as line:
        line.sendall(white + b"PING\r\n")
        assert line.recv(64) == b"+PONG\r\n"


@pytest.mark.parametrize(
    "line",
    [
        "PING",
        "PING\v",
        "\vPING",
        "\fecho a\vb\fc",
        "ECHO 'a'\v",
        "set k 'a \\' b'",
        'set k "\\x41\\n\\t"',
        "  get   k  ",
        "",
        "get k\tk",
    ],
)
def test_inline_commands_work(both: tuple[RawConnection, RawConnection], line: str) -> None:
    for text in (line, "get k"):
        answers = []
        for each in both:
            each.send(text.encode() + b"\r\nPING\r\n")
            found = [each.reply()]
            while found[-1] != b"+PONG\r\n":
                found.append(each.reply())
            answers.append(found)
        assert answers[0] == answers[1]
