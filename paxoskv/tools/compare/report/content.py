"""The sections and explanations that all report formats share."""

from collections import Counter
from collections.abc import Iterable
from typing import NamedTuple

from paxoskv.tools.compare import drift, interference
from paxoskv.tools.compare.results import Results
from paxoskv.tools.compare.scenario import Scenario
from paxoskv.tools.compare.tables import FilledTable, count_of, fill


class Section(NamedTuple):
    """The results of one scenario."""

    scenario: Scenario
    tables: list[FilledTable]
    notes: list[str]


def sections(results: Results, scenarios: Iterable[Scenario]) -> list[Section]:
    """Return a section for each scenario that has records."""
    found = []
    for scenario in scenarios:
        filled = [fill(results, scenario.name, table) for table in scenario.tables(results)]
        if tables := [each for each in filled if each.rows]:
            found.append(Section(scenario, tables, _notes(results, scenario)))
    return found


def _notes(results: Results, scenario: Scenario) -> list[str]:
    notes = [*scenario.notes(results), *failed_calls(results, scenario.name)]
    if results.about["options"]["repeats"] > 1 and not any(each["repeat"] for each in results.select(scenario.name)):
        notes.append("This scenario ran for one round only.")
    return notes


def failed_calls(results: Results, scenario: str) -> list[str]:
    """Return a note on the failed calls that no table shows, if there were any."""
    errors: Counter[str] = Counter()
    for record in results.select(scenario):
        counts = [each for name, each in record["data"].items() if name.startswith("errors") and isinstance(each, dict)]
        if "fault" not in record["point"]:
            errors[results.title(record["system"])] += sum(sum(each.values()) for each in counts)
    listed = ", ".join(f"{name} {count:,}" for name, count in (+errors).items())
    return [f"Failed calls in all rounds: {listed}."] if listed else []


def describe_run(results: Results, *, names_build: bool = True) -> str:
    """Describe the machine, workload and statistics."""
    machine, options = results.about["machine"], results.about["options"]
    text = (
        f"Nodes and clients share {count_of(machine['processors'], 'core')} ({machine['model']}), one disk "
        f"(fdatasync: {machine['fdatasync_ms']:g} ms) and loopback, on Python {machine['python']}. "
        f"{_describe_builds(results) if names_build else ''}"
        f"Unless noted, a cluster has three nodes, and the workload is {results.workload.describe()}. "
        f"Samples last {options['seconds']:g} s. {_describe_other_load(results)}{drift.describe(results)}"
    )
    rounds = 1 + max((record["repeat"] for record in results.records), default=0)
    if rounds == 1:
        return text + "There is one round, so the spread is unknown."
    return text + f"Figures are medians of up to {rounds} interleaved rounds, with the range in parentheses."


def _trial_shares(results: Results) -> list[float]:
    return [share for each in results.done if (share := each.get("other_cpu_share")) is not None]


def _describe_other_load(results: Results) -> str:
    shares = _trial_shares(results)
    if not shares or interference.is_busy(max(shares)):  # The warning has the figure.
        return ""
    return f"Other programs used at most {max(shares):.0%} of the CPU in any trial. "


def warnings(results: Results) -> list[str]:
    """Warn if other programs competed for the CPU."""
    shares, found = _trial_shares(results), []
    runs = [results.about, *results.about.get("resumed", ())]
    if interference.is_busy(before := max(run.get("machine", {}).get("other_cpu_share") or 0 for run in runs)):
        found.append(f"{before:.0%} of the CPU before the run")
    if busy := [each for each in shares if interference.is_busy(each)]:
        found.append(
            f"over {interference.BUSY_SHARE:.0%} of the CPU in {len(busy)} of {count_of(len(shares), 'trial')} "
            f"(at most {max(busy):.0%})"
        )
    if not found:
        return []
    return [f"The machine was busy, which distorts the results: other programs used {', and '.join(found)}."]


def _describe_builds(results: Results) -> str:
    """Return a sentence that names paxoskv's build, or nothing if the results do not record it."""
    builds = {each.get("build") for each in results.about["systems"].values()} - {None}
    if len(builds) > 1:
        return "paxoskv runs its interpreted build, except where a title says compiled. "
    return f"paxoskv runs its {builds.pop()} build. " if builds else ""


def problems(results: Results) -> list[str]:
    """List what a run failed to measure."""
    found = [f"{name} could not be installed: {why}" for name, why in results.left_out.items()]
    found += [
        f"{each['scenario']}, {each['system']}, round {each['repeat'] + 1} failed: {each['text']}"
        for each in results.failures
    ]
    if results.skipped:
        found.append(f"The run is incomplete: {count_of(len(results.skipped), 'trial')} did not finish.")
    return found
