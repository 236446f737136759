"""Names of the features that a cluster enables once all its members support them."""

from typing import Final

CHECKED_READS: Final = "checked-reads"
CLUSTER_MAP: Final = "cluster-map"
GROUPED_RESENDS: Final = "grouped-resends"
RECORD_REPAIR: Final = "record-repair"
REPLICA_CHECKSUMS: Final = "replica-checksums"
RETRYABLE_WRITES: Final = "retryable-writes"
SCRIPT_RIGHTS: Final = "script-rights"
SHORT_ACCEPTS: Final = "short-accepts"
STAGED_MOVES: Final = "staged-moves"
TAKE_OVER: Final = "take-over"
TRANSACTION_GROUPS: Final = "transaction-groups"
TRANSACTIONS: Final = "transactions"
USERS: Final = "users"
WATCH: Final = "watch"
WRITE_DIGESTS: Final = "write-digests"

BASELINE: Final = (CLUSTER_MAP, RETRYABLE_WRITES, USERS, WATCH)
"""The features of every release that has features. A new node may enable them before it has met its peers."""
ALL: Final = (
    *BASELINE,
    CHECKED_READS,
    GROUPED_RESENDS,
    RECORD_REPAIR,
    REPLICA_CHECKSUMS,
    SCRIPT_RIGHTS,
    SHORT_ACCEPTS,
    STAGED_MOVES,
    TAKE_OVER,
    TRANSACTION_GROUPS,
    TRANSACTIONS,
    WRITE_DIGESTS,
)
"""The features that turn on by themselves."""

OLDEST_PEER_RELEASE: Final = "0.6.0"
"""The previous release. Its nodes, clients and tools work with this one, and a node refuses peers that are older."""
OLDEST_PEER_FEATURE: Final = REPLICA_CHECKSUMS
"""The newest feature of that release. A request to join lists features, and no release."""

LOGIN: Final = "login"
"""Enabled before the first user is added. It is not a capability: every release with USERS supports it."""
