"""String commands: GET, SET and their variants, and deletion by value."""

from typing import Final

from paxoskv.core.operations import (
    APPEND,
    CONDITION_FAILED,
    DELETE,
    EXISTS,
    GET,
    HAS_EXPIRY,
    KEEP,
    NEVER,
    OK,
    PUT,
    RENEW,
    SETRANGE,
    SWAP,
    TAKE,
    VALUE_TOO_LARGE,
    Condition,
    Operation,
    expiring_operation,
    range_argument,
)
from paxoskv.core.results import Result
from paxoskv.frontends.redis import replies
from paxoskv.frontends.redis.commands.expiry import (
    KEEPTTL,
    PERSIST,
    TimeUnknown,
    lifetime_option,
    parse_expiry_option,
)
from paxoskv.frontends.redis.commands.jobs import make_atomic, start_command
from paxoskv.frontends.redis.commands.table import (
    ALL_KEYS,
    ONE_KEY,
    REPLY_BYTES_MAX,
    REPLY_TOO_LARGE,
    SYNTAX_ERROR,
    TOO_LONG,
    WINDOW,
    Arguments,
    CommandError,
    Plan,
    SingleCall,
    arity_error,
    command,
    each_key,
    in_windows,
    integer,
    reads_per_round,
    value_of,
    worst_failure,
    write_failure,
)
from paxoskv.frontends.redis.session import Session

_EXPIRATION: Final = "EX seconds|PX milliseconds|EXAT unix-time-seconds|PXAT unix-time-milliseconds"
_SET_CONDITIONS: Final = {b"NX": 0, b"XX": EXISTS}
_OTHER_COMPARISONS: Final = (b"IFNE", b"IFDEQ", b"IFDNE")
"""Redis 8.4 has these besides IFEQ. The engines evaluate none of them."""


def value_reply(result: Result, protocol: int) -> bytes:
    """The value, or null."""
    value = result.value
    return replies.bulk(value) if type(value) is bytes else replies.null(protocol)


def ok_reply(result: Result, protocol: int) -> bytes:
    """Reply OK to any successful result."""
    return replies.OK


def length_reply(result: Result, protocol: int) -> bytes:
    """Reply with the new length, or with an error if the value would be too large."""
    if result.status == VALUE_TOO_LARGE:
        return replies.error(TOO_LONG)
    assert isinstance(result.value, int)
    return replies.integer(result.value)


def _ok_or_null(result: Result, protocol: int) -> bytes:
    return replies.null(protocol) if result.status == CONDITION_FAILED else replies.OK


def _set_flag(result: Result, protocol: int) -> bytes:
    return replies.ONE if result.status == OK else replies.ZERO


def _refuse_other_comparison(option: bytes) -> None:
    if option in _OTHER_COMPARISONS:
        raise CommandError(f"ERR {option.decode()} is not supported: compare with IFEQ, or use WATCH or a script")


@command("get", 2, "readonly fast", ONE_KEY, "string", "1.0.0", "Returns the string value of a key.", "key")
def get(session: Session, arguments: Arguments) -> SingleCall:
    return SingleCall(Operation(GET, arguments[0]), value_reply)


@command(
    "set",
    -3,
    "write denyoom",
    ONE_KEY,
    "string",
    "1.0.0",
    "Sets the string value of a key.",
    f"key value [NX|XX|IFEQ ifeq-value] [GET] [{_EXPIRATION}|KEEPTTL]",
)
def set_(session: Session, arguments: Arguments) -> SingleCall:
    if len(arguments) == 2:
        return SingleCall(Operation(PUT, arguments[0], arguments[1]), ok_reply)
    key, value, *options = arguments
    condition: Condition = None
    returns = False
    expiry: int | None = None
    lifetime: tuple[bytes, bytes] | None = None
    at = 0
    while at < len(options):
        option = options[at].upper()
        if option in _SET_CONDITIONS and condition in (None, _SET_CONDITIONS[option]):
            condition = _SET_CONDITIONS[option]
        elif option == b"IFEQ" and condition is None and at + 1 < len(options):
            at += 1
            condition = options[at]
        elif option == b"GET":
            returns = True
        elif option == KEEPTTL and lifetime is None:
            expiry = KEEP
        elif (
            (found := lifetime_option(options, at)) is not None
            and expiry is None
            and (lifetime is None or lifetime[0] == found[0])
        ):
            lifetime = found
            at += 1
        else:
            _refuse_other_comparison(option)
            raise CommandError(SYNTAX_ERROR)
        at += 1
    lifetime_ms: int | None = None
    if lifetime is not None:
        expiry, lifetime_ms = parse_expiry_option(session, *lifetime, "set")
    operation = expiring_operation(SWAP if returns else PUT, key, value, condition, expiry, lifetime_ms)
    return SingleCall(operation, value_reply if returns else _ok_or_null)


@command("setnx", 3, "write denyoom fast", ONE_KEY, "string", "1.0.0", "Sets a key if it does not exist.", "key value")
def setnx(session: Session, arguments: Arguments) -> SingleCall:
    return SingleCall(Operation(PUT, arguments[0], arguments[1], 0), _set_flag)


@command(
    "setex",
    4,
    "write denyoom",
    ONE_KEY,
    "string",
    "2.0.0",
    "Sets a key and its time to live, in seconds.",
    "key seconds value",
)
def setex(session: Session, arguments: Arguments) -> SingleCall:
    key, lifetime, value = arguments
    expiry, lifetime_ms = parse_expiry_option(session, b"EX", lifetime, "setex")
    return SingleCall(expiring_operation(PUT, key, value, None, expiry, lifetime_ms), ok_reply)


@command(
    "psetex",
    4,
    "write denyoom",
    ONE_KEY,
    "string",
    "2.6.0",
    "Sets a key and its time to live, in milliseconds.",
    "key milliseconds value",
)
def psetex(session: Session, arguments: Arguments) -> SingleCall:
    key, lifetime, value = arguments
    expiry, lifetime_ms = parse_expiry_option(session, b"PX", lifetime, "psetex")
    return SingleCall(expiring_operation(PUT, key, value, None, expiry, lifetime_ms), ok_reply)


@command(
    "getset", 3, "write denyoom fast", ONE_KEY, "string", "1.0.0", "Sets a key and returns its old value.", "key value"
)
def getset(session: Session, arguments: Arguments) -> SingleCall:
    return SingleCall(Operation(SWAP, arguments[0], arguments[1]), value_reply)


@command("getdel", 2, "write fast", ONE_KEY, "string", "6.2.0", "Returns the value of a key and deletes it.", "key")
def getdel(session: Session, arguments: Arguments) -> SingleCall:
    return SingleCall(Operation(TAKE, arguments[0]), value_reply)


@command("delifeq", 3, "write fast", ONE_KEY, "string", "9.0.0", "Deletes a key if it holds this value.", "key value")
def delifeq(session: Session, arguments: Arguments) -> SingleCall:
    return SingleCall(Operation(DELETE, arguments[0], condition=arguments[1]), _set_flag)


@command(
    "delex",
    -2,
    "write fast",
    ONE_KEY,
    "string",
    "8.4.0",
    "Deletes a key, optionally only if it holds this value.",
    "key [IFEQ ifeq-value]",
)
def delex(session: Session, arguments: Arguments) -> SingleCall:
    if len(arguments) == 1:
        return SingleCall(Operation(DELETE, arguments[0]), _set_flag)
    if len(arguments) != 3:
        raise CommandError(arity_error("delex"))
    key, option, value = arguments
    if option.upper() != b"IFEQ":
        _refuse_other_comparison(option.upper())
        raise CommandError("ERR Invalid condition. Use IFEQ")
    return SingleCall(Operation(DELETE, key, condition=value), _set_flag)


@command(
    "getex",
    -2,
    "write fast",
    ONE_KEY,
    "string",
    "6.2.0",
    "Returns the value of a key and changes its expiry.",
    f"key [{_EXPIRATION}|PERSIST]",
)
def getex(session: Session, arguments: Arguments) -> SingleCall:
    key, *options = arguments
    if not options:
        return SingleCall(Operation(GET, key), value_reply)
    if all([option.upper() == PERSIST for option in options]):
        # Without a TTL, a write would only raise the version and abort watchers. A failed condition returns the value.
        return SingleCall(Operation(RENEW, key, condition=HAS_EXPIRY, expiry=NEVER), value_reply)
    found = [lifetime_option(options, at) for at in range(0, len(options), 2)]
    lifetime = found[-1]
    if lifetime is None or any([each is None or each[0] != lifetime[0] for each in found]):
        raise CommandError(SYNTAX_ERROR)
    try:
        expiry, lifetime_ms = parse_expiry_option(session, *lifetime, "getex")
    except TimeUnknown:
        raise
    except CommandError as error:
        # Redis checks that the key exists before it validates the expiry.
        text = str(error)
        return SingleCall(
            Operation(GET, key),
            lambda result, protocol: replies.null(protocol) if result.value is None else replies.error(text),
        )
    return SingleCall(expiring_operation(RENEW, key, None, None, expiry, lifetime_ms), value_reply)


@command("mget", -2, "readonly fast", ALL_KEYS, "string", "1.0.0", "Returns the values of several keys.", "key...")
def mget(session: Session, arguments: Arguments) -> Plan:
    count = len(arguments)
    found: list[bytes] = []
    size = 0

    def take(results: list[Result], protocol: int) -> bytes | None:
        nonlocal size
        failed = worst_failure(results)
        if failed is not None:
            return failed
        if size + sum([len(result.value) for result in results if type(result.value) is bytes]) > REPLY_BYTES_MAX:
            return replies.error(REPLY_TOO_LARGE)  # Before the values are copied.
        latest = b"".join([value_reply(result, protocol) for result in results])
        size += len(latest)
        found.append(latest)
        return replies.error(REPLY_TOO_LARGE) if size > REPLY_BYTES_MAX else None

    plan = in_windows(
        arguments, each_key(GET), take, lambda protocol: replies.joined(count, found), reads_per_round(count)
    )
    plan.built_bytes = lambda: size
    return make_atomic(session, plan, count)


@command("mset", -3, "write denyoom", (1, -1, 2), "string", "1.0.1", "Sets several keys.", "(key value)...")
def mset(session: Session, arguments: Arguments) -> Plan:
    if len(arguments) % 2:
        raise CommandError(arity_error("mset"))
    return make_atomic(session, _put_each(arguments, replies.OK), len(arguments) // 2)


@command(
    "msetnx", -3, "write denyoom", (1, -1, 2), "string", "1.0.1", "Sets several keys if none exists.", "(key value)..."
)
def msetnx(session: Session, arguments: Arguments) -> SingleCall | Plan:
    if len(arguments) % 2:
        raise CommandError(arity_error("msetnx"))
    if not session.is_isolated:
        return start_command(session, b"msetnx", arguments)

    def put_if_absent(results: list[Result], protocol: int) -> bytes | Plan:
        exists = any([result.value is not None for result in results])
        return replies.ZERO if exists else _put_each(arguments, replies.ONE)

    return Plan(each_key(GET)(arguments[::2]), put_if_absent)


def _put_each(arguments: Arguments, reply: bytes) -> Plan:
    """Return the plan that sets keys."""
    changed = False

    def begin(pairs: Arguments) -> list[Operation]:
        # For a repeated key, the last value wins.
        return [Operation(PUT, key, value) for key, value in dict(zip(pairs[::2], pairs[1::2], strict=True)).items()]

    def take(results: list[Result], protocol: int) -> bytes | None:
        nonlocal changed
        failed = write_failure(results, changed)
        changed = True
        return failed

    return in_windows(arguments, begin, take, lambda protocol: reply, 2 * WINDOW)


@command("append", 3, "write denyoom fast", ONE_KEY, "string", "2.0.0", "Appends to the value of a key.", "key value")
def append(session: Session, arguments: Arguments) -> SingleCall:
    return SingleCall(Operation(APPEND, arguments[0], arguments[1]), length_reply)


@command("strlen", 2, "readonly fast", ONE_KEY, "string", "2.2.0", "Returns the length of a value.", "key")
def strlen(session: Session, arguments: Arguments) -> SingleCall:
    return SingleCall(
        Operation(GET, arguments[0]), lambda result, protocol: replies.integer(len(value_of(result) or b""))
    )


def _getrange(session: Session, arguments: Arguments) -> SingleCall:
    key, first, last = arguments
    start, end = integer(first), integer(last)

    def finish(result: Result, protocol: int) -> bytes:
        value = value_of(result) or b""
        if start < 0 and end < 0 and start > end:
            return replies.EMPTY_BULK
        begin = max(start + len(value), 0) if start < 0 else start
        stop = max(end + len(value), 0) if end < 0 else end
        return replies.bulk(value[begin : stop + 1])

    return SingleCall(Operation(GET, key), finish)


command("getrange", 4, "readonly", ONE_KEY, "string", "2.4.0", "Returns a part of a value.", "key start end")(_getrange)
command(
    "substr", 4, "readonly", ONE_KEY, "string", "1.0.0", "Returns a part of a value. Use GETRANGE.", "key start end"
)(_getrange)


@command(
    "setrange", 4, "write denyoom", ONE_KEY, "string", "2.2.0", "Overwrites a part of a value.", "key offset value"
)
def setrange(session: Session, arguments: Arguments) -> SingleCall:
    key, text, part = arguments
    offset = integer(text)
    if offset < 0:
        raise CommandError("ERR offset is out of range")
    if part and offset + len(part) > session.host.value_bytes_max:
        raise CommandError(TOO_LONG)
    return SingleCall(Operation(SETRANGE, key, range_argument(offset, part)), length_reply)
