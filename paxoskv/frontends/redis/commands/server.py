"""Server introspection commands: TIME, COMMAND, CONFIG, INFO and ROLE."""

import os
import platform
import re
import resource
from collections.abc import Callable, Iterable
from functools import lru_cache
from importlib.metadata import version
from pathlib import Path
from typing import Final

from paxoskv.core.numbers import parse_integer
from paxoskv.frontends.redis import replies
from paxoskv.frontends.redis.commands import metadata
from paxoskv.frontends.redis.commands.client import REDIS_VERSION
from paxoskv.frontends.redis.commands.expiry import current_time_ms
from paxoskv.frontends.redis.commands.globs import matcher
from paxoskv.frontends.redis.commands.syntax import arguments_of
from paxoskv.frontends.redis.commands.table import (
    NO_KEY,
    SYNTAX_ERROR,
    TABLE,
    Arguments,
    Command,
    CommandError,
    command,
    container,
    look_up,
    printable,
)
from paxoskv.frontends.redis.session import Session


@command("time", 1, "loading stale fast", NO_KEY, "server", "2.6.0", "The cluster time.")
def time_(session: Session, arguments: Arguments) -> bytes:
    seconds, milliseconds = divmod(current_time_ms(session), 1000)
    return replies.bulks([b"%d" % seconds, b"%d" % (milliseconds * 1000)])


def _key_specifications(found: Command, protocol: int) -> list[bytes]:
    """Return the key specifications for COMMAND INFO, in the format of Redis 7."""
    if not found.first_key:
        return []

    def pairs(**fields: bytes) -> bytes:
        return replies.mapping([(replies.bulk(name.encode()), value) for name, value in fields.items()], protocol)

    index, kind = found.first_key, b"range"
    last = found.last_key if found.last_key < 0 else 0
    where = pairs(lastkey=replies.integer(last), keystep=replies.integer(found.key_step), limit=replies.ZERO)
    if found.has_movable_keys:
        index, kind = found.first_key - 1, b"keynum"
        where = pairs(keynumidx=replies.ZERO, firstkey=replies.ONE, keystep=replies.ONE)
    note = metadata.key_notes(found)
    accesses = [(index, metadata.key_flags(found))]
    if found.has_destination:
        accesses.append((found.last_key, metadata.destination_flags(found)))
    return [
        pairs(
            **({"notes": replies.bulk(note.encode())} if note else {}),
            flags=replies.set_of([replies.simple(flag) for flag in flags], protocol),
            begin_search=pairs(type=replies.bulk(b"index"), spec=pairs(index=replies.integer(position))),
            find_keys=pairs(type=replies.bulk(kind), spec=where),
        )
        for position, flags in accesses
    ]


@lru_cache(maxsize=1024)
def _details(found: Command, protocol: int) -> bytes:
    positions = NO_KEY if found.has_movable_keys else (found.first_key, found.last_key, found.key_step)
    return replies.array(
        [
            replies.bulk(found.name.encode()),
            replies.integer(found.arity),
            replies.set_of([replies.simple(flag) for flag in found.flags], protocol),
            *map(replies.integer, positions),
            replies.set_of([replies.simple(f"@{each}") for each in found.categories], protocol),
            replies.set_of([replies.bulk(tip.encode()) for tip in metadata.tips(found)], protocol),
            replies.set_of(_key_specifications(found, protocol), protocol),
            replies.set_of([_details(each, protocol) for each in found.subcommands.values()], protocol),
        ]
    )


@lru_cache(maxsize=1024)
def _documentation(found: Command, protocol: int) -> bytes:
    fields = [
        (name, replies.bulk(text.encode()))
        for name, text in (("summary", found.summary), ("since", found.since), ("group", found.group))
    ]
    if found.syntax:
        arguments = arguments_of(found.syntax)
        fields.append(("arguments", replies.array([argument.reply(protocol) for argument in arguments])))
    if found.subcommands:
        fields.append(("subcommands", _documentations(found.subcommands.values(), protocol)))
    return replies.mapping([(replies.bulk(name.encode()), value) for name, value in fields], protocol)


def _documentations(commands: Iterable[Command], protocol: int) -> bytes:
    return replies.mapping(
        [(replies.bulk(found.name.encode()), _documentation(found, protocol)) for found in commands], protocol
    )


def _check_count(arguments: Arguments) -> None:
    if len(arguments) > _NAMES_MAX:
        raise CommandError(f"ERR too many names: {len(arguments)}, at most {_NAMES_MAX} at a time")


def _named(arguments: Arguments) -> list[Command | None]:
    """Look up commands by name, such as "get" or "client|id". Without names, return all commands."""
    _check_count(arguments)
    found: list[Command | None] = []
    for argument in arguments:
        name, bar, own = argument.decode("latin-1").lower().partition("|")
        parent = TABLE.get(name)
        found.append(parent.subcommands.get(own) if parent is not None and bar else parent)
    return found or list(TABLE.values())


def _all_details(session: Session, arguments: Arguments) -> bytes:
    return replies.array([_details(found, session.protocol) for found in TABLE.values()])


container("command", "server", "2.8.13", "Describes the commands.", default=_all_details)
_VERSION: Final = version("paxoskv")
_ANY: Final = "loading stale"
# Maximum length of a command or parameter name.
_NAME_BYTES_MAX: Final = 64
_PATTERN_BYTES_MAX: Final = 256
# Maximum number of names or patterns in one command.
_NAMES_MAX: Final = 256


@command("command|count", 2, _ANY, NO_KEY, "server", "2.8.13", "Counts the commands.")
def command_count(session: Session, arguments: Arguments) -> bytes:
    return replies.integer(len(TABLE))


@command("command|info", -2, _ANY, NO_KEY, "server", "2.8.13", "Details of commands.", "[command-name...]")
def command_info(session: Session, arguments: Arguments) -> bytes:
    protocol = session.protocol
    return replies.array(
        [replies.null(protocol) if found is None else _details(found, protocol) for found in _named(arguments)]
    )


@command("command|docs", -2, _ANY, NO_KEY, "server", "7.0.0", "Documentation of commands.", "[command-name...]")
def command_docs(session: Session, arguments: Arguments) -> bytes:
    return _documentations([found for found in _named(arguments) if found is not None], session.protocol)


_FILTER: Final = "[FILTERBY (MODULE module-name|ACLCAT category|PATTERN pattern)]"


@command("command|list", -2, _ANY, NO_KEY, "server", "7.0.0", "Names of commands.", _FILTER)
def command_list(session: Session, arguments: Arguments) -> bytes:
    chosen = [each for found in TABLE.values() for each in (found, *found.subcommands.values())]
    if arguments:
        if len(arguments) != 3 or arguments[0].upper() != b"FILTERBY":
            raise CommandError(SYNTAX_ERROR)
        kind, wanted = arguments[1].upper(), arguments[2].decode("latin-1").lower()
        if kind == b"PATTERN":
            matches = matcher(wanted.encode("latin-1"), _NAME_BYTES_MAX)
            chosen = [found for found in chosen if matches(found.name.encode())]
        elif kind == b"ACLCAT":
            chosen = [found for found in chosen if wanted in found.categories]
        elif kind == b"MODULE":
            chosen = []
        else:
            raise CommandError(SYNTAX_ERROR)
    return replies.bulks(found.name.encode() for found in chosen)


@command("command|getkeys", -4, _ANY, NO_KEY, "server", "2.8.13", "The keys of a command.", "command [arg...]")
def command_getkeys(session: Session, arguments: Arguments) -> bytes:
    try:
        found = look_up(arguments)
    except CommandError:
        raise CommandError("ERR Invalid command specified") from None
    if not found.first_key:
        raise CommandError("ERR The command has no key arguments")
    if not found.fits(len(arguments)):
        raise CommandError("ERR Invalid number of arguments specified for command")
    return replies.bulks(found.keys(arguments[found.words :]))


def _parameters(session: Session) -> dict[str, str]:
    host = session.host
    return {
        "appendfsync": "always",
        "appendonly": "yes",
        "bind": "",
        "databases": "1",
        "maxclients": str(host.resources.clients_max),
        "maxmemory": "0",
        "maxmemory-policy": "noeviction",
        "notify-keyspace-events": "",
        "port": session.local_address.rpartition(":")[2],
        "proto-max-bulk-len": str(host.value_bytes_max),
        "requirepass": "",
        "save": "",
        "timeout": "0",
    }


container("config", "server", "2.0.0", "Parameters of the node, which cannot be changed while it runs.")
_ADMIN: Final = "admin noscript loading stale"


@command("config|get", -3, _ADMIN, NO_KEY, "server", "2.0.0", "Shows parameters.", "parameter...")
def config_get(session: Session, arguments: Arguments) -> bytes:
    _check_count(arguments)
    parameters = _parameters(session)
    listed: dict[str, tuple[bytes, str]] = {}
    for argument in arguments:
        name = argument.decode("latin-1").lower()
        if name in parameters:
            # As in Redis, the reply uses the first spelling that the client gave.
            listed.setdefault(name, (argument, parameters[name]))
        elif re.search(rb"[*?\[]", argument):
            if len(argument) > _PATTERN_BYTES_MAX:
                # Many long patterns would block the event loop.
                raise CommandError(f"ERR a pattern of parameters has at most {_PATTERN_BYTES_MAX} bytes")
            matches = matcher(argument.lower(), _NAME_BYTES_MAX)
            for name, value in parameters.items():
                if matches(name.encode()):
                    listed.setdefault(name, (name.encode(), value))
    return replies.mapping(
        [(replies.bulk(name), replies.bulk(value.encode())) for name, value in listed.values()], session.protocol
    )


_MEMORY: Final = frozenset(("maxmemory", "proto-max-bulk-len"))
_INTEGERS: Final = frozenset(("maxclients", "timeout"))
_SET_BY: Final = {
    "bind": "it is the node's client address in cluster.toml",
    "maxclients": "it follows from the node's limit of open files",
    "maxmemory": "keys are never evicted; --cache-bytes sets the size of the cache",
    "port": "it is the node's client address in cluster.toml",
    "proto-max-bulk-len": "it is value_bytes_max in cluster.toml",
}
_UNITS: Final = {"": 1, "b": 1, "k": 1000, "kb": 1 << 10, "m": 10**6, "mb": 1 << 20, "g": 10**9, "gb": 1 << 30}
_AMOUNT: Final = re.compile(r"([0-9]{1,19})([kmg]?b?)")


def _is_same(name: str, given: str, value: str) -> bool:
    """Whether `given` equals a parameter's value, allowing for memory units. Raises CommandError if it is invalid."""
    failed = f"ERR CONFIG SET failed (possibly related to argument '{name}') - "
    if name in _MEMORY:
        amount = _AMOUNT.fullmatch(given)
        if amount is None:
            raise CommandError(failed + "argument must be a memory value")
        return int(amount[1]) * _UNITS[amount[2]] == int(value)
    if name in _INTEGERS and parse_integer(given.encode("latin-1")) is None:
        raise CommandError(failed + "argument couldn't be parsed into an integer")
    return given == value


@command("config|set", -4, _ADMIN, NO_KEY, "server", "2.0.0", "Accepts current values only.", "(parameter value)...")
def config_set(session: Session, arguments: Arguments) -> bytes:
    if len(arguments) % 2:
        raise CommandError(SYNTAX_ERROR)
    parameters = _parameters(session)
    names = [name.decode("latin-1").lower() for name in arguments[::2]]
    for at, name in enumerate(names):
        given = printable(arguments[2 * at])
        if name not in parameters:
            raise CommandError(f"ERR Unknown option or number of arguments for CONFIG SET - '{given}'")
        if name in names[:at]:
            raise CommandError(f"ERR CONFIG SET failed (possibly related to argument '{given}') - duplicate parameter")
    for name, value in zip(names, arguments[1::2], strict=True):
        if not _is_same(name, value.decode("latin-1").lower(), parameters[name]):
            raise CommandError(
                f"ERR CONFIG SET failed (possibly related to argument '{name}') - can't set immutable config; "
                + _SET_BY.get(name, f"it is always '{parameters[name]}' here")
            )
    return replies.OK


@command("config|resetstat", 2, _ADMIN, NO_KEY, "server", "2.0.0", "Sets the counters of INFO to 0.")
def config_resetstat(session: Session, arguments: Arguments) -> bytes:
    sessions = session.sessions
    sessions.commands_processed = sessions.connections_received = sessions.error_replies = 0
    return replies.OK


def _server_info(session: Session) -> dict[str, object]:
    status = session.host.status()
    uptime_s = int(status["uptime_s"])
    return {
        "redis_version": REDIS_VERSION,
        "redis_mode": "standalone",
        "os": f"{platform.system()} {platform.release()} {platform.machine()}",
        "arch_bits": 64,
        "process_id": os.getpid(),
        "run_id": f"{status['node']:08x}{status['incarnation']:032x}",
        "tcp_port": session.local_address.rpartition(":")[2],
        "server_time_usec": session.host.clock.time_ms() * 1000,
        "uptime_in_seconds": uptime_s,
        "uptime_in_days": uptime_s // 86400,
        "paxoskv_version": _VERSION,
        "paxoskv_cluster": status["cluster"],
        "paxoskv_mode": status["mode"],
        "paxoskv_node": status["node"],
    }


def _clients_info(session: Session) -> dict[str, object]:
    return {
        "connected_clients": len(session.sessions.open),
        "maxclients": session.host.resources.clients_max,
        "blocked_clients": 0,
    }


def _memory_info(session: Session) -> dict[str, object]:
    pages = int(Path("/proc/self/statm").read_text().split()[1]) if Path("/proc/self/statm").exists() else 0
    used = pages * resource.getpagesize()
    return {
        "used_memory": used,
        "used_memory_human": f"{used / 2**20:.2f}M",
        "used_memory_rss": used,
        "used_memory_peak": max(used, resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1024),
        "maxmemory": 0,
        "maxmemory_policy": "noeviction",
    }


def _persistence_info(session: Session) -> dict[str, object]:
    return {
        "loading": 0,
        "rdb_changes_since_last_save": 0,
        "rdb_bgsave_in_progress": 0,
        "rdb_last_save_time": session.host.clock.time_ms() // 1000,
        "aof_enabled": 1,
        "aof_rewrite_in_progress": 0,
        "aof_last_write_status": "ok",
    }


def _stats_info(session: Session) -> dict[str, object]:
    sessions = session.sessions
    return {
        "total_connections_received": sessions.connections_received,
        "total_commands_processed": sessions.commands_processed,
        "total_error_replies": sessions.error_replies,
    }


def _replication_info(session: Session) -> dict[str, object]:
    return {"role": "master", "connected_slaves": 0, "master_repl_offset": 0}


def _cpu_info(session: Session) -> dict[str, object]:
    usage = resource.getrusage(resource.RUSAGE_SELF)
    return {"used_cpu_sys": f"{usage.ru_stime:.6f}", "used_cpu_user": f"{usage.ru_utime:.6f}"}


def _cluster_info(session: Session) -> dict[str, object]:
    return {"cluster_enabled": 0}


def _keyspace_info(session: Session) -> dict[str, object]:
    keys = session.host.status()["keys"]
    return {"db0": f"keys={keys},expires=0,avg_ttl=0"} if keys else {}


_SECTIONS: Final[dict[str, Callable[[Session], dict[str, object]]]] = {
    "Server": _server_info,
    "Clients": _clients_info,
    "Memory": _memory_info,
    "Persistence": _persistence_info,
    "Stats": _stats_info,
    "Replication": _replication_info,
    "CPU": _cpu_info,
    "Cluster": _cluster_info,
    "Keyspace": _keyspace_info,
}
_ALL: Final = frozenset(("all", "default", "everything"))


@command("info", -1, "loading stale", NO_KEY, "server", "1.0.0", "Returns node statistics.", "[section...]")
def info(session: Session, arguments: Arguments) -> bytes:
    wanted = {name.decode("latin-1").lower() for name in arguments}
    every = not wanted or bool(wanted & _ALL)
    parts = []
    for name, fields in _SECTIONS.items():
        if every or name.lower() in wanted:
            lines = "".join(f"{field_name}:{value}\r\n" for field_name, value in fields(session).items())
            parts.append(f"# {name}\r\n{lines}")
    return replies.verbatim("\r\n".join(parts), session.protocol)


@command("role", 1, "noscript loading stale fast", NO_KEY, "server", "2.8.12", "Reports a primary without replicas.")
def role(session: Session, arguments: Arguments) -> bytes:
    return replies.array([replies.bulk(b"master"), replies.ZERO, replies.EMPTY_ARRAY])
