"""The part of a heartbeat that lets any node report on the whole cluster. Consensus does not depend on it."""

from collections.abc import Iterable
from typing import Annotated, Final

from msgspec import Meta, Struct

STOPPING: Final = -1
"""The stop ticket of a node that has begun to stop. It comes before all others."""
REFUSALS_WINDOW_S: Final = 10
BLANK_KEYS: Final = "blank-keys"
"""The call that returns some of a node's `lasting_blanks`. Only admins may make it, because it reveals keys."""


class Condition(Struct):
    """What health findings are drawn from. A node's status has the same keys. None means that it is not reported."""

    disk: Annotated[str, Meta(pattern=r"\A[a-z]{1,16}\Z")] = "ok"
    disk_size_bytes: int | None = None
    disk_available_bytes: int | None = None
    scrubbed_at: float | None = None
    """When it last finished verifying its journal, index and rows, in seconds since the Unix epoch."""
    damage_rejoins: int = 0
    """How often its directory has rejoined after damage, by the number of its `damaged-*` subdirectories."""
    damaged_rows: int = 0
    rebuilds: int = 0
    """Paxos: the damaged rows that it has found while running, and how often a start has rebuilt its database."""
    damaged_at: float | None = None
    """When either last happened, in seconds since the Unix epoch. All three survive a restart."""
    lasting_blanks: int = 0
    """Paxos: how many of its keys are blank, and wait in vain for a repair."""
    tombstones: int | None = None
    """The tombstones that its latest sweep has found. In Raft mode only the leader sweeps."""
    differing: tuple[int, ...] = ()
    """Paxos: the replicas that may have the wrong contents for a version of some key, possibly including itself."""
    release: str | None = None
    certificate_expires_at: float | None = None
    """Seconds since the Unix epoch."""
    certificate_warning_at: float | None = None
    """From when the certificate counts as expiring."""
    certificate_rejected: bool = False
    """The files in the TLS directory have failed validation."""
    protection: str = ""
    """One of `wire.security.protection`."""
    exposed_without: tuple[Annotated[str, Meta(pattern=r"\A[A-Za-z]{1,16}\Z")], ...] = ()
    """Which of "TLS" and "users" it lacks, if it listens beyond loopback."""
    restore_unfinished: bool = False
    lacks_keys: bool = False
    """A move has finished without this node, which is still copying its slots."""
    move_waits_for: tuple[int, ...] = ()
    """The nodes that hold up a move, as far as this node can see."""
    lagging_followers: tuple[int, ...] = ()
    """The replicas that it knows to lag. A Raft leader names followers. A Paxos node names any replica, even itself."""
    lag_keys: tuple[tuple[int, int], ...] = ()
    """Paxos: some of those nodes, each with an estimate of the keys that it has yet to compare or receive."""
    lag_entries: tuple[tuple[int, int], ...] = ()
    """Raft: each of those nodes, with the number of log entries that it has not confirmed."""
    mtu_black_holes: tuple[int, ...] = ()
    """The peers to which small packets pass and large ones do not."""
    cpu_load: float | None = None
    """The share of one core that its event loop has used lately. None until it has run for a whole window."""
    idle_cores: float | None = None
    """How many of the cores that it may use were idle in that window. Only a Paxos node on Linux reports this."""
    preferred_over: tuple[int, ...] = ()
    """The other replicas of the keys whose preferred node it is. Empty in Raft mode, and while keys are spread."""
    clients: int | None = None
    clients_max: int | None = None
    """Its open client connections, and their limit."""
    recent_refusals: int = 0
    recent_wait_ms: int = 0
    """In the last REFUSALS_WINDOW_S: the requests that `core.gate` has refused, and the longest wait seen there."""
    waits_to_stop: bool = False
    """It has been told to stop, and serves until that is safe."""
    awaited_founders: tuple[int, ...] | None = None
    """If it is a founder that nobody has vouched for yet: the other founders that it has not met."""
    foreign_members: tuple[int, ...] = ()
    """The nodes of another cluster with the same name that dial it as their peer (`server.peers.second_cluster`)."""
    file_problem: str = ""
    """Under `paxoskv host`: what is wrong with its host's cluster.toml (`server.lifecycle.file_choice`)."""
    needs_file: bool = False
    """It cannot use that file, and its host may not find its data directory without it."""


class Vitals(Condition):
    """A node's condition, links and recent load."""

    reaches: tuple[int, ...] | None = None
    """The peers to which it has a live link."""
    abandoned: tuple[int, ...] | None = None
    """Paxos: the replicas that have missed writes which no handoff queue holds. They must compare their keys."""
    operations_per_s: int | None = None
    """Paxos: the engine's load over the last heartbeat interval, to which catching up yields."""
    keys: int | None = None
    requests_per_s: float | None = None
    errors_per_s: float | None = None
    """Requests that failed for a reason other than the client's own input."""
    p50_ms: float | None = None
    p99_ms: float | None = None
    stop_ticket: int = 0
    """Its place among the nodes that are about to stop, or 0. See `server.lifecycle.stop_gate`."""
    stop_clock: int | None = 0
    """The highest stop ticket that it has heard of."""

    def advance_stop_clock(self, peers: Iterable[Vitals]) -> None:
        """Raise the stop clock to those in the peers' heartbeats."""
        self.stop_clock = max([each.stop_clock or 0 for each in (self, *peers)])
