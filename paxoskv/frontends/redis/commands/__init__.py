"""Command handlers. Each validates its arguments as Redis does, and returns a reply or the operations to run."""

from paxoskv.frontends.redis.commands import (
    client,
    cluster,
    counters,
    expiry,
    keys,
    keyspace,
    renaming,
    scripts,
    server,
    strings,
    transactions,
    versions,
)
from paxoskv.frontends.redis.commands.table import TABLE, Command, find

__all__ = [
    "TABLE",
    "Command",
    "client",
    "cluster",
    "counters",
    "expiry",
    "find",
    "keys",
    "keyspace",
    "renaming",
    "scripts",
    "server",
    "strings",
    "transactions",
    "versions",
]
