"""Runs every scenario on every system, round after round, and collects the results."""

import dataclasses
import itertools
import statistics
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Any, Final, NamedTuple

from paxoskv.tools.compare import drift, interference, machine
from paxoskv.tools.compare.load import Load, LoadFailed
from paxoskv.tools.compare.processes import Missing
from paxoskv.tools.compare.results import Point, Results, name_trial
from paxoskv.tools.compare.scenario import Pace, Scenario, Trial, WarmClusters
from paxoskv.tools.compare.system import System
from paxoskv.tools.compare.tables import count_of
from paxoskv.tools.local.disks import flush_pending_writes

# These end one trial, and the run continues.
_TRIAL_ERRORS: Final = (Missing, LoadFailed, OSError, subprocess.SubprocessError, ValueError)
_WORKLOAD: Final = Load(256, fill=True)


class Part(NamedTuple):
    """Some samples of one scenario, and the systems and rounds in which to take them."""

    scenario: str
    systems: Sequence[str]
    rounds: int
    point: Point
    """Selects the samples that have these parameters."""
    first_round: int = 0


@dataclasses.dataclass(frozen=True, slots=True)
class Plan:
    """What to measure."""

    systems: Sequence[type[System]]
    scenarios: Sequence[Scenario]
    repeats: int
    pace: Pace
    folder: Path
    """The nodes' data goes into a temporary subdirectory of this one."""
    workload: Load = _WORKLOAD
    minutes: float | None = None
    """No round of a scenario starts after this time."""
    exhaustive: bool = False
    """Also run the scenarios that a system skips by default."""
    reuses_clusters: bool = False
    """Saves start-up time, but lets one trial's data affect the next."""
    parts: Sequence[Part] = ()
    """If there are any, only these are measured, each for its own number of rounds."""
    base_port: int | None = None
    """The nodes listen on the ports that follow this one. None means any free ports."""

    def points(self, scenario: Scenario, system: type[System], repeat: int) -> list[Point]:
        """Return the selectors of a trial's samples, or nothing if the plan has no such trial."""
        if self.why_excluded(scenario, system):
            return []
        parts = self.parts or [Part(scenario.name, [system.name], self.repeats, {})]
        return [
            each.point
            for each in parts
            if each.scenario == scenario.name
            and system.name in each.systems
            and each.first_round <= repeat < each.rounds
        ]

    def why_excluded(self, scenario: Scenario, system: type[System]) -> str | None:
        """Return why the scenario does not run on the system, or None if it does."""
        is_default = system.scenarios is None or scenario.name in system.scenarios
        if not (is_default or system.fits_other_scenarios):
            return "its client has no driver for this scenario"
        is_planned = any(each.scenario == scenario.name and system.name in each.systems for each in self.parts)
        return scenario.why_unfit(system) or (
            None if is_default or is_planned or self.exhaustive else "skipped by default"
        )


class ScheduledTrial(NamedTuple):
    """A scheduled trial."""

    scenario: Scenario
    repeat: int
    system: type[System]

    def __str__(self) -> str:
        return name_trial(self.scenario.name, self.system.name, self.repeat)


def schedule(plan: Plan, results: Results) -> list[ScheduledTrial]:
    """Return the trials that have not succeeded yet.

    Systems alternate within a scenario and rotate between rounds, so that slow periods of the machine affect all of
    them. Every scenario runs before any repeats, so that an interrupted run has some of each.
    """
    steps = []
    for repeat in range(max((each.rounds for each in plan.parts), default=plan.repeats)):
        for scenario in plan.scenarios:
            systems = [each for each in plan.systems if plan.points(scenario, each, repeat)]
            first = repeat % max(1, len(systems))
            steps += [
                ScheduledTrial(scenario, repeat, system)
                for system in systems[first:] + systems[:first]
                if not results.is_done(scenario.name, system.name, repeat)
            ]
    return steps


def new_results(plan: Plan, show: Callable[[str], None] = lambda _: None) -> Results:
    """Return empty results that describe the plan and this machine. Warns if the machine is busy."""
    options = dataclasses.asdict(plan.pace) | {
        "repeats": plan.repeats,
        "minutes": plan.minutes,
        "exhaustive": plan.exhaustive,
        "scenarios": [scenario.name for scenario in plan.scenarios],
        "workload": dataclasses.asdict(plan.workload),
    }
    plan.folder.mkdir(parents=True, exist_ok=True)
    flush_pending_writes(show)
    described = machine.describe(plan.folder)
    if interference.is_busy(share := described["other_cpu_share"]):
        show(f"warning: the machine is busy: other programs use {share:.0%} of the CPU, which distorts the results")
    return Results({"began": _now(), "machine": described, "options": options, "systems": {}})


def run(plan: Plan, results: Results, show: Callable[[str], None], save: Callable[[], None] = lambda: None) -> None:
    """Add the plan's missing trials to `results`, calling `save` between them. They stay valid after an interrupt."""
    wanted = [each for each in plan.systems if plan.exhaustive or plan.parts or each.scenarios != frozenset()]
    plan = dataclasses.replace(plan, systems=[each for each in wanted if _install(plan, results, each, show)])
    flush_pending_writes(show)  # Other systems may have just been installed.
    steps = schedule(plan, results)
    minutes = sum(_expected_s(plan, results, step) for step in steps) / 60
    # The estimate is for whole trials.
    duration = "" if plan.parts else f", about {count_of(max(1, round(minutes)), 'minute')}"
    show(count_of(len(steps), "trial") + duration)
    results.skipped = list(dict.fromkeys([*results.skipped, *map(str, steps)]))
    began = time.monotonic()
    try:
        with ExitStack() as stack:
            warm = WarmClusters(_temporary_folder(stack, plan.folder), stack, plan.reuses_clusters, {})
            positions = {step: f"{index}/{len(steps)}" for index, step in enumerate(steps, 1)}
            for _, round_steps in itertools.groupby(steps, lambda step: (step.scenario, step.repeat)):
                if plan.minutes is not None and time.monotonic() - began > plan.minutes * 60:
                    break
                for attempt, step in _attempts(plan, results, list(round_steps)):
                    if attempt > 1:
                        title = name_trial(step.scenario.name, step.system.title, step.repeat)
                        show(f"{positions[step]} repeating {title}, because the machine's speed changed")
                        results.skipped.append(str(step))
                    results.discard(step.scenario.name, step.system.name, step.repeat)
                    save()
                    _run_trial(plan, results, step, warm, show, positions[step], attempt)
                    results.skipped.remove(str(step))
    finally:
        results.complete = bool(results.records) and not results.failures and not results.skipped
        results.about["ended"] = _now()
        save()


def _attempts(plan: Plan, results: Results, steps: list[ScheduledTrial]) -> Iterator[tuple[int, ScheduledTrial]]:
    """Yield the trials of one round, and then again those during which the machine had another speed.

    If that does not help, the speed has changed for good, so the last attempt repeats the whole round. A round
    that other programs have disturbed throughout is not repeated, because its repeats would not count either.
    """
    pending, this_round = steps, (steps[0].scenario.name, steps[0].repeat)
    for attempt in range(1, 1 + (1 if plan.pace.quick else steps[0].scenario.attempts_max)):
        yield from ((attempt, step) for step in pending)
        trials = [each for each in results.done if (each["scenario"], each["repeat"]) == this_round]
        if all(interference.is_busy(each.get("other_cpu_share")) for each in trials):
            return
        disturbed = {each["system"] for each in drift.disturbed_trials(trials)}
        pending = [step for step in steps if step.system.name in disturbed]
        if pending and attempt == drift.ATTEMPTS_MAX - 1:
            pending = steps


def _run_trial(
    plan: Plan,
    results: Results,
    step: ScheduledTrial,
    warm: WarmClusters,
    show: Callable[[str], None],
    position: str,
    attempt: int,
) -> None:
    system = step.system()
    identity = {"scenario": step.scenario.name, "system": system.name, "repeat": step.repeat}

    def record(point: Point, data: dict[str, Any]) -> None:
        results.records.append(identity | {"point": point, "data": _rounded(data)})

    def show_progress(text: str) -> None:
        show(f"{position} {step.scenario.name}, {system.title}, round {step.repeat + 1}: {text}")

    show_progress("starting")
    points = plan.points(step.scenario, step.system, step.repeat)
    work_before_ms = machine.fixed_work_ms()
    began, other_cpu_s = time.monotonic(), interference.other_cpu_s()
    try:
        with ExitStack() as stack:
            folder = _temporary_folder(stack, warm.folder)
            stack.callback(system.stop)
            workload = plan.workload if step.scenario.uses_workload else _WORKLOAD
            trial = Trial(
                system, folder, plan.pace, workload, show_progress, record, stack, warm, points, plan.base_port
            )
            step.scenario.run(trial)
        seconds = time.monotonic() - began
        share = interference.share_since(other_cpu_s, seconds)
        conditions = {"other_cpu_share": share, "fixed_work_ms": [work_before_ms, machine.fixed_work_ms()]}
        results.done.append(identity | {"seconds": round(seconds, 1), "attempt": attempt, **conditions})
        if interference.is_busy(share):
            show_progress(f"warning: other programs used {share:.0%} of the CPU")
    except _TRIAL_ERRORS as error:
        results.failures.append(identity | {"text": str(error) or type(error).__name__})
        show_progress(f"failed: {error}")
        warm.running.pop(system.name, system).stop()


def _temporary_folder(stack: ExitStack, parent: Path) -> Path:
    folder = tempfile.TemporaryDirectory(prefix="paxoskv-compare-", dir=parent.absolute(), ignore_cleanup_errors=True)
    return Path(stack.enter_context(folder))


def _expected_s(plan: Plan, results: Results, step: ScheduledTrial) -> float:
    pair = (step.scenario.name, step.system.name)
    earlier = [float(each["seconds"]) for each in results.done if (each["scenario"], each["system"]) == pair]
    return statistics.median(earlier) if earlier else step.scenario.expected_s(plan.pace)


def _rounded(data: dict[str, Any]) -> dict[str, Any]:
    return {name: round(value, 4) if isinstance(value, float) else value for name, value in data.items()}


def _install(plan: Plan, results: Results, system: type[System], show: Callable[[str], None]) -> bool:
    """Install and describe a system. Returns False if it is not available."""
    try:
        versions = system().install()
    except Missing as error:
        results.left_out[system.name] = str(error)
        show(f"skipping {system.name}: {error}")
        return False
    results.left_out.pop(system.name, None)
    results.about["systems"][system.name] = {
        "title": system.title,
        "versions": versions,
        "build": system.build,
        "durability": system.durability,
        "reads": system.reads,
        "client": system.client,
        "election_s": system.election_s,
        "configuration": system().configuration(),
    }
    for scenario in plan.scenarios:
        if reason := plan.why_excluded(scenario, system):
            results.unfit.setdefault(scenario.name, {})[system.name] = reason
    return True


def _now() -> str:
    return time.strftime("%Y-%m-%d %H:%M:%S UTC", time.gmtime())
