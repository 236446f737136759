"""RENAME, RENAMENX and COPY. Each takes several steps, so it runs as a job unless it is already part of one."""

from typing import Final

from paxoskv.core.operations import CONDITION_FAILED, DELETE, GET, PUT, Operation
from paxoskv.core.results import Result
from paxoskv.frontends.redis import replies
from paxoskv.frontends.redis.commands.jobs import start_command
from paxoskv.frontends.redis.commands.table import (
    SYNTAX_ERROR,
    TWO_KEYS,
    Arguments,
    CommandError,
    Plan,
    SingleCall,
    command,
    integer,
)
from paxoskv.frontends.redis.session import Session

_NO_SUCH_KEY: Final = replies.error("ERR no such key")


def _transfer(source: bytes, destination: bytes, replaces: bool, keeps_source: bool, success: bytes) -> Plan:
    """Return the steps that give the destination the source's value and expiry."""

    def write(results: list[Result], protocol: int) -> bytes | Plan:
        found = results[0]
        if found.value is None:
            return replies.ZERO if keeps_source else _NO_SUCH_KEY
        if source == destination:
            return success if replaces else replies.ZERO
        condition = None if replaces else 0
        return Plan([Operation(PUT, destination, found.value, condition, expiry=found.expires_at)], delete)

    def delete(results: list[Result], protocol: int) -> bytes | Plan:
        if results[0].status == CONDITION_FAILED:
            return replies.ZERO
        return success if keeps_source else Plan([Operation(DELETE, source)], lambda results, protocol: success)

    return Plan([Operation(GET, source)], write)


@command("rename", 3, "write", TWO_KEYS, "generic", "1.0.0", "Renames a key.", "key newkey")
def rename(session: Session, arguments: Arguments) -> SingleCall | Plan:
    if not session.is_isolated:
        return start_command(session, b"rename", arguments)
    return _transfer(arguments[0], arguments[1], replaces=True, keeps_source=False, success=replies.OK)


@command("renamenx", 3, "write fast", TWO_KEYS, "generic", "1.0.0", "Renames a key to an unused name.", "key newkey")
def renamenx(session: Session, arguments: Arguments) -> SingleCall | Plan:
    if not session.is_isolated:
        return start_command(session, b"renamenx", arguments)
    return _transfer(arguments[0], arguments[1], replaces=False, keeps_source=False, success=replies.ONE)


@command(
    "copy",
    -3,
    "write denyoom",
    TWO_KEYS,
    "generic",
    "6.2.0",
    "Copies a key's value and expiry to another key.",
    "source destination [DB destination-db:integer] [REPLACE]",
)
def copy(session: Session, arguments: Arguments) -> SingleCall | Plan:
    source, destination = arguments[:2]
    replaces, at = False, 2
    while at < len(arguments):
        option = arguments[at].upper()
        if option == b"REPLACE":
            replaces = True
        elif option == b"DB" and at + 1 < len(arguments):
            at += 1
            if integer(arguments[at]):
                raise CommandError("ERR DB index is out of range")
        else:
            raise CommandError(SYNTAX_ERROR)
        at += 1
    if source == destination:
        raise CommandError("ERR source and destination objects are the same")
    if not session.is_isolated:
        return start_command(session, b"copy", arguments)
    return _transfer(source, destination, replaces, keeps_source=True, success=replies.ONE)
