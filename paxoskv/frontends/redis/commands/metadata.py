"""The command tips and key flags in COMMAND INFO, for cluster clients. Source: the replies of Redis 7."""

from typing import Final

from paxoskv.frontends.redis.commands.table import Command

_SUMS: Final = ("request_policy:multi_shard", "response_policy:agg_sum")
_ALL_SUCCEED: Final = ("request_policy:all_shards", "response_policy:all_succeeded")
_VARIES: Final = ("nondeterministic_output",)
_ORDER_VARIES: Final = ("nondeterministic_output_order",)
_TIPS: Final = {
    "ping": _ALL_SUCCEED,
    "client|info": _VARIES,
    "client|list": _VARIES,
    "cluster|info": _VARIES,
    "cluster|nodes": _VARIES,
    "cluster|shards": _VARIES,
    "cluster|slots": _VARIES,
    "ttl": _VARIES,
    "pttl": _VARIES,
    "del": _SUMS,
    "unlink": _SUMS,
    "exists": _SUMS,
    "touch": _SUMS,
    "object|encoding": _VARIES,
    # One node covers all shards, so DBSIZE, KEYS, RANDOMKEY, FLUSHALL and FLUSHDB lack Redis' all_shards policy.
    "randomkey": _VARIES,
    "keys": _ORDER_VARIES,
    "scan": (*_VARIES, "request_policy:special"),
    "time": _VARIES,
    "command": _ORDER_VARIES,
    "command|info": _ORDER_VARIES,
    "command|docs": _ORDER_VARIES,
    "command|list": _ORDER_VARIES,
    "config|set": ("request_policy:all_nodes", "response_policy:all_succeeded"),
    "info": (*_VARIES, "request_policy:all_shards", "response_policy:special"),
    "script|load": ("request_policy:all_nodes", "response_policy:all_succeeded"),
    "script|exists": ("request_policy:all_shards", "response_policy:agg_logical_and"),
    "script|flush": ("request_policy:all_nodes", "response_policy:all_succeeded"),
    "function|flush": _ALL_SUCCEED,
    "function|list": _ORDER_VARIES,
    "mget": ("request_policy:multi_shard",),
    "mset": ("request_policy:multi_shard", "response_policy:all_succeeded"),
    "msetnx": ("request_policy:multi_shard", "response_policy:agg_min"),
}
_READS_AND_UPDATES: Final = ("RW", "access", "update")
_DELETES: Final = ("RM", "delete")
_OVERWRITES: Final = ("OW", "update")
_INSERTS: Final = ("OW", "insert")
_TAKES: Final = ("RW", "access", "delete")
_READS_METADATA: Final = ("RO",)
_KEY_FLAGS: Final = {
    "incr": _READS_AND_UPDATES,
    "decr": _READS_AND_UPDATES,
    "incrby": _READS_AND_UPDATES,
    "decrby": _READS_AND_UPDATES,
    "incrbyfloat": _READS_AND_UPDATES,
    "getset": _READS_AND_UPDATES,
    "getex": _READS_AND_UPDATES,
    "set": (*_READS_AND_UPDATES, "variable_flags"),
    "cas": _READS_AND_UPDATES,
    "eval": _READS_AND_UPDATES,
    "evalsha": _READS_AND_UPDATES,
    "getdel": _TAKES,
    "rename": _TAKES,
    "renamenx": _TAKES,
    "copy": ("RO", "access"),
    "del": _DELETES,
    "unlink": _DELETES,
    "delv": _DELETES,
    "delex": ("RW", "delete", "variable_flags"),
    "delifeq": _DELETES,
    "watch": _READS_METADATA,
    "exists": _READS_METADATA,
    "touch": _READS_METADATA,
    "type": _READS_METADATA,
    "object|encoding": _READS_METADATA,
    "strlen": _READS_METADATA,
    "setnx": _INSERTS,
    "msetnx": _INSERTS,
    "setex": _OVERWRITES,
    "psetex": _OVERWRITES,
    "mset": _OVERWRITES,
    "append": ("RW", "insert"),
}
_KEY_NOTES: Final = {
    "set": "RW and ACCESS due to the optional `GET` argument",
    "getex": "RW and UPDATE because it changes the TTL",
    "eval": "We cannot tell how the keys will be used so we assume the worst, RW and UPDATE",
    "eval_ro": "We cannot tell how the keys will be used so we assume the worst, RO and ACCESS",
}


def tips(found: Command) -> tuple[str, ...]:
    """Return the command tips: whether replies are deterministic, and which cluster nodes to ask."""
    return _TIPS.get(found.name, ())


def key_flags(found: Command) -> tuple[str, ...]:
    """Return the flags that describe how the command accesses its keys."""
    return _KEY_FLAGS.get(found.name) or (("RO", "access") if "readonly" in found.flags else ("RW", "update"))


def destination_flags(found: Command) -> tuple[str, ...]:
    """Return the flags for the second key of a command that has a source and a destination."""
    return _INSERTS if found.name == "renamenx" else _OVERWRITES


def key_notes(found: Command) -> str:
    """Return the notes of the key specification, usually empty."""
    return _KEY_NOTES.get(found.name, "")
