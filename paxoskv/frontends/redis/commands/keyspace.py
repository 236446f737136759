"""SCAN and the commands built on it. Each key is read at some moment during the command; there is no snapshot."""

import random
import re
from collections import deque
from collections.abc import Callable
from typing import Final, cast

from paxoskv.core.operations import DELETE, OK
from paxoskv.core.results import Result
from paxoskv.core.scan import PAGE_KEYS_MAX, ScanOperation, next_limit
from paxoskv.frontends.redis import replies
from paxoskv.frontends.redis.commands.globs import matcher, prefix_of
from paxoskv.frontends.redis.commands.table import (
    NO_KEY,
    REPLY_BYTES_MAX,
    REPLY_TOO_LARGE,
    SYNTAX_ERROR,
    Arguments,
    CommandError,
    Plan,
    check_flush_mode,
    command,
    each_key,
    failure,
    in_windows,
    integer,
    write_failure,
)
from paxoskv.frontends.redis.cursors import CursorLookup, Cursors, Position
from paxoskv.frontends.redis.session import Session

_PAGES_MAX: Final = 64
_CURSOR: Final = re.compile(rb"(?:([+-]?)0*([0-9]{1,20}))?")
_CURSOR_MAX: Final = 2**64 - 1


def _every_page(start: bytes, end: bytes | None, take: PageConsumer) -> Plan:
    """Return a plan that passes each page of keys to `take` until that returns a reply."""
    scan = ScanOperation(start, end, keys_only=True)

    def finish(results: list[Result], protocol: int) -> bytes | Plan:
        failed = take.failure(results[0])
        if failed is not None:
            return failed
        return take([item.key for item in scan.items], scan.following, protocol)

    return Plan([scan], finish)


class PageConsumer:
    """Consumes the pages of a scan and builds the reply."""

    def __init__(self, end: bytes | None) -> None:
        self.end = end

    def __call__(self, keys: list[bytes], following: bytes | None, protocol: int) -> bytes | Plan:
        self.page(keys)
        if following is None or self.is_too_large:
            return self.reply(protocol)
        return _every_page(following, self.end, self)

    def failure(self, result: Result) -> bytes | None:
        """Return the error reply if reading a page failed."""
        return failure(result)

    @property
    def is_too_large(self) -> bool:
        """Whether the reply is over its size limit, which ends the scan."""
        return False

    def page(self, keys: list[bytes]) -> None:
        """Consume one page."""
        raise NotImplementedError

    def reply(self, protocol: int) -> bytes:
        """The reply, after the last page."""
        raise NotImplementedError


class _Count(PageConsumer):
    found = 0

    def page(self, keys: list[bytes]) -> None:
        self.found += len(keys)

    def reply(self, protocol: int) -> bytes:
        return replies.integer(self.found)


class _Match(PageConsumer):
    def __init__(self, matches: Callable[[bytes], bool], end: bytes | None) -> None:
        super().__init__(end)
        self._matches = matches
        self._found: list[bytes] = []
        self.size = 0

    def page(self, keys: list[bytes]) -> None:
        found = replies.each_bulk(filter(self._matches, keys))
        self.size += sum(map(len, found))
        self._found += found

    @property
    def is_too_large(self) -> bool:
        return self.size > REPLY_BYTES_MAX

    def reply(self, protocol: int) -> bytes:
        return replies.error(f"{REPLY_TOO_LARGE}, with SCAN") if self.is_too_large else replies.array(self._found)


class _RandomKey(PageConsumer):
    """Chooses a key uniformly by reservoir sampling."""

    seen = 0
    chosen: bytes | None = None

    def page(self, keys: list[bytes]) -> None:
        if keys and random.randrange(self.seen + len(keys)) >= self.seen:
            self.chosen = random.choice(keys)
        self.seen += len(keys)

    def reply(self, protocol: int) -> bytes:
        return replies.bulk_or_null(self.chosen, protocol)


@command("dbsize", 1, "readonly fast", NO_KEY, "server", "1.0.0", "Counts the keys, by reading all of them.")
def dbsize(session: Session, arguments: Arguments) -> Plan:
    return _every_page(b"", None, _Count(None))


@command("randomkey", 1, "readonly", NO_KEY, "generic", "1.0.0", "Returns a random key, after reading all of them.")
def randomkey(session: Session, arguments: Arguments) -> Plan:
    return _every_page(b"", None, _RandomKey(None))


@command("keys", 2, "readonly", NO_KEY, "generic", "1.0.0", "Returns the keys that match a pattern.", "pattern")
def keys(session: Session, arguments: Arguments) -> Plan:
    start, end = prefix_of(arguments[0])
    found = _Match(matcher(arguments[0], session.host.key_bytes_max), end)
    plan = _every_page(start, end, found)
    plan.built_bytes = lambda: found.size
    return plan


@command(
    "scan",
    -2,
    "readonly",
    NO_KEY,
    "generic",
    "2.8.0",
    "Iterates over the keys, a page at a time.",
    "cursor [MATCH pattern] [COUNT count] [TYPE type]",
)
def scan(session: Session, arguments: Arguments) -> bytes | Plan:
    options = deque(arguments)
    text = options.popleft()
    # Like strtoul, accept a sign and an empty string.
    match = _CURSOR.fullmatch(text)
    number = _CURSOR_MAX + 1 if match is None else int((match[1] or b"") + (match[2] or b"0"))
    if abs(number) > _CURSOR_MAX:
        raise CommandError("ERR invalid cursor")
    pattern, wanted = b"*", b"string"
    count = 10
    while options:
        option = options.popleft().upper()
        if option not in (b"MATCH", b"COUNT", b"TYPE") or not options:
            raise CommandError(SYNTAX_ERROR)
        value = options.popleft()
        if option == b"MATCH":
            pattern = value
        elif option == b"TYPE":
            wanted = value.lower()
        else:
            count = integer(value)
            if count < 1:
                raise CommandError(SYNTAX_ERROR)
    start, end = prefix_of(pattern)
    cursors, matches = session.host.resources.cursors, matcher(pattern, session.host.key_bytes_max)

    def resume(position: Position) -> Plan:
        size = max(count, position[1])
        call = _Scan(cursors, end, size, matches if wanted == b"string" else None)
        return call.page(max(start, position[0]), min(size, PAGE_KEYS_MAX))

    known = cursors.find(number) if number else (start, count)
    if known is not None:
        return resume(known)
    lookup = CursorLookup(number)

    def finish(results: list[Result], protocol: int) -> bytes | Plan:
        failed = failure(results[0])
        if failed is None:
            return resume(cast(Position, lookup.position))
        session.host.resources.count_request("scan", results[0].status)
        return failed

    return Plan([lookup], finish)


class _Scan:
    """One SCAN call: examines `count` keys and returns those that match. If `matches` is None, none do."""

    def __init__(
        self, cursors: Cursors, end: bytes | None, count: int, matches: Callable[[bytes], object] | None
    ) -> None:
        self._cursors = cursors
        self._end = end
        self._count = self._left = count
        self._matches = matches
        self._pages_left = _PAGES_MAX
        self._shown: list[bytes] = []

    def page(self, start: bytes, limit: int) -> Plan:
        operation = ScanOperation(start, self._end, keys_only=True, limit=limit)
        plan = Plan([operation], lambda results, _: failure(results[0]) or self._take(operation, limit))
        plan.built_bytes = lambda: sum(map(len, self._shown))
        return plan

    def _take(self, operation: ScanOperation, limit: int) -> bytes | Plan:
        keys = [item.key for item in operation.items]
        following = operation.following
        left = self._left = self._left - len(keys)
        if left < 0:
            following = keys[left]
            keys = keys[:left]
        if self._matches is not None:
            # Match page by page, because a slow pattern blocks the event loop.
            self._shown += filter(self._matches, keys)
        if left > 0 and following is not None and self._pages_left:
            # The page had too few live keys, so read another.
            self._pages_left -= 1
            return self.page(following, next_limit(limit, len(keys), left))
        # A page costs a quorum round trip whatever its size, and COUNT is advisory, so the size doubles on each call.
        cursor = 0 if following is None else self._cursors.issue((following, min(2 * self._count, PAGE_KEYS_MAX)))
        return replies.array([replies.bulk(b"%d" % cursor), replies.bulks(self._shown)])


class _Flush(PageConsumer):
    """Deletes the keys of each page before reading the next."""

    deleted = 0

    def failure(self, result: Result) -> bytes | None:
        return write_failure([result], self.deleted > 0)

    def __call__(self, keys: list[bytes], following: bytes | None, protocol: int) -> bytes | Plan:
        def take(results: list[Result], protocol: int) -> bytes | None:
            failed = write_failure(results, self.deleted > 0)
            self.deleted += sum([result.status == OK for result in results])
            return failed

        def next_page(protocol: int) -> bytes | Plan:
            return replies.OK if following is None else _every_page(following, self.end, self)

        return in_windows(keys, each_key(DELETE), take, next_page) if keys else next_page(protocol)


def _flush(session: Session, arguments: Arguments) -> Plan:
    check_flush_mode(arguments, SYNTAX_ERROR)
    return _every_page(b"", None, _Flush(None))


command("flushall", -1, "write", NO_KEY, "server", "1.0.0", "Deletes all keys, not atomically.", "[ASYNC|SYNC]")(_flush)
command("flushdb", -1, "write", NO_KEY, "server", "1.0.0", "Deletes all keys, not atomically.", "[ASYNC|SYNC]")(_flush)
