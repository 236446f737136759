"""The scripts by which client libraries release and prolong their locks, or count.

There is no Lua here. A few scripts are known by their text, and each changes its key by one atomic operation, whose
condition is what the script compares. White space, comments and quotes may differ.
"""

import re
from collections import OrderedDict
from collections.abc import Callable
from hashlib import sha1
from typing import Final

from paxoskv.core.operations import CONDITION_FAILED, DELETE, EXISTS, EXPIRE, EXPIRY_MAX, GET, INCR, OK, PUT, Operation
from paxoskv.core.results import Result
from paxoskv.redis import replies
from paxoskv.redis.commands.counters import sum_reply
from paxoskv.redis.commands.expiry import FIRST_MS, parse_expire_time, parse_expiry_option
from paxoskv.redis.commands.table import (
    NO_KEY,
    Arguments,
    CommandError,
    Plan,
    SingleCall,
    check_flush_mode,
    command,
    container,
    failure,
    integer,
    printable,
)
from paxoskv.redis.session import Session

_LOADED_MAX: Final = 1000
_SCRIPT_BYTES_MAX: Final = 4096
_WORDS: Final = re.compile(rb"""--(?!\[)[^\n]*|\w+|"\w*"|'\w*'|[^\w\s]""")
_CALLED: Final = re.compile(rb'(?<=call \( )"\w+"')

Script = Callable[[Session, bytes, Arguments], "SingleCall | Plan"]
"""Makes of a key and the further arguments what is to be done."""


def _meaning(text: bytes) -> bytes:
    """The words of a script, the same for all that differ in nothing that Lua or Redis would notice."""
    words = [word.replace(b"'", b'"') for word in _WORDS.findall(text) if word[:2] != b"--"]
    return _CALLED.sub(lambda match: match[0].lower(), b" ".join(words))


def _flag(result: Result, protocol: int) -> bytes:
    return replies.ONE if result.status == OK else replies.ZERO


def _release(session: Session, key: bytes, values: Arguments) -> SingleCall:
    return SingleCall(Operation(DELETE, key, condition=values[0]), _flag)


def _prolong(session: Session, key: bytes, values: Arguments) -> SingleCall:
    expiry = parse_expire_time(session, values[1], "pexpire")
    return SingleCall(Operation(EXPIRE, key, condition=values[0], expiry=expiry), _flag, has_ttl=True)


def _prolong_or_keep(session: Session, key: bytes, values: Arguments) -> SingleCall:
    """As `_prolong`, but no time at all leaves the key as it is."""
    if integer(values[1]) > 0:
        return _prolong(session, key, values)
    token = values[0]
    return SingleCall(
        Operation(GET, key), lambda result, protocol: replies.ONE if result.value == token else replies.ZERO
    )


def _set_anew(session: Session, key: bytes, values: Arguments) -> SingleCall:
    expiry = parse_expiry_option(session, b"PX", values[1], "set")
    return SingleCall(Operation(PUT, key, values[0], values[0], expiry=expiry), _flag, has_ttl=True)


def _acquire(session: Session, key: bytes, values: Arguments) -> SingleCall:
    expiry = parse_expiry_option(session, b"PX", values[1], "set")
    return SingleCall(Operation(PUT, key, values[0], 0, expiry=expiry), _flag, has_ttl=True)


class _Extension:
    """Adds to the time that a lock has left: reads it, and changes it if the key still has that version."""

    def __init__(self, session: Session, key: bytes, values: Arguments, keeps: bool) -> None:
        """`keeps`: when no time would be left, the key stays as it is."""
        parse_expire_time(session, values[1], "pexpire")  # Refuses what is no time.
        self._session = session
        self._key = key
        self._token = values[0]
        self._more_ms = integer(values[1])
        self._adds = values[2] == b"0"
        self._keeps = keeps

    def plan(self) -> Plan:
        return Plan([Operation(GET, self._key)], self._change)

    def _change(self, results: list[Result], protocol: int) -> bytes | Plan:
        read = results[0]
        failed = failure(read)
        if failed is not None:
            return failed
        if read.value != self._token or not read.expires_at:
            return replies.ZERO
        now = self._session.host.wall_ms()
        expiry = min((read.expires_at if self._adds else now) + self._more_ms, EXPIRY_MAX)
        if expiry <= now and self._keeps:
            return replies.ONE
        change = Operation(EXPIRE, self._key, condition=read.version, expiry=max(expiry, FIRST_MS))
        return Plan([change], self._changed)

    def _changed(self, results: list[Result], protocol: int) -> bytes | Plan:
        # If somebody was quicker, the result has what is there now.
        return replies.ONE if results[0].status == OK else self._change(results, protocol)


def _extend(session: Session, key: bytes, values: Arguments) -> Plan:
    return _Extension(session, key, values, keeps=False).plan()


def _extend_or_keep(session: Session, key: bytes, values: Arguments) -> Plan:
    return _Extension(session, key, values, keeps=True).plan()


def _add_time(session: Session, key: bytes, values: Arguments) -> Plan:
    return _extend(session, key, [*values[:2], b"0"])


def _increment(session: Session, key: bytes, values: Arguments) -> SingleCall:
    return SingleCall(Operation(INCR, key, integer(values[0])), sum_reply)


def _increment_existing(session: Session, key: bytes, values: Arguments) -> SingleCall:
    def finish(result: Result, protocol: int) -> bytes:
        return replies.null(protocol) if result.status == CONDITION_FAILED else sum_reply(result, protocol)

    return SingleCall(Operation(INCR, key, integer(values[0]), EXISTS), finish)


_INCREMENT: Final = b"return redis.call('incrby', KEYS[1], ARGV[1])"
_IF_EXISTS: Final = b"local exists = redis.call('exists', KEYS[1]) if (exists == 1) then %b else return false end"
_IF_OWN: Final = b"if redis.call('get', KEYS[1]) == ARGV[1] then return redis.call(%b) else return 0 end"
_IF_OWN_NO_ELSE: Final = _IF_OWN.replace(b"else return 0 end", b"end return 0")
_NAMED: Final = b"local key = KEYS[1] local identifier = ARGV[1] "
_UNLESS_OWN: Final = (
    b"local token = redis.call('get', KEYS[1]) if not token or token ~= ARGV[1] then return 0 end %b return 1"
)
_TIME_LEFT: Final = (
    b"local expiration = redis.call('pttl', KEYS[1]) if not expiration then expiration = 0 end "
    b"if expiration < 0 then return 0 end "
)
_ADD: Final = _TIME_LEFT + (
    b"local newttl = ARGV[2] if ARGV[3] == '0' then newttl = ARGV[2] + expiration end %b"
    b"redis.call('pexpire', KEYS[1], newttl)"
)
_EACH: Final = b"for i, key in ipairs(KEYS) do %b end "
_SET_EACH: Final = _EACH % b"redis.call('set', key, ARGV[1], 'PX', ARGV[2])" + b"return #KEYS"
_KNOWN: Final[dict[bytes, tuple[Script, int]]] = {
    _meaning(text): (script, values)
    for text, script, values in (
        # The documentation of Redis, and who has copied it.
        (_IF_OWN % b"'del', KEYS[1]", _release, 1),
        (_IF_OWN % b"'pexpire', KEYS[1], ARGV[2]", _prolong, 2),
        (_IF_OWN_NO_ELSE % b"'del', KEYS[1]", _release, 1),
        (_IF_OWN_NO_ELSE % b"'pexpire', KEYS[1], ARGV[2]", _prolong, 2),
        # The mutexes of redis-semaphore.
        (
            _NAMED + b"if redis.call('get', key) == identifier then return redis.call('del', key) end return 0",
            _release,
            1,
        ),
        (
            _NAMED + b"local lockTimeout = ARGV[2] local value = redis.call('get', key) "
            b"if value == identifier then redis.call('pexpire', key, lockTimeout) return 1 end return 0",
            _prolong,
            2,
        ),
        # redis-py and valkey-py, until 2026 and since.
        (_UNLESS_OWN % b"redis.call('del', KEYS[1])", _release, 1),
        (_UNLESS_OWN % b"redis.call('pexpire', KEYS[1], ARGV[2])", _prolong, 2),
        (
            _UNLESS_OWN % b"if tonumber(ARGV[2]) > 0 then redis.call('pexpire', KEYS[1], ARGV[2]) end",
            _prolong_or_keep,
            2,
        ),
        (_UNLESS_OWN % (_ADD % b""), _extend, 3),
        (_UNLESS_OWN % (_ADD % b"if tonumber(newttl) <= 0 then return 1 end "), _extend_or_keep, 3),
        # coredis.
        (_UNLESS_OWN % (_TIME_LEFT + b"redis.call('pexpire', KEYS[1], expiration + ARGV[2])"), _add_time, 2),
        # redlock for Node.js, which may have several keys; here it has one.
        (_EACH % b"if redis.call('exists', key) == 1 then return 0 end" + _SET_EACH, _acquire, 2),
        (_EACH % b"if redis.call('get', key) ~= ARGV[1] then return 0 end" + _SET_EACH, _set_anew, 2),
        (
            b"local count = 0 "
            + _EACH % b"if redis.call('get', key) == ARGV[1] then redis.pcall('del', key) count = count + 1 end"
            + b"return count",
            _release,
            1,
        ),
        # django-redis. Refused, it would read and set, and lose increments without a word.
        (_INCREMENT, _increment, 1),
        (_IF_EXISTS % _INCREMENT, _increment_existing, 1),
    )
}


class _Loaded:
    """Scripts that were sent to this node, by their digests, as EVALSHA names them."""

    def __init__(self) -> None:
        self._scripts: OrderedDict[bytes, tuple[Script, int]] = OrderedDict()

    def load(self, text: bytes, name: str) -> bytes:
        """The digest of a script that is known. Raises CommandError."""
        found = _KNOWN.get(_meaning(text)) if len(text) <= _SCRIPT_BYTES_MAX else None
        if found is None:
            raise CommandError(
                f"ERR {name} is not supported: there are no scripts here but those that release and prolong the locks "
                "of redis-py, valkey-py and Redlock, and the increments of django-redis; CAS, SETV and INCRBY change a "
                "key atomically"
            )
        digest = sha1(text).hexdigest().encode()
        self._scripts[digest] = found
        if len(self._scripts) > _LOADED_MAX:
            self._scripts.popitem(last=False)
        return digest

    def find(self, digest: bytes) -> tuple[Script, int] | None:
        """The script of a digest, None if it was not sent, or long ago."""
        return self._scripts.get(digest.lower())

    def forget(self) -> None:
        """Know none of them any more."""
        self._scripts.clear()


_LOADED: Final = _Loaded()
_FLAGS: Final = "noscript stale skip_monitor no_mandatory_keys movablekeys"
_NO_SCRIPT: Final = "NOSCRIPT No matching script. Please use EVAL."
_DIGEST_BYTES: Final = 40
_KEYS_AND_VALUES: Final = "numkeys:integer [key...] [arg...]"


def _run(session: Session, name: str, arguments: Arguments) -> SingleCall | Plan:
    if name == "EVALSHA" and len(arguments[0]) != _DIGEST_BYTES:
        raise CommandError(_NO_SCRIPT)
    count = integer(arguments[1])
    if count > len(arguments) - 2:
        raise CommandError("ERR Number of keys can't be greater than number of args")
    if count < 0:
        raise CommandError("ERR Number of keys can't be negative")
    found = _LOADED.find(arguments[0] if name == "EVALSHA" else _LOADED.load(arguments[0], name))
    if found is None:
        raise CommandError(_NO_SCRIPT)
    script, values = found
    if count != 1:
        raise CommandError(f"ERR {name} is not supported for {count} keys: every key stands for itself here")
    if len(arguments) - 3 < values:
        raise CommandError(f"ERR this script takes {values} arguments behind its key")
    return script(session, arguments[2], arguments[3:])


@command(
    "eval", -3, _FLAGS, (3, 3, 1), "scripting", "2.6.0", "Releases or prolongs a lock.", f"script {_KEYS_AND_VALUES}"
)
def eval_(session: Session, arguments: Arguments) -> SingleCall | Plan:
    return _run(session, "EVAL", arguments)


@command(
    "evalsha", -3, _FLAGS, (3, 3, 1), "scripting", "2.6.0", "Releases or prolongs a lock.", f"sha1 {_KEYS_AND_VALUES}"
)
def evalsha(session: Session, arguments: Arguments) -> SingleCall | Plan:
    return _run(session, "EVALSHA", arguments)


container("script", "scripting", "2.6.0", "The scripts of locks.")


@command("script|load", 3, "noscript stale", NO_KEY, "scripting", "2.6.0", "Takes a script for EVALSHA.", "script")
def script_load(session: Session, arguments: Arguments) -> bytes:
    return replies.bulk(_LOADED.load(arguments[0], "SCRIPT LOAD"))


@command("script|exists", -3, "noscript", NO_KEY, "scripting", "2.6.0", "Which scripts EVALSHA knows.", "sha1...")
def script_exists(session: Session, arguments: Arguments) -> bytes:
    return replies.array([replies.ZERO if _LOADED.find(digest) is None else replies.ONE for digest in arguments])


@command("script|flush", -2, "noscript", NO_KEY, "scripting", "2.6.0", "Forgets what EVALSHA knows.", "[ASYNC|SYNC]")
def script_flush(session: Session, arguments: Arguments) -> bytes:
    check_flush_mode(arguments, "ERR SCRIPT FLUSH only support SYNC|ASYNC option")
    _LOADED.forget()
    return replies.OK


# Redis' own tests, and others', begin by deleting all functions.
container("function", "scripting", "7.0.0", "There are none.", "7.0.0")


@command("function|flush", -2, "write noscript", NO_KEY, "scripting", "7.0.0", "Has nothing to do.", "[ASYNC|SYNC]")
def function_flush(session: Session, arguments: Arguments) -> bytes:
    check_flush_mode(arguments, "ERR FUNCTION FLUSH only supports SYNC|ASYNC option")
    return replies.OK


@command(
    "function|list",
    -2,
    "noscript",
    NO_KEY,
    "scripting",
    "7.0.0",
    "An empty list.",
    "[LIBRARYNAME library-name-pattern] [WITHCODE]",
)
def function_list(session: Session, arguments: Arguments) -> bytes:
    options = iter(arguments)
    for option in options:
        if option.upper() == b"LIBRARYNAME":
            if next(options, None) is None:
                raise CommandError("ERR library name argument was not given")
        elif option.upper() != b"WITHCODE":
            raise CommandError(f"ERR Unknown argument {printable(option)}")
    return replies.EMPTY_ARRAY
