"""The parameters of a simulation run. `configuration` draws them from a seed."""

import random
from dataclasses import dataclass, replace

from paxoskv.core.limits import Capacity, Retention
from paxoskv.paxos.context import Timing
from paxoskv.sim.engine.faults import Fault
from paxoskv.sim.engine.limits import draw_capacity, draw_table


@dataclass(frozen=True, slots=True)
class Wire:
    """Baseline network behaviour, before any injected fault."""

    delay_s_min: float
    delay_s_max: float
    straggle: float
    """Probability that a frame's delay is multiplied by `straggle_times`."""
    straggle_times: float
    loss: float
    duplicate: float
    in_order: bool
    trickles: bool = False
    """Model a delayed frame as a large one that arrives in parts throughout the delay."""


@dataclass(frozen=True, slots=True)
class Configuration:
    """The complete input of one simulation run."""

    seed: int
    mode: str
    nodes: int
    operations: int
    clients: int
    keys: int
    workload: str
    reads: float
    """Fraction of operations that are reads."""
    hot: float
    """Probability that an operation targets the first key instead of a random one."""
    sticky: float
    """Probability that a client sends its next operation to the same node."""
    expiring: float
    """Fraction of puts that set an expiry."""
    sweeps: bool
    """Whether nodes run background sweeps for expired keys and collectable tombstones."""
    sweep_pace: float
    """Multiplier applied to the production pauses between sweeps."""
    tombstones: int
    """Paxos: number of tombstones a node must find before it starts collecting them."""
    think_s: float
    timeout_s_min: float
    timeout_s_max: float
    wire: Wire
    commit_s_min: float
    commit_s_max: float
    slow_s_max: float
    """Maximum latency of a slow storage request. 0.0 gives every request the commit latency."""
    turn_s: float
    """Maximum delay between an input and the engine iteration that handles it."""
    homes: bool
    """Has no effect. Still drawn and accepted, like `crowd`."""
    cache_bytes: int
    journal_bytes: int
    """Journal size that triggers a checkpoint."""
    scanners: int
    """Number of extra clients that repeatedly scan all keys. Each page counts as one operation."""
    page_bytes: int
    """Size limit of a scan page."""
    in_flight: int
    """Maximum concurrent operations per node."""
    crowd: int
    """Has no effect. Still drawn and accepted, so that recorded seeds and `--change` options keep their meaning."""
    answer_bytes: int
    """Limit on value bytes returned in one engine iteration. Further reads are rejected."""
    backlog_bytes: int
    """Limit on uncommitted journal bytes. Above it, the node accepts no more writes from peers."""
    parked_messages: int
    """Maximum peer messages waiting for a disk read."""
    repairs: int
    """Maximum keys tracked per peer for hinted handoff."""
    unapplied_bytes: int
    """Raft: size limit of committed entries waiting for their records to load."""
    lag: int
    """Raft: number of entries a node may lag before it rejects client requests."""
    drift: float
    """Maximum relative drift of a node's clock."""
    election_s: float
    """Raft: election timeout. The other timeouts are proportional to it."""
    log_bytes: int
    """Raft: size of the in-memory log. A follower that is further behind gets a snapshot."""
    append_bytes: int
    """Raft: size limit of one Append message or snapshot chunk."""
    window_messages: int
    """Raft: maximum messages in flight to one follower."""
    lease_reads: bool
    """Raft: whether a leader with a valid lease serves reads locally."""
    faults: tuple[Fault, ...]
    replicas: int = 0
    """Paxos: the initial replication factor, or 0 for full replication."""
    moves: bool = False
    """Whether membership changes online. A fault's node numbers then select among the nodes running at the time."""
    watchers: int = 0
    """Number of extra clients that each watch one key or all keys."""
    sync_grace_s: float = 0.0
    """Paxos: how long a move waits for a new replica beyond the majority."""
    retryable: float = 0.0
    """Fraction of writes that carry an operation id, and may be resent or hedged."""
    clock_error_ms: int = 0
    """Maximum error of a client's timestamps."""
    results: int = 512
    """Maximum entries in a result table."""
    results_ms: int = 5000
    """Age at which a stored result is evicted."""
    tiny_limits: bool = False
    """Whether the batch, message and page limits that have no parameter here are drawn from the seed."""
    scan_ends: float = 0.0
    """Fraction of scan pages that have an end key."""
    commit_stall_s: float = 0.0
    """Longest stall of a journal commit, on some of the nodes. Checkpoints overtake the journal meanwhile."""
    trim_stall_s: float = 0.0
    """Longest stall of a trim, which keeps old rows in the journal although checkpoints are frequent."""
    transactions: float = 0.0
    """Fraction of requests that are transactions. Above 0, the history is checked across keys."""
    pipelines: float = 0.0
    """With transactions: fraction of the other requests that are pipelines of writes to one key."""
    checks: float = 0.0
    """With transactions: fraction of the reads of several keys that a transaction with checks follows."""
    crowding: float = 0.0
    """With transactions: fraction of requests that go to the first running node, where they can form groups."""
    group_crashes: float = 0.0
    """Probability that a node crashes in an iteration in which it has a committed group to finish."""
    distant_s: float = 0.0
    """Extra delay on one node's links. Above 0, the run is healthy and has no anti-entropy (`replication`)."""
    take_over: float = 0.0
    """Paxos: probability that a node has one-round take-overs enabled when it starts."""
    short_accepts: bool = False
    """Paxos: whether those nodes omit every unchanged value from their Accepts, and not just the large ones."""
    bursts: float = 0.0
    """Fraction of requests that wait for the next burst, in which they reach one node at the same moment."""
    owner_s: float = Timing().owner_s
    """Paxos: how long a forwarded write waits for its owner. A lookup of the owner delays collection about as long."""
    damage: float = 0.0
    """Probability, at each operation, that one particular node's disk loses a page write or hides rows."""
    blanks: float = 0.0
    """Paxos: probability, at each operation, that a few rows of some node become unreadable."""
    excess_blanks: bool = False
    """Whether a key may get too many blanks for a repair. Only the other keys must then be available."""
    checkpoint_races: float = 0.0
    """Paxos: probability that a checkpoint overtakes a journal row that copies, drops or purges records."""
    returning_slots: float = 0.0
    """Paxos: fraction of moves that switch between full replication and shards. Above 0, the others replace a node."""

    def new_rng(self, component: str) -> random.Random:
        """Return a random generator for one component, so that its draws do not disturb those of the others."""
        return random.Random(f"{self.seed} {component}")

    @property
    def may_diverge(self) -> bool:
        """Whether answers may be wrong and replicas may differ for good. Raft's replicas trust their rows."""
        return self.mode == "raft" and self.damage > 0

    @property
    def round_s(self) -> float:
        """The longest time that one replicated write needs without faults."""
        return 2 * (self.wire.delay_s_max + self.turn_s) + self.commit_s_max

    @property
    def collection_s(self) -> float:
        """Paxos: about how long an idle tombstone lasts. It rests, is confirmed, has a grace period and is dropped."""
        return 6 * self.sweep_pace + 2 * self.round_s

    @property
    def capacity(self) -> Capacity:
        """The resource limits of each node's engine."""
        drawn = Capacity()
        if self.tiny_limits:
            drawn = draw_table(draw_capacity(self.new_rng("limits")), self.new_rng("table"))
        return replace(
            drawn,
            operations=self.in_flight,
            answer_bytes=self.answer_bytes,
            backlog_bytes=self.backlog_bytes,
            excess_bytes=self.backlog_bytes // 16,
            window_bytes=self.backlog_bytes // 16,
            parked_messages=self.parked_messages,
            tombstones=self.tombstones,
            timer_wheel_bytes=self.cache_bytes // 8,
            repairs=self.repairs,
            short_accept_bytes=1 if self.short_accepts else drawn.short_accept_bytes,
            replay_bytes=self.journal_bytes if self.short_accepts else drawn.replay_bytes,
            anti_entropy=not self.distant_s,
            unapplied_bytes=self.unapplied_bytes,
            lag=self.lag,
            page_bytes=self.page_bytes,
            retention=Retention(self.results_ms, self.results, drawn.retention.table_bytes),
        )
