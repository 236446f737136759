"""The interface of a scenario, and the context in which it measures one system."""

import secrets
import tempfile
from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, ClassVar, Final

from paxoskv.tools.compare import drift
from paxoskv.tools.compare.links import Delays, Links
from paxoskv.tools.compare.load import Load
from paxoskv.tools.compare.results import Point, Results
from paxoskv.tools.compare.system import Layout, System, node_folders
from paxoskv.tools.compare.tables import Table

_LONG_WARMUP_S: Final = 10.0
PORT_SPAN: Final = 100
"""With a base port, all nodes listen within this distance above it."""


@dataclass(frozen=True, slots=True)
class Pace:
    """The sample length and the extent of a run."""

    seconds: float = 3.0
    """Length of one sample."""
    quick: bool = False

    def pick[T](self, usual: T, quick: T) -> T:
        """Return the setting for this kind of run."""
        return quick if self.quick else usual


@dataclass(slots=True)
class WarmClusters:
    """Clusters that idle between trials instead of restarting: those with a long warm-up, or all."""

    folder: Path
    stack: ExitStack
    keeps_all: bool
    running: dict[str, System]


@dataclass(slots=True)
class Trial:
    """One round of one scenario on one system."""

    system: System
    folder: Path
    pace: Pace
    workload: Load
    """The user's workload if the scenario uses it, and otherwise the default."""
    show: Callable[[str], None]
    """Reports progress."""
    record: Callable[[Point, dict[str, Any]], None]
    stack: ExitStack
    """Clean-up that runs when the trial ends."""
    warm_clusters: WarmClusters
    points: Sequence[Point] = ({},)
    """Only samples that have all the parameters of one of these are wanted."""
    base_port: int | None = None

    def wants(self, point: Point) -> bool:
        """Whether to measure this sample."""
        return any(each.items() <= point.items() for each in self.points)

    def folders(self, count: int = 3, parent: Path | None = None) -> list[Path]:
        """Create directories for `count` nodes, or for as many as the system supports."""
        return node_folders(Path(tempfile.mkdtemp(dir=parent or self.folder)), min(count, self.system.nodes_max))

    def start(self, layout: Layout | None = None, *, is_kept: bool = False) -> None:
        """Replace the cluster with a new one, by default of three nodes. `is_kept` means that it outlives the trial."""
        self.system.stop()
        layout = layout or Layout(self.folders())
        if self.base_port is not None:
            # Kept clusters have the upper half to themselves, because an idle node need not hold all its ports.
            first = self.base_port + 1 + (PORT_SPAN // 2 if is_kept else 0)
            layout = replace(layout, ports=range(first, first + PORT_SPAN // 2))
        self.system.start(layout)

    def start_linked(self, delays: Delays, round_trip_s: float) -> None:
        """Start a cluster whose peer traffic is delayed."""
        links = Links(delays)
        self.stack.callback(links.stop)
        self.stack.callback(self.system.stop)
        self.start(Layout(self.folders(), links=links, round_trip_s=round_trip_s))

    def warm_up(self, load: Load, seconds: float | None = None) -> None:
        """Run the load unmeasured, after preloading its keys if it asks for that."""
        self.show("warming up")
        if load.fill:
            self.system.drive(replace(load, seconds=seconds or self.system.warmup_s, warmup_s=0.0, rate=0.0))

    def start_warm(self, load: Load) -> None:
        """Provide a warmed-up cluster of three nodes as `system`. It may be reused, so it must not be disturbed."""
        kind, shared = type(self.system), self.warm_clusters
        if kind.warmup_s < _LONG_WARMUP_S and not shared.keeps_all:
            self.start()
        elif kind.name in shared.running:
            self.system = shared.running[kind.name]
        else:
            self.system = kind()
            shared.stack.callback(self.system.stop)
            self.start(Layout(self.folders(parent=shared.folder)), is_kept=True)
            if kind.warmup_s >= _LONG_WARMUP_S:
                self.warm_up(Load(fill=True, read_ratio=0.25))
            shared.running[kind.name] = self.system
        self.warm_up(load, self.pace.pick(System.warmup_s, 0.1))

    def sample(self, point: Point, load: Load, numbers: Sequence[int] = ()) -> dict[str, Any]:
        """Measure the load for the length of one sample, and record the result. An unwanted sample is empty."""
        if not self.wants(point):
            return {}
        self.show(" ".join(f"{name}={value}" for name, value in point.items()))
        found = self.measure(load, numbers)
        self.record(point, found)
        return found

    def measure(self, load: Load, numbers: Sequence[int] = ()) -> dict[str, Any]:
        """Measure the load for the length of one sample, without recording it."""
        inserts = load.fill and (load.op == "scan" or load.distribution == "latest")
        if inserts or not self.workload.fill:
            # Otherwise its first writes would overwrite those of the previous sample.
            load = replace(load, prefix=f"{load.prefix}{secrets.token_hex(2)}/")
        return self.system.drive(replace(load, seconds=self.pace.seconds, fill=inserts), numbers)


class Scenario(ABC):
    """One experiment."""

    name: ClassVar[str]
    title: ClassVar[str]
    method: ClassVar[str]
    """A paragraph for the report."""
    samples: ClassVar[tuple[int, int]]
    """Samples in a trial of a full and of a quick run. With `other_s`, this estimates its duration."""
    other_s: ClassVar[tuple[float, float]]
    uses_workload: ClassVar[bool] = False
    """Whether it measures the user's workload, and not a load of its own."""
    ignored_options: ClassVar[frozenset[str]] = frozenset()
    """The workload options that have no effect on it although it uses the workload, by parameter name."""
    needs_replicas: ClassVar[bool] = False
    needs_open_loop: ClassVar[bool] = False
    attempts_max: ClassVar[int] = drift.ATTEMPTS_MAX
    """How often a trial may run if the machine changes its speed. With fewer, whole rounds are never repeated."""

    def expected_s(self, pace: Pace) -> float:
        """Estimate the duration of a trial."""
        return pace.pick(*self.samples) * (pace.seconds + 0.5) + pace.pick(*self.other_s)

    def why_unfit(self, system: type[System]) -> str | None:
        """Return why the scenario cannot measure a system, or None if it can."""
        if self.needs_replicas and system.nodes_max == 1:
            return "not replicated"
        return "no open-loop driver" if self.needs_open_loop and "open-loop" in system.lacks else None

    @abstractmethod
    def run(self, trial: Trial) -> None:
        """Start the system and measure it."""

    @abstractmethod
    def tables(self, results: Results) -> list[Table]:
        """Declare the tables that show this scenario's records. Empty rows and columns are left out."""

    def notes(self, results: Results) -> list[str]:
        """Return remarks that depend on the results."""
        return []
