"""A workload, and the process that runs it. Every system's load process follows the interface of `paxoskv bench`."""

import json
import subprocess
import threading
import time
from collections.abc import Sequence
from dataclasses import dataclass, fields
from typing import IO, Any, Final

from paxoskv.tools.compare import processes
from paxoskv.tools.load.plan import Plan

# Time allowed beyond the measurement, for connecting and preloading.
_GRACE_S: Final = 60.0
_GRACE_S_PER_KEY: Final = 1 / 1000
_GRACE_S_PER_BYTE: Final = 1e-6
_JOIN_S: Final = 5.0


class LoadFailed(Exception):
    """A load process produced no valid result."""


@dataclass(frozen=True, slots=True)
class Load:
    """The options of `paxoskv bench`."""

    clients: int = 64
    seconds: float = 2.0
    read_ratio: float = 0.0
    op: str = "put"
    distribution: str = "uniform"
    keys: int = 10_000
    value_size: int = 64
    rate: float = 0.0
    timeout_s: float = 5.0
    prefix: str = "bench/"
    fill: bool = False
    """Write every key once before measuring."""
    timeline: bool = False
    scan_length: int = 100
    driver: str = "generator"
    warmup_s: float = 0.0
    pause_s: float = 0.0
    """Only for the driver workers."""
    # Other systems may ignore these.
    route: str = ""
    retry_writes: bool = True
    seed: int = 0
    processes: int = 1
    transaction: bool = False
    """Only for systems that do not lack it."""
    through_all_nodes: bool = False
    """Divide the client library's calls among the nodes, whatever its default routing is."""

    @classmethod
    def of(cls, plan: Plan) -> Load:
        """Convert a parsed command line."""
        shared = {each.name: getattr(plan, each.name) for each in fields(cls) if hasattr(plan, each.name)}
        return cls(seconds=plan.duration_s, fill=plan.load, processes=plan.parts, **shared)

    @property
    def mix(self) -> str:
        """The name of its operations in a report."""
        return "operations" if self.op == "scan" else {0.0: "writes", 1.0: "reads"}.get(self.read_ratio, "operations")

    def describe(self) -> str:
        """Describe the workload in a phrase."""
        write, read = ("insert", "scan") if self.op == "scan" else (self.op, "get")
        shares = ((1 - self.read_ratio, write), (self.read_ratio, read))
        mix = " and ".join(f"{100 * share:g}% {name}" for share, name in shares if share)
        keys = "one key" if self.distribution == "one-key" else f"{self.keys:,} keys ({self.distribution})"
        changes = {
            f"at a fixed {self.rate:,.10g} per second, which shows latency and not capacity": self.rate,
            "without preloading, so reads may find no key": not self.fill,
            f"from {self.processes} processes instead of one": self.processes > 1,
        }
        values = "" if self.op == "incr" else f" with {self.value_size:,}-byte values"
        return ", ".join([f"{mix} on {keys}{values}", *filter(changes.get, changes)])

    def options(self) -> list[str]:
        """Return the options that all load processes share."""
        found = [
            *("--clients", str(self.clients), "--duration", str(self.seconds), "--timeout", str(self.timeout_s)),
            *("--keys", str(self.keys), "--value-size", str(self.value_size), "--read-ratio", str(self.read_ratio)),
            *("--op", self.op, "--distribution", self.distribution, "--prefix", self.prefix),
            *("--driver", self.driver, "--warmup", str(self.warmup_s)),
        ]
        if self.op == "scan":
            found += ["--scan-length", str(self.scan_length)]
        if self.rate:
            found += ["--rate", str(self.rate)]
        if self.pause_s:
            found += ["--pause", str(self.pause_s)]
        if self.transaction:
            found.append("--transaction")
        if not self.fill:
            found.append("--no-load")
        # --timeline also makes the process announce its start.
        return [*found, "--timeline"]


Measurement = dict[str, Any]
"""The JSON object of `paxoskv bench --json`."""


class LoadProcess:
    """A running load."""

    def __init__(self, command: Sequence[str], load: Load) -> None:
        self._load = load
        self._grace_s = _GRACE_S + load.timeout_s + (_GRACE_S_PER_KEY + _GRACE_S_PER_BYTE * load.value_size) * load.keys
        self._measuring = threading.Event()
        self._errors: list[str] = []
        self.process = subprocess.Popen(
            processes.tied_to_parent(command),
            env=processes.environment(),
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
            start_new_session=True,
        )
        assert self.process.stderr is not None
        self._listening = threading.Thread(target=self._listen, args=(self.process.stderr,), daemon=True)
        self._listening.start()

    def _listen(self, stream: IO[str]) -> None:
        for line in stream:
            if line.strip() == "measuring":
                self._measuring.set()
            else:
                self._errors.append(line.strip())
        self._measuring.set()

    def wait_measuring(self) -> None:
        """Wait until the warm-up is over. Raises LoadFailed."""
        if not self._measuring.wait(self._grace_s) or (self.process.poll() or 0) != 0:
            self.stop()
            raise LoadFailed(self._explain("did not start"))
        time.sleep(self._load.warmup_s)

    def result(self) -> Measurement:
        """Wait for the result. Raises LoadFailed."""
        # Not Popen.communicate, which would read standard error too.
        assert self.process.stdout is not None
        timer = threading.Timer(self._load.seconds + self._grace_s, self.process.kill)
        timer.start()
        try:
            lines = self.process.stdout.read().strip().splitlines()
            self.process.wait()
        finally:
            timer.cancel()
            self.process.stdout.close()
        self._listening.join(_JOIN_S)
        try:
            found = json.loads(lines[-1]) if lines else None
        except ValueError:
            found = None
        if not isinstance(found, dict) or "ops_per_s" not in found:
            raise LoadFailed(self._explain(f"ended with exit code {self.process.returncode} and no result"))
        if not self._load.timeline:
            for name in ("timeline", "gaps_ms", "began_unix"):
                found.pop(name, None)
        if not found.get("max_ms"):
            # No call succeeded, which must not look like the lowest latency.
            found |= dict.fromkeys(("p50_ms", "p90_ms", "p99_ms", "p999_ms", "max_ms"))
        return found

    def stop(self) -> None:
        """Kill the process and close its pipes."""
        if self.process.poll() is None:
            self.process.kill()
            self.process.wait()
        self._listening.join(_JOIN_S)
        for stream in (self.process.stdout, self.process.stderr):
            if stream is not None:
                stream.close()

    def _explain(self, what: str) -> str:
        output = " / ".join(self._errors[-5:]) or "no output"
        return f"the load process {what}: {output}"
