"""Checks that the commands of all Redis connections fit one serial order, as they would in Redis.

The order must respect real time and each connection's order, run every call at one instant, and explain every reply.
This module turns those demands into rules about which call precedes which, and `precedence` decides them. The rules are
exact, so a history passes only if such an order exists. They rely on the workload in three ways:

- A key is a *register*, with SET, GETSET, MSET and DEL, or a *log*, with APPEND, or a *counter*, with INCRBY.
- Every value and suffix is unique, and every increment of a counter is another power of two. A value therefore names
  the writes that it comes from.
- A call names a key in only one of its commands.

An absent key names no write. The rule for it is that each write that creates the key comes after the reader, or else is
followed by a deletion that comes before the reader.

A call with a definite error is left out. One with an unknown outcome has no reply to explain and no end, so it can be
placed after all others, which stands for never taking effect.
"""

import itertools
import re
from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any, Final

from paxoskv.core.text import text
from paxoskv.sim.history.judge import Violation
from paxoskv.sim.history.precedence import (
    AllOf,
    AnyOf,
    Before,
    Conflict,
    Formula,
    OutOfBudget,
    Rule,
    find_conflict,
)

Command = list[bytes]

_READS: Final = (b"GET", b"MGET", b"EXISTS", b"WATCH")
_SUFFIX: Final = re.compile(rb"<[^<]*|[^<]+")
_SAME_CONNECTION: Final = "its connection sent it before the next"
_CYCLES_SHOWN: Final = 3


@dataclass(eq=False, slots=True)
class PipelinedCall:
    """One plain command, or the commands of one MULTI or script."""

    number: int
    """Its position among all pipelined calls, in the order in which they were sent."""
    connection: str
    commands: list[Command]
    form: str = ""
    """"MULTI", "EVAL", or nothing for a plain command."""
    has_key_order: bool = False
    """Whether its connection has asked for CLIENT ORDER KEY."""
    watch: PipelinedCall | None = None
    """The WATCH that guards this MULTI."""
    outcome: str = "unanswered"
    """Or "ok"; "aborted" for an EXEC that returned nil; "failed" or "unknown" for an error."""
    replies: Sequence[Any] = ()
    """If it is "ok", one for each command."""
    end: int = 0
    """If it is "ok", the number of calls that had been sent when its reply was read."""
    last_received: int = -1
    """The last call of its connection that the server had certainly read before this one could fail."""
    keys: list[bytes] = field(init=False)
    is_write: bool = field(init=False)

    def __post_init__(self) -> None:
        self.keys = list(dict.fromkeys([key for command in self.commands for key in _keys_of(command)]))
        self.is_write = any([command[0] not in _READS for command in self.commands])

    def __str__(self) -> str:
        commands = "; ".join([text(b" ".join(command)) for command in self.commands])
        form = f"{self.form} after call {self.watch.number}" if self.watch else self.form
        result = ", ".join(map(repr, self.replies)) or self.outcome
        return f"call {self.number} of {self.connection}: {form}{form and ': '}{commands} -> {result}"


def _keys_of(command: Command) -> list[bytes]:
    name = command[0]
    return command[1::2] if name == b"MSET" else command[1:] if name in (*_READS, b"DEL") else command[1:2]


class _Illegal(Exception):
    """Carries a violation that needs no search."""

    def __init__(self, kind: str, message: str, *calls: PipelinedCall) -> None:
        self.violation = Violation(kind, "\n  ".join([message, *map(str, calls)]), [call.number for call in calls])


def judge_pipelines(calls: Sequence[PipelinedCall], budget: int) -> Violation | None:
    """Return the first violation. `budget` is the number of choices that the search may take back."""
    ends = [call.end if call.outcome == "ok" else len(calls) for call in calls]
    try:
        conflict = find_conflict(ends, _Rules(calls).rules, budget)
    except _Illegal as error:
        return error.violation
    except OutOfBudget:
        return Violation("undecided", f"the search for a serial order of {len(calls)} calls has exhausted its budget")
    return None if conflict is None else _explain(conflict, calls)


def _explain(conflict: Conflict, calls: Sequence[PipelinedCall]) -> Violation:
    lines = [f"no serial order explains that {conflict.reason}"]
    numbers: list[int] = []
    for cycle in conflict.cycles[:_CYCLES_SHOWN]:
        lines.append(f"  {'Or else' if numbers else 'For that,'} each of these calls would have to precede the next:")
        for previous, link in itertools.pairwise([cycle[-1], *cycle]):
            if not previous.reason == link.reason == _SAME_CONNECTION:
                lines += [f"    {calls[link.call]}", f"      ({link.reason or conflict.reason})"]
                numbers.append(link.call)
        lines.append(f"    call {cycle[0].call}")
    return Violation("order", "\n".join(lines), list(dict.fromkeys(numbers)))


@dataclass(slots=True)
class _Key:
    """The calls that may have written one key."""

    kind: bytes = b"SET"
    """Or APPEND for a log, or INCRBY for a counter."""
    creators: dict[bytes, int] = field(default_factory=dict)
    """The calls after which the key exists, by their value, suffix or increment."""
    doubtful: set[int] = field(default_factory=set)
    """Those of them that are a SET NX without a reply, and so may have left another value in place."""
    deleters: list[int] = field(default_factory=list)
    longest: bytes = b""
    """The longest value that was read."""


class _Rules:
    """Derives `rules` from a history. Raises _Illegal."""

    def __init__(self, calls: Sequence[PipelinedCall]) -> None:
        self.rules: list[Rule] = []
        self._calls = calls
        self._keys: defaultdict[bytes, _Key] = defaultdict(_Key)
        self._refused: dict[PipelinedCall, PipelinedCall] = {}
        """Writes without a definite reply that must not take effect, each with the failed write before it."""
        connections = defaultdict(list)
        for call in calls:
            connections[call.connection].append(call)
        for sent in connections.values():
            if sent[0].has_key_order:
                self._order_each_key(sent)
            else:
                self._order_all(sent)
        self._excluded: dict[tuple[bytes, bytes], PipelinedCall] = {}
        """By key and value, the writes that must have had no effect."""
        for call in calls:
            for command, reply in itertools.zip_longest(call.commands, call.replies):
                self._record_command(call, command, reply)
        for call in calls:
            if call.outcome == "ok":
                for command, reply in zip(call.commands, call.replies, strict=True):
                    self._explain_reply(call, command, reply)
                if call.watch is not None:
                    self._guard(call, call.watch)

    # The order of a connection.

    def _follow(self, earlier: PipelinedCall | None, call: PipelinedCall) -> None:
        if earlier is not None:
            self.rules.append(Rule(Before(earlier.number, call.number), _SAME_CONNECTION))

    def _order_all(self, sent: list[PipelinedCall]) -> None:
        """A call follows those that succeeded before it. A write that waited behind an error does not run.

        If the client has not learned how a write ended, a write that waited behind it thus either follows it, or has
        no effect. The same holds if both share a commit with an unknown outcome. The reads of such a commit get a
        definite error, so only a failed write proves that those behind it were refused.
        """
        succeeded = error = failed_write = open_write = None
        for call in sent:
            self._follow(succeeded, call)
            if call.is_write:
                if call.outcome == "ok" and error and call.number <= error.last_received:
                    raise _Illegal("order", "a write has run, although it was waiting behind an error:", error, call)
                if failed_write and call.number <= failed_write.last_received:
                    self._refused[call] = failed_write
                if open_write and call.number <= open_write.last_received:
                    self._follow(open_write, call)
            if call.outcome == "ok":
                succeeded = call
            elif call.outcome in ("failed", "unknown"):
                error = call
            if call.is_write and call.outcome == "failed":
                failed_write = call
            elif call.is_write and call.outcome in ("unknown", "unanswered") and call.watch is None:
                open_write = call

    def _order_each_key(self, sent: list[PipelinedCall]) -> None:
        """A call follows those that succeeded before it on its keys. One on several keys is a barrier for all."""
        barrier = None
        latest: dict[bytes, PipelinedCall] = {}
        for call in sent:
            is_barrier = len(call.keys) > 1
            self._follow(barrier, call)
            for key in latest if is_barrier else [*call.keys, *(call.watch.keys if call.watch else ())]:
                self._follow(latest.get(key), call)
            if call.outcome == "ok" and is_barrier:
                barrier, latest = call, {}
            elif call.outcome == "ok":
                latest[call.keys[0]] = call

    # Writes.

    def _record_command(self, call: PipelinedCall, command: Command, reply: Any) -> None:
        name, keys = command[0], _keys_of(command)
        may_run = call.outcome not in ("failed", "aborted") and call not in self._refused
        if name in (b"GET", b"MGET"):
            for key, value in zip(keys, reply if isinstance(reply, list) else [reply], strict=False):
                self._keys[key].longest = max(self._keys[key].longest, value or b"", key=len)
        elif name == b"DEL":
            for key in keys if may_run else ():
                self._keys[key].deleters.append(call.number)
        elif name not in _READS:
            is_conditional = command[3:] == [b"NX"]
            for key, value in zip(keys, command[2::2], strict=True):
                state = self._keys[key]
                state.kind = name if name in (b"APPEND", b"INCRBY") else b"SET"
                if not may_run or (is_conditional and call.outcome == "ok" and reply is None):
                    self._excluded[key, value] = call
                    continue
                state.creators[value] = call.number
                if is_conditional and call.outcome != "ok":
                    state.doubtful.add(call.number)

    def _writer_of(self, key: bytes, value: bytes, reader: PipelinedCall) -> int:
        if (writer := self._keys[key].creators.get(value)) is not None:
            return writer
        call = self._excluded.get((key, value))
        if call is None:
            raise _Illegal("illegal", f"nobody has written {text(value)} to {text(key)}:", reader)
        if call in self._refused and call.outcome != "failed":
            message = "a write took effect, although it was waiting behind an error:"
            raise _Illegal("order", message, self._refused[call], call, reader)
        raise _Illegal("indefinite", "a write took effect, although its reply denies that:", call, reader)

    # Replies.

    def _explain_reply(self, call: PipelinedCall, command: Command, reply: Any) -> None:
        name, keys = command[0], _keys_of(command)
        if name in (b"GET", b"GETSET", b"MGET"):
            for key, value in zip(keys, reply if name == b"MGET" else [reply], strict=True):
                self._require(call, self._has_value(key, value, call), f"has found {value!r} in {text(key)}")
        elif name in (b"EXISTS", b"DEL"):
            self._require(call, self._has_count(keys, reply, call.number), f"has found {reply} of its keys")
        elif command[3:] == [b"NX"]:
            found = f"has found {text(keys[0])} {'absent' if reply else 'present'}"
            self._require(call, self._exists(keys[0], reply is None, call.number), found)
        elif name == b"INCRBY":
            before = reply - int(command[2])
            formula = self._has_value(keys[0], b"%d" % before if before else None, call)
            self._require(call, formula, f"has found {before} in {text(keys[0])}")
        elif name == b"APPEND" and reply <= len(longest := self._keys[keys[0]].longest):
            # A longer log was never read, so the rules of all reads already put this call after them.
            value = longest[: max(reply - len(command[2]), 0)] or None
            self._require(call, self._has_value(keys[0], value, call), f"has found {value!r} in {text(keys[0])}")

    def _require(self, call: PipelinedCall, formula: Formula, fact: str) -> None:
        self.rules.append(Rule(formula, f"call {call.number} {fact}"))

    def _has_value(self, key: bytes, value: bytes | None, call: PipelinedCall) -> Formula:
        state, reader = self._keys[key], call.number
        if value is None:
            return self._exists(key, False, reader)
        if state.kind == b"SET":
            writer = self._writer_of(key, value, call)
            others = [each for each in (*state.creators.values(), *state.deleters) if each not in state.doubtful]
            parts: list[Formula] = [Before(writer, reader)]
            parts += [_outside(each, writer, reader) for each in others if each not in (writer, reader)]
            return AllOf([*parts, self._exists(key, False, writer)] if writer in state.doubtful else parts)
        if state.kind == b"APPEND":
            writers = [self._writer_of(key, each, call) for each in _SUFFIX.findall(value)]
            if len(set(writers)) < len(writers):
                raise _Illegal("duplicate", "an append took effect twice:", call)
            edges = list(itertools.pairwise([*writers, reader]))
        else:
            total = int(value)
            writers = [self._writer_of(key, b"%d" % (1 << bit), call) for bit in range(64) if total >> bit & 1]
            edges = [(writer, reader) for writer in writers]
        seen = {*writers, reader}
        edges += [(reader, each) for each in state.creators.values() if each not in seen]
        return AllOf([Before(*edge) for edge in edges])

    def _exists(self, key: bytes, exists: bool, reader: int) -> Formula:
        """Every write with the opposite effect follows the reader, or is undone before it."""
        state = self._keys[key]
        creators, deleters = (
            [each for each in calls if each != reader] for calls in (state.creators.values(), state.deleters)
        )
        wanted, opposite = (creators, deleters) if exists else (deleters, creators)
        parts: list[Formula] = [AnyOf([Before(each, reader) for each in wanted])] if exists else []
        for write in opposite:
            undone = [AllOf([Before(write, each), Before(each, reader)]) for each in wanted]
            parts.append(AnyOf([Before(reader, write), *undone]))
        return AllOf(parts)

    def _has_count(self, keys: list[bytes], count: int, reader: int) -> Formula:
        """Exactly `count` of the keys exist. A repeated key counts each time."""
        distinct = list(dict.fromkeys(keys))
        return AnyOf(
            [
                AllOf([self._exists(key, key in present, reader) for key in distinct])
                for present in _subsets(distinct)
                if sum([key in present for key in keys]) == count
            ]
        )

    def _guard(self, call: PipelinedCall, watch: PipelinedCall) -> None:
        """Between a WATCH and an EXEC that commits, no write changes a watched key."""
        if watch.outcome != "ok":
            raise _Illegal("illegal", "an EXEC has committed, although its WATCH had failed:", watch, call)
        for key in watch.keys:
            state, parts = self._keys[key], []
            for write in (*state.creators.values(), *state.deleters):
                ways: list[Formula] = [_outside(write, watch.number, call.number)]
                if write in state.doubtful or write in state.deleters:  # It may have changed nothing.
                    ways.append(self._exists(key, write in state.doubtful, write))
                if write != call.number:
                    parts.append(AnyOf(ways))
            self._require(call, AllOf(parts), f"has found {text(key)} unchanged since call {watch.number}")


def _outside(call: int, first: int, last: int) -> Formula:
    return AnyOf([Before(last, call), Before(call, first)])


def _subsets(keys: list[bytes]) -> Iterator[tuple[bytes, ...]]:
    for size in range(len(keys) + 1):
        yield from itertools.combinations(keys, size)
