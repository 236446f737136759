"""A run that is saved after every trial and can be resumed."""

import contextlib
import dataclasses
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, Final

from comparison import charts, headline, published
from comparison.install import REPOSITORY
from paxoskv.tools.compare import processes, runner
from paxoskv.tools.compare.results import Results, name_trial
from paxoskv.tools.compare.runner import Plan

# A run writes these itself, so they say nothing about the code that it measures.
_OUTPUTS: Final = (headline.README, headline.BENCHMARKS, charts.FOLDER, "comparison/results")
# One failure among hundreds of trials should not leave the published run without its further rounds.
_RETRIES: Final = 2


def run(plan: Plan, path: Path, show: Callable[[str], None], *, resume: bool = False, again: bool = False) -> Results:
    """Run the plan. `again` repeats its finished trials too. Raises ValueError if the saved run cannot be resumed."""
    results = runner.new_results(plan, show)
    about = results.about
    about |= _checkout()
    about["options"]["published"] = bool(plan.parts)
    if resume and path.exists():
        results = Results.load(path)
        _continue(results, about, again)
        unfinished = [step.scenario for step in runner.schedule(plan, results)]
        # The published run can add further rounds to a scenario whose planned trials are all done.
        for scenario in plan.scenarios if plan.parts else unfinished:
            _check_machine(results, scenario.name, about["machine"])
    replaces = path.exists() and not resume

    def save() -> None:
        if results.records or not replaces:
            results.save(path)

    def show_and_keep_failures(text: str) -> None:
        # The runner shows a failure as soon as it happens, and forgets it when the trial or its whole round is
        # repeated. The report must still mention it.
        for failure in results.failures:
            if failure not in results.about.setdefault("all_failures", []):
                results.about["all_failures"].append(failure)
        show(text)

    began = time.monotonic()

    def run_parts(parts: Sequence[runner.Part]) -> None:
        for _ in range(1 + (_RETRIES if parts else 0)):
            minutes = None if plan.minutes is None else plan.minutes - (time.monotonic() - began) / 60
            runner.run(dataclasses.replace(plan, parts=parts, minutes=minutes), results, show_and_keep_failures, save)
            if not results.failures:
                break

    run_parts(plan.parts)
    # The published run continues until its headline is decided, and replaces the rounds that a disturbance has cost.
    while plan.parts and results.complete and (parts := published.further_round(results)):
        if not runner.schedule(dataclasses.replace(plan, parts=parts), results):
            break
        show("another round for the figures that are undecided or disturbed")
        run_parts(parts)
    return results


def _continue(results: Results, about: dict[str, Any], again: bool) -> None:
    if results.has_old_methods:
        raise ValueError("cannot resume: release 0.1.0 measured with other methods; use another --out")
    old, new = results.about["options"], about["options"]
    for name in ("seconds", "quick"):
        if new[name] != old[name]:
            raise ValueError(f"cannot resume: {name} is {new[name]}, and was {old[name]}; use another --out")
    if old.get("published") and about["package"] != results.about.get("package"):
        raise ValueError("cannot resume the published run: paxoskv/ has changed since it began; start a new run")
    if old.get("published") and not new["published"]:
        raise ValueError("cannot resume the published run with other systems, rounds or scenarios; use another --out")
    resumed = {name: about[name] for name in ("began", "commit", "package", "clean", "machine")}
    if again:
        resumed["again"] = new["scenarios"]
        for name in new["scenarios"]:
            _reopen(results, name, new["repeats"])
    results.about.setdefault("resumed", []).append(resumed)
    if old.get("published"):
        _forget_unfinished_further_rounds(results)
    old["repeats"] = max(old["repeats"], new["repeats"])
    old["scenarios"] = list(dict.fromkeys(old["scenarios"] + new["scenarios"]))
    results.complete, results.predictions = False, {}


def _forget_unfinished_further_rounds(results: Results) -> None:
    """A further round is not resumed. If its figure is still undecided, the run starts a new one."""
    planned = {
        name_trial(part.scenario, system, repeat)
        for part in published.run_of(results.about["options"]["scenarios"]).parts
        for system in part.systems
        for repeat in range(part.rounds)
    }
    results.skipped = [name for name in results.skipped if name in planned]
    for trial in [(each["scenario"], each["system"], each["repeat"]) for each in results.failures]:
        if name_trial(*trial) not in planned:
            results.discard(*trial)


def _reopen(results: Results, scenario: str, repeats: int) -> None:
    """Mark a scenario's trials as not done. Each keeps its records until it runs again."""
    results.done = [each for each in results.done if each["scenario"] != scenario]
    results.failures = [each for each in results.failures if each["scenario"] != scenario]
    results.records = [each for each in results.records if each["scenario"] != scenario or each["repeat"] < repeats]
    results.skipped = [name for name in results.skipped if not name.startswith(f"{scenario}, ")]


def _check_machine(results: Results, scenario: str, here: dict[str, Any]) -> None:
    """Refuse to mix figures from two machines in one scenario."""
    restarts = [each for each in results.about["resumed"] if scenario in each.get("again", ())]
    there = [results.about, *restarts][-1]["machine"]
    for part in ("processors", "model", "kernel"):
        if here[part] != there[part]:
            raise ValueError(
                f"cannot resume {scenario}: {part} is {here[part]}, and was {there[part]}; "
                f"add --again --scenario {scenario}, or use another --out"
            )


def _checkout() -> dict[str, Any]:
    """Return the commit, the id of its tree paxoskv/, and whether the working tree matches the commit.

    Outside a git checkout, all are unknown.
    """
    git = ["git", "-C", str(REPOSITORY)]
    with contextlib.suppress(processes.Missing):
        commit = processes.output([*git, "rev-parse", "--short=12", "HEAD"])
        changes = processes.output([*git, "status", "--porcelain", "--", ".", *(f":!{each}" for each in _OUTPUTS)])
        package = processes.output([*git, "ls-tree", "--object-only", "--abbrev=12", "HEAD", "paxoskv"])
        if processes.output([*git, "status", "--porcelain", "--", "paxoskv"]):
            package += "-dirty"
        return {"commit": commit + ("-dirty" if changes else ""), "package": package, "clean": not changes}
    return {"commit": "", "package": "", "clean": None}
