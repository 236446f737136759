"""EVAL, EVALSHA and SCRIPT. `frontends.redis.atomic` executes the scripts."""

from typing import Final

from paxoskv.core.results import Result
from paxoskv.frontends.redis import replies
from paxoskv.frontends.redis.atomic.messages import Program, Script
from paxoskv.frontends.redis.commands.jobs import distinct_keys, job_reply, size_of, start_program
from paxoskv.frontends.redis.commands.table import (
    NO_KEY,
    Arguments,
    CommandError,
    SingleCall,
    check_flush_mode,
    command,
    container,
    integer,
    printable,
)
from paxoskv.frontends.redis.script_cache import ScriptCache, digest_of
from paxoskv.frontends.redis.session import Session

_SOURCE_BYTES_MAX: Final = 1024 * 1024
_DIGEST_BYTES: Final = 40
_NO_SCRIPT: Final = "NOSCRIPT No matching script. Please use EVAL."


def _remember(session: Session, source: bytes) -> bytes:
    """Cache a script before it is compiled, so that a pipelined EVALSHA finds it."""
    if len(source) > _SOURCE_BYTES_MAX:
        raise CommandError(f"ERR the script has {len(source)} bytes; the limit is {_SOURCE_BYTES_MAX}")
    session.sessions.scripts.add(source)
    return source


def _start(session: Session, script: Script) -> SingleCall:
    def finish(result: Result, protocol: int) -> bytes:
        reply = job_reply(result, protocol)
        if reply.startswith(b"-ERR Error compiling script"):
            session.sessions.scripts.remove(digest_of(script.source))
        return reply

    size = size_of([script.source, *script.keys, *script.arguments])
    program = Program([script], session.protocol, distinct_keys(session, script.keys))
    return start_program(program, size, finish)


def _register_eval(name: str, by_digest: bool, read_only: bool) -> None:
    def handler(session: Session, arguments: Arguments) -> SingleCall:
        if by_digest and len(arguments[0]) != _DIGEST_BYTES:
            raise CommandError(_NO_SCRIPT)
        count = integer(arguments[1])
        if count > len(arguments) - 2:
            raise CommandError("ERR Number of keys can't be greater than number of args")
        if count < 0:
            raise CommandError("ERR Number of keys can't be negative")
        keys = arguments[2 : 2 + count]
        source = session.sessions.scripts.find(arguments[0]) if by_digest else _remember(session, arguments[0])
        if source is None:
            raise CommandError(_NO_SCRIPT)
        return _start(session, Script(source, keys, arguments[2 + count :], read_only))

    flags = f"{'readonly ' if read_only else ''}noscript stale skip_monitor no_mandatory_keys movablekeys"
    summary = f"Runs a {'read-only ' if read_only else ''}Lua script."
    syntax = f"{'sha1' if by_digest else 'script'} numkeys:integer [key...] [arg...]"
    command(name, -3, flags, (3, 3, 1), "scripting", "7.0.0" if read_only else "2.6.0", summary, syntax)(handler)


_register_eval("eval", by_digest=False, read_only=False)
_register_eval("evalsha", by_digest=True, read_only=False)
_register_eval("eval_ro", by_digest=False, read_only=True)
_register_eval("evalsha_ro", by_digest=True, read_only=True)
container("script", "scripting", "2.6.0", "Manages this node's script cache.")


@command("script|load", 3, "noscript stale", NO_KEY, "scripting", "2.6.0", "Caches a script for EVALSHA.", "script")
def script_load(session: Session, arguments: Arguments) -> SingleCall:
    return _start(session, Script(_remember(session, arguments[0]), [], [], compile_only=True))


@command("script|exists", -3, "noscript", NO_KEY, "scripting", "2.6.0", "Tells which scripts are cached.", "sha1...")
def script_exists(session: Session, arguments: Arguments) -> bytes:
    cache = session.sessions.scripts
    return replies.array([replies.ZERO if cache.find(digest) is None else replies.ONE for digest in arguments])


@command("script|flush", -2, "noscript", NO_KEY, "scripting", "2.6.0", "Empties the script cache.", "[ASYNC|SYNC]")
def script_flush(session: Session, arguments: Arguments) -> bytes:
    check_flush_mode(arguments, "ERR SCRIPT FLUSH only support SYNC|ASYNC option")
    session.sessions.scripts = ScriptCache()
    return replies.OK


# Test suites commonly start with FUNCTION FLUSH.
container("function", "scripting", "7.0.0", "Manages functions, which are not supported.", "7.0.0")


@command("function|flush", -2, "write noscript", NO_KEY, "scripting", "7.0.0", "Has no effect.", "[ASYNC|SYNC]")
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
    "Returns an empty list.",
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
