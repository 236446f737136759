"""The rare branches that random seeds must reach. The summary counts those reached, and a test requires all.

The names are events of a node's log, counters of its engine, and counters of the simulator itself.
"""

from typing import Final

from paxoskv.sim.system.scenario import (
    COMMANDS,
    COORDINATOR_FAULTS,
    DELAY_FAULTS,
    FAULTS,
    GATEWAY_FAULTS,
    ROUTING_COMMANDS,
    SPIKE,
    SUBTLE_FAULTS,
    TRIALS,
)

EXEMPTIONS: Final = ("locks and TTLs not checked", "watchers not checked", "service of blank keys not checked")
"""Counters of the runs in which a check did not apply."""
TRANSACTION_BRANCHES: Final = (
    *[f"fault {kind}" for kind in COORDINATOR_FAULTS],
    # Counters of the transaction layer.
    "transaction commits",
    "transaction aborts",
    "transaction snapshots",
    "transaction holds",
    "transaction conflicts",
    "transaction refused_writes",
    "transaction locked_reads",
    "transaction recoveries",
    "transaction evictions",
    "transaction groups",
    "group writes a key twice",
    "commit finds the outcome of a group's member",
    "crash splits a group",
    "recovery finishes a group",
    # What clients see.
    "transaction error outcome-unknown",
    "transaction error unavailable",
    "atomic committed",
    "atomic refused",
    "snapshot read",
    "transact committed",
    "transact repeated",
    "fenced write committed",
    "fenced write refused",
    "redis exec",
    "redis exec conflict",
    "redis mset",
)
TRIAL_BRANCHES: Final = tuple([f"trial {name}" for name in TRIALS])
GATEWAY_BRANCHES: Final = (
    *[f"fault {kind}" for kind in GATEWAY_FAULTS],
    "gateway cluster not usable",
)
PIPELINE_BRANCHES: Final = (
    *[f"fault {kind}" for kind in DELAY_FAULTS],
    *[f"pipelined call {outcome}" for outcome in ("ok", "failed", "unknown")],
    *[f"pipelined watched EXEC {outcome}" for outcome in ("ok", "aborted")],
)
BLANK_BRANCHES: Final = ("rows unreadable", "repaired_blanks")
CACHE_BRANCHES: Final = ("cache warmed", "cache shrunk", "table split")
"""A cache counts as shrunk only if it has to evict records for that."""
_BOTH_MODES: Final = (
    *GATEWAY_BRANCHES,
    *PIPELINE_BRANCHES,
    *TRIAL_BRANCHES,
    *TRANSACTION_BRANCHES,
    *[f"fault {kind}" for kind in (*FAULTS, *SUBTLE_FAULTS, *COMMANDS, *ROUTING_COMMANDS, SPIKE, "ambush")],
    # Storage and memory.
    "checkpoint",
    "evictions",
    "loads",
    *CACHE_BRANCHES,
    "removing the old journal",
    "overloaded",
    "disk full",
    "commit failed, the process ends",
    "forgotten_tombstones",
    # Connections.
    "write buffer full",
    "connection timed out",
    "peer silent",
    "peer refused",
    "no majority",
    # Membership.
    "admitted",
    "killed before a file change",
    "waiting to join",
    "removed",
    "rejoining",
    "command interrupted",
    "command refused",
    "disk lost",
    "joiner lost",
    "recovered by abort",
    "recovered by replacement",
    # What clients see.
    "error not-reached",
    "error outcome-unknown",
    "error overloaded",
    "error unavailable",
    "spike refused",
    "scan completed",
    "scan cut short",
    "key expired",
    "lock acquired",
    "lock lost",
    "semaphore slot acquired",
    "lease key outage",
    "lease key overwritten",
    "lease key deleted",
    "lease call cancelled",
    "prefix deleted",
    "watch event",
    "redis transaction",
    "redis watch conflict",
    "redis error OVERLOADED",
    "redis error UNAVAILABLE",
)
RARE_BRANCHES: Final = {
    "paxos": (
        *_BOTH_MODES,
        *BLANK_BRANCHES,
        *("preemptions", "takeovers", "repaired", "fenced_requests", "sync_disputes", "purged_keys"),
    ),
    "raft": (*_BOTH_MODES, "stepped_down", "snapshots_taken", "load_stalls", "transfers", "refused_while_behind"),
}
