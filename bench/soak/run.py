"""One soak from start to finish: start the cluster, run load and faults while sampling, and check the final state."""

import asyncio
import contextlib
import json
import random
import signal
import time
from collections import Counter
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from bench.soak.checks import Lagging, Mirror, Violation
from bench.soak.cluster import Cluster, Faults, running
from bench.soak.pacing import TRANSIENT, Pacer
from bench.soak.sampling import MIB, Sample, node_name, take_sample
from bench.soak.visitors import Visitors
from bench.soak.workload import Check, Workload

SAMPLES_FILE: Final = "samples.jsonl"
_SAMPLE_S: Final = 10.0
_FAULT_S: Final = 60.0
_TTL_S: Final = 10.0
# How long the final checks may take to hold. A restarted node finds its expired keys only by scanning for them.
_SETTLE_S: Final = 90.0


@dataclass(frozen=True, slots=True)
class Settings:
    """The parameters of a run. A short run also shortens the intervals, so that it has faults and expiries too."""

    mode: str
    seconds: float
    warm_up_s: float
    scale: float
    seed: int


@dataclass(frozen=True, slots=True)
class Result:
    """What a run observed, apart from its samples."""

    settings: Settings
    is_interrupted: bool
    restartable: list[str]
    faults: dict[str, int]
    outcomes: dict[str, dict[str, int]]
    violations: list[str]


def read_samples(out: Path) -> list[Sample]:
    """Return the samples that a run has written so far."""
    return [json.loads(line) for line in (out / SAMPLES_FILE).read_text().splitlines()]


class Soak:
    """Runs once. SIGINT, SIGTERM and SIGHUP end the load early, and the checks still run."""

    def __init__(self, settings: Settings, out: Path) -> None:
        self._settings = settings
        self._out = out
        self._stop = asyncio.Event()
        self._is_interrupted = False
        self._began = time.monotonic()

    async def run(self, folder: Path) -> Result:
        """Run with the cluster's files in `folder`, and stop all nodes."""
        for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
            asyncio.get_running_loop().add_signal_handler(number, self._interrupt)
        (self._out / SAMPLES_FILE).write_text("")
        async with running(folder, self._settings.mode, self._settings.seed) as cluster:
            return await self._drive(cluster)

    async def _drive(self, cluster: Cluster) -> Result:
        settings = self._settings
        rng, ttl = random.Random(settings.seed), min(_TTL_S, max(settings.seconds / 6, 2.0))
        faults = Faults(cluster, settings.seed, self._say)
        async with await cluster.connect() as kv, asyncio.TaskGroup() as background:
            workload = Workload(kv, rng, ttl)
            activities = workload.activities(settings.mode) + Visitors(cluster, rng, ttl).activities()
            pacer = Pacer(activities, rng, self._say)

            async def follow(mirror: Mirror) -> None:
                try:
                    await mirror.follow(kv)
                except Exception as error:
                    pacer.record_violation("long-lived watch", error)

            await workload.fill()
            if settings.seconds > settings.warm_up_s:  # Otherwise, growth is not judged.
                await workload.delete_in_every_slot()
            watches = [background.create_task(follow(mirror)) for mirror in workload.mirrors]
            self._began = time.monotonic()
            asyncio.get_running_loop().call_later(settings.seconds, self._stop.set)
            async with asyncio.TaskGroup() as load:
                load.create_task(pacer.run(settings.scale, self._stop))
                load.create_task(faults.run(min(_FAULT_S, settings.seconds / 4), self._stop))
                load.create_task(self._sample(cluster, pacer))
            self._say("checking the final state")
            await _settle(workload.final_checks(), pacer)
            for watch in watches:
                watch.cancel()
        return Result(
            settings,
            self._is_interrupted,
            [node_name(number) for number in cluster.restartable],
            dict(Counter(faults.kinds)),
            {name: dict(counts) for name, counts in pacer.outcomes.items()},
            pacer.violations + faults.unhealed + cluster.find_failures(),
        )

    async def _sample(self, cluster: Cluster, pacer: Pacer) -> None:
        """Write samples to a file. Keeping them would make this process grow."""
        interval_s = min(_SAMPLE_S, self._settings.seconds / 6)
        async with await cluster.connect() as kv:
            while True:
                sample = await take_sample(cluster, kv, self._elapsed_s)
                with (self._out / SAMPLES_FILE).open("a") as file:
                    print(json.dumps(sample), file=file)
                self._say(_describe_progress(sample, pacer))
                with contextlib.suppress(TimeoutError):
                    await asyncio.wait_for(self._stop.wait(), interval_s - self._elapsed_s % interval_s)
                if self._stop.is_set():
                    return

    @property
    def _elapsed_s(self) -> float:
        return time.monotonic() - self._began

    def _interrupt(self) -> None:
        self._say("interrupted; finishing the calls in flight and the checks")
        self._is_interrupted = True
        self._stop.set()

    def _say(self, text: str) -> None:
        minutes, seconds = divmod(round(self._elapsed_s), 60)
        print(f"{minutes:3}:{seconds:02}  {text}", flush=True)


async def _settle(checks: list[Check], pacer: Pacer) -> None:
    """Run each check. One that may yet come to hold is repeated until the time is up."""
    deadline = time.monotonic() + _SETTLE_S
    for check in checks:
        while True:
            try:
                await check()
                break
            except (Violation, *TRANSIENT) as error:
                if time.monotonic() > deadline or not isinstance(error, (Lagging, *TRANSIENT)):
                    pacer.record_violation("final state", error)
                    break
                await asyncio.sleep(0.2)


def _describe_progress(sample: Sample, pacer: Pacer) -> str:
    outcomes = sum(pacer.outcomes.values(), Counter[str]())
    figures = sample["processes"].values()
    memory = " ".join(f"{each.get('resident_bytes', 0) / MIB:.1f}" for each in figures)
    descriptors = " ".join(f"{each.get('descriptors', 0)}" for each in figures)
    return f"{outcomes['ok']:,} ok, {outcomes.total() - outcomes['ok']:,} not; MiB {memory}; descriptors {descriptors}"
