"""The parameters and results of a load run."""

from collections import Counter
from dataclasses import dataclass, field
from typing import Any

from paxoskv.tools.load.histogram import Histogram
from paxoskv.tools.load.timeline import Timeline


@dataclass(slots=True)
class Plan:
    """Load parameters. `rate` is total operations per second, or 0 for closed-loop clients."""

    endpoints: list[str]
    clients: int = 256
    duration_s: float = 10.0
    warmup_s: float = 0.0
    keys: int = 10_000
    value_size: int = 64
    read_ratio: float = 0.0
    distribution: str = "uniform"
    op: str = "put"
    """The write operation: put, incr or rmw. With scan, reads are scans and writes are inserts."""
    scan_length: int = 100
    """Maximum keys per scan. Lengths are uniform from 1 to this value."""
    driver: str = "generator"
    """generator, client (one shared Python client), client-each (one for each task), blocking (threads) or workers
    (a forked process for each client)."""
    route: str = "key"
    retry_writes: bool = True
    """The Python client's option of that name. The generator never retries."""
    rate: float = 0.0
    seed: int = 0
    prefix: str = "bench/"
    load: bool = True
    """Write every key once before anything is measured."""
    timeout_s: float = 5.0
    timeline: bool = False
    """Record counts per 10 ms and each client's longest gap."""
    part: int = 0
    """Which of `parts` processes this is, so that sequential keys are divided over them."""
    parts: int = 1
    transaction: bool = False
    """Each write changes two keys atomically. The generator cannot do this."""
    pause_s: float = 0.0
    """Time from the end of a worker's call to the start of its next one."""

    @property
    def transfers(self) -> bool:
        """Whether writes move amounts between keys, which start at 0 and must keep that total."""
        return self.transaction and self.op != "put"


@dataclass(slots=True)
class Outcome:
    """The results of one process, or of several merged.

    Throughput counts only the measurement window; increments are always counted. Operations in flight at the end
    contribute latency and errors, so that a final stall is visible.
    """

    histogram: Histogram = field(default_factory=Histogram)
    late: int = 0
    """Number of latency samples that completed after the measurement window."""
    seconds: float = 0.0
    errors: Counter[str] = field(default_factory=Counter)
    unknown: int = 0
    slowest_failure_s: float = 0.0
    coordinators: Counter[str] = field(default_factory=Counter)
    acknowledged_increments: int = 0
    unknown_increments: int = 0
    longest_gap_s: float = 0.0
    """Longest time between successes, per client or, in an open loop, per process."""
    began_unix: float = 0.0
    """Wall-clock start of the measurement."""
    timeline: Timeline | None = None
    scans: int = 0
    scanned_keys: int = 0
    """How many keys those scans found."""
    gaps_s: list[float] = field(default_factory=list)
    """The longest gap of each client, if there is a timeline; none in an open loop."""
    client_cpu_s: float = 0.0
    """CPU time of all threads of the workers within the measurement window. Other drivers do not measure it."""

    @property
    def operations(self) -> int:
        """Number of successes within the measurement window."""
        return self.histogram.total - self.late

    def merge(self, other: Outcome) -> None:
        """Add another process's results for the same interval."""
        self.histogram.merge(other.histogram.counts, other.histogram.max_us)
        self.late += other.late
        self.seconds = max(self.seconds, other.seconds)
        self.errors += other.errors
        self.slowest_failure_s = max(self.slowest_failure_s, other.slowest_failure_s)
        self.unknown += other.unknown
        self.coordinators += other.coordinators
        self.acknowledged_increments += other.acknowledged_increments
        self.unknown_increments += other.unknown_increments
        self.longest_gap_s = max(self.longest_gap_s, other.longest_gap_s)
        self.scans += other.scans
        self.scanned_keys += other.scanned_keys
        self.gaps_s += other.gaps_s
        self.client_cpu_s += other.client_cpu_s
        self.began_unix = other.began_unix if not self.began_unix else min(self.began_unix, other.began_unix)
        if other.timeline is not None:
            self.timeline = self.timeline or Timeline()
            self.timeline.merge(other.timeline)

    def to_json(self) -> dict[str, Any]:
        """The documented keys of ``paxoskv bench --json``."""
        histogram = self.histogram
        result: dict[str, Any] = {
            "ops_per_s": round(self.operations / self.seconds, 1) if self.seconds else 0.0,
            "p50_ms": round(histogram.percentile_ms(50), 3),
            "p90_ms": round(histogram.percentile_ms(90), 3),
            "p99_ms": round(histogram.percentile_ms(99), 3),
            "p999_ms": round(histogram.percentile_ms(99.9), 3),
            "max_ms": histogram.max_us / 1000,
            "errors": dict(sorted(self.errors.items())),
            "slowest_failure_ms": round(self.slowest_failure_s * 1000, 3),
            "unknown": self.unknown,
            "operations": self.operations,
            "duration_s": round(self.seconds, 3),
            "longest_gap_ms": round(self.longest_gap_s * 1000, 3),
            "coordinators": dict(sorted(self.coordinators.items())),
        }
        if self.acknowledged_increments:
            result["acknowledged_increments"] = self.acknowledged_increments
        if self.client_cpu_s and self.operations:
            result["client_cpu_us"] = round(self.client_cpu_s * 1e6 / self.operations, 1)
        if self.scans:
            result["keys_per_scan"] = round(self.scanned_keys / self.scans, 2)
        if self.timeline is not None:
            result["began_unix"] = self.began_unix
            result["timeline"] = self.timeline.to_json()
            result["gaps_ms"] = [round(gap * 1000, 1) for gap in self.gaps_s]
        return result
