"""Connection commands: PING, SELECT, AUTH, HELLO, CLIENT and others."""

from collections import deque
from collections.abc import Callable
from typing import Final

from paxoskv.core import errors
from paxoskv.core.numbers import parse_integer
from paxoskv.frontends.redis import replies
from paxoskv.frontends.redis.commands.table import (
    NO_KEY,
    SYNTAX_ERROR,
    Arguments,
    AsyncCall,
    CommandError,
    arity_error,
    command,
    container,
    error_reply,
    integer,
    printable,
)
from paxoskv.frontends.redis.session import OFF, ON, SKIP_NEXT, Session

REDIS_VERSION: Final = "7.0.15"
"""The Redis version whose replies are reproduced."""
NO_DATABASE: Final = "ERR no database is selected: the last SELECT failed; only database 0 exists, use SELECT 0"
_ALWAYS: Final = "noscript loading stale fast no_auth allow_busy"
_HELLO: Final = "[protover [AUTH (username password)] [SETNAME clientname]]"
_BAD_NAME: Final = "ERR Client names cannot contain spaces, newlines or special characters."
_WRONG_PASSWORD: Final = "WRONGPASS invalid username-password pair or user is disabled."
_NO_PASSWORD: Final = (
    "ERR AUTH <password> called without any password configured for the default user. "
    "Are you sure your configuration is correct?"
)
_NAME_BYTES_MAX: Final = 1024
_PRINTABLE: Final = bytes(range(33, 127))


@command("ping", -1, "fast", NO_KEY, "connection", "1.0.0", "Returns PONG, or the message.", "[message]")
def ping(session: Session, arguments: Arguments) -> bytes:
    if len(arguments) > 1:
        raise CommandError(arity_error("ping"))
    return replies.bulk(arguments[0]) if arguments else replies.simple("PONG")


@command("echo", 2, "loading stale fast", NO_KEY, "connection", "1.0.0", "Returns the message.", "message")
def echo(session: Session, arguments: Arguments) -> bytes:
    return replies.bulk(arguments[0])


@command("select", 2, "loading stale fast", NO_KEY, "connection", "1.0.0", "Selects database 0.", "index")
def select(session: Session, arguments: Arguments) -> bytes:
    index = integer(arguments[0])
    if not -(2**31) <= index < 2**31:
        raise CommandError("ERR value is out of range, value must between -2147483648 and 2147483647")
    if index != 0:
        session.host.resources.log_unsupported("database", str(index))
        raise CommandError("ERR DB index is out of range")
    session.select_failed = False
    return replies.OK


@command("auth", -2, _ALWAYS, NO_KEY, "connection", "1.0.0", "Logs in.", "[username] password")
def auth(session: Session, arguments: Arguments) -> bytes | AsyncCall:
    if len(arguments) > 2:
        raise CommandError(SYNTAX_ERROR)
    return _log_in(session, arguments[0] if len(arguments) == 2 else None, arguments[-1], lambda: replies.OK)


def _log_in(
    session: Session, user: bytes | None, password: bytes, on_success: Callable[[], bytes]
) -> bytes | AsyncCall:
    if session.host.access.may_need_login:
        return AsyncCall(_check_password(session, user, password, on_success))
    return _log_in_without_users(user, on_success)


def _log_in_without_users(user: bytes | None, on_success: Callable[[], bytes]) -> bytes:
    """Answer as a Redis whose default user needs no password."""
    if user == b"default":
        return on_success()
    return replies.error(_NO_PASSWORD if user is None else _WRONG_PASSWORD)


async def _check_password(
    session: Session, user: bytes | None, password: bytes, on_success: Callable[[], bytes]
) -> bytes:
    name = "default" if user is None else user.decode(errors="replace")
    try:
        await session.host.log_in(session.access, name, password)
    except errors.AuthenticationFailed:
        return (
            replies.error(_WRONG_PASSWORD) if session.host.access.has_users else _log_in_without_users(user, on_success)
        )
    except errors.PaxosKVError as error:
        return error_reply(error)
    return on_success()


@command("hello", -1, _ALWAYS, NO_KEY, "connection", "6.0.0", "Chooses RESP2 or RESP3.", _HELLO)
def hello(session: Session, arguments: Arguments) -> bytes | AsyncCall:
    protocol = session.protocol
    credentials: tuple[bytes, bytes] | None = None
    options = deque(arguments)
    if options:
        version = parse_integer(options.popleft())
        if version is None:
            raise CommandError("ERR Protocol version is not an integer or out of range")
        if version not in (2, 3):
            raise CommandError("NOPROTO unsupported protocol version")
        protocol = version
    while options:
        option = options.popleft()
        if option.upper() == b"AUTH" and len(options) >= 2:
            credentials = options.popleft(), options.popleft()
        elif option.upper() == b"SETNAME" and options:
            name = options.popleft()
            _check_name(name)
            # As in Redis, the name is set even if a later option fails.
            session.name = name
        else:
            raise CommandError(f"ERR Syntax error in HELLO option '{printable(option)}'")
    if credentials is not None:
        return _log_in(session, credentials[0], credentials[1], lambda: _switch_protocol(session, protocol))
    if not session.access.is_authenticated:
        raise CommandError("NOAUTH HELLO needs a login: send AUTH first, or use HELLO <proto> AUTH <user> <pass>")
    return _switch_protocol(session, protocol)


def _switch_protocol(session: Session, protocol: int) -> bytes:
    session.protocol = protocol
    fields = [
        (b"server", replies.bulk(b"redis")),
        (b"version", replies.bulk(REDIS_VERSION.encode())),
        (b"proto", replies.integer(protocol)),
        (b"id", replies.integer(session.id)),
        (b"mode", replies.bulk(b"standalone")),
        (b"role", replies.bulk(b"master")),
        (b"modules", replies.EMPTY_ARRAY),
    ]
    return replies.mapping([(replies.bulk(field_name), value) for field_name, value in fields], protocol)


def _check_name(name: bytes, error_text: str = _BAD_NAME) -> None:
    if len(name) > _NAME_BYTES_MAX:
        raise CommandError(f"ERR a name has at most {_NAME_BYTES_MAX} bytes, this one {len(name)}")
    if name.translate(None, _PRINTABLE):
        raise CommandError(error_text)


container("client", "connection", "2.4.0", "Manages client connections.")
_OWN: Final = "noscript loading stale"
_ADMIN: Final = "admin noscript loading stale"
_IDS_MAX: Final = 4096
_KINDS: Final = frozenset((b"normal", b"master", b"replica", b"slave", b"pubsub"))


@command("client|id", 2, _OWN, NO_KEY, "connection", "5.0.0", "Returns the connection id.")
def client_id(session: Session, arguments: Arguments) -> bytes:
    return replies.integer(session.id)


@command("client|getname", 2, _OWN, NO_KEY, "connection", "2.6.9", "The name of this connection.")
def client_getname(session: Session, arguments: Arguments) -> bytes:
    return replies.bulk_or_null(session.name or None, session.protocol)


@command("client|setname", 3, _OWN, NO_KEY, "connection", "2.6.9", "Names this connection.", "connection-name")
def client_setname(session: Session, arguments: Arguments) -> bytes:
    _check_name(arguments[0])
    session.name = arguments[0]
    return replies.OK


_ATTRIBUTES: Final = "(LIB-NAME libname|LIB-VER libver)"


@command("client|setinfo", 4, _OWN, NO_KEY, "connection", "7.2.0", "Identifies the client library.", _ATTRIBUTES)
def client_setinfo(session: Session, arguments: Arguments) -> bytes:
    attribute, value = printable(arguments[0]), arguments[1]
    if attribute.lower() not in session.library:
        raise CommandError(f"ERR Unrecognized option '{attribute}'")
    _check_name(value, f"ERR {attribute} cannot contain spaces, newlines or special characters.")
    session.library[attribute.lower()] = value
    return replies.OK


@command("client|info", 2, _OWN, NO_KEY, "connection", "6.2.0", "Describes this connection.")
def client_info(session: Session, arguments: Arguments) -> bytes:
    return replies.verbatim(session.describe() + "\n", session.protocol)


_FILTERS: Final = "[TYPE (NORMAL|MASTER|REPLICA|PUBSUB)] [ID client-id...]"


@command("client|list", -2, _ADMIN, NO_KEY, "connection", "2.4.0", "Describes all connections.", _FILTERS)
def client_list(session: Session, arguments: Arguments) -> bytes:
    chosen = list(session.sessions.open.values())
    if arguments:
        kind = arguments[0].upper()
        if kind == b"TYPE" and len(arguments) == 2:
            if arguments[1].lower() not in _KINDS:
                raise CommandError(f"ERR Unknown client type '{printable(arguments[1])}'")
            if arguments[1].lower() != b"normal":
                chosen = []
        elif kind == b"ID" and len(arguments) > 1:
            if len(arguments) > _IDS_MAX + 1:
                raise CommandError(f"ERR too many ids: {len(arguments) - 1}, at most {_IDS_MAX} at a time")
            # Keeps the order and duplicates of the requested ids.
            connected = session.sessions.open
            wanted = [integer(each, "ERR Invalid client ID") for each in arguments[1:]]
            chosen = [connected[number] for number in wanted if number in connected]
        else:
            raise CommandError(SYNTAX_ERROR)
    return replies.verbatim("".join(each.describe() + "\n" for each in chosen), session.protocol)


@command("client|reply", 3, _OWN, NO_KEY, "connection", "3.2.0", "Turns replies on or off.", "(ON|OFF|SKIP)")
def client_reply(session: Session, arguments: Arguments) -> bytes:
    modes = {b"ON": ON, b"OFF": OFF, b"SKIP": SKIP_NEXT}
    mode = modes.get(arguments[0].upper())
    if mode is None:
        raise CommandError(SYNTAX_ERROR)
    if mode != SKIP_NEXT or session.replies != OFF:
        session.replies = mode
    # Only ON has a reply.
    return replies.OK if mode == ON else b""


@command("client|order", 3, _OWN, NO_KEY, "connection", "1.0.0", "Sets how a pipeline is ordered.", "(FULL|KEY)")
def client_order(session: Session, arguments: Arguments) -> bytes:
    if arguments[0].upper() not in (b"FULL", b"KEY"):
        raise CommandError(SYNTAX_ERROR)
    session.full_order = arguments[0].upper() == b"FULL"
    return replies.OK


def _switch(arguments: Arguments) -> bool:
    if arguments[0].upper() not in (b"ON", b"OFF"):
        raise CommandError(SYNTAX_ERROR)
    return arguments[0].upper() == b"ON"


@command("client|no-evict", 3, _ADMIN, NO_KEY, "connection", "7.0.0", "Has no effect.", "(ON|OFF)")
def client_no_evict(session: Session, arguments: Arguments) -> bytes:
    session.no_evict = _switch(arguments)
    return replies.OK


@command("client|no-touch", 3, _OWN, NO_KEY, "connection", "7.2.0", "Has no effect.", "(ON|OFF)")
def client_no_touch(session: Session, arguments: Arguments) -> bytes:
    session.no_touch = _switch(arguments)
    return replies.OK


@command("reset", 1, _ALWAYS, NO_KEY, "connection", "6.2.0", "Resets the connection.")
def reset(session: Session, arguments: Arguments) -> bytes:
    session.reset()
    return replies.simple("RESET")


@command("quit", -1, _ALWAYS, NO_KEY, "connection", "1.0.0", "Closes the connection.")
def quit_(session: Session, arguments: Arguments) -> bytes:
    session.closing = True
    return replies.OK
