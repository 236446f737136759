"""The sections and explanations that all report formats share."""

from collections import Counter
from collections.abc import Iterable
from typing import NamedTuple

from paxoskv.tools.compare import drift, interference, series
from paxoskv.tools.compare.load import Load
from paxoskv.tools.compare.results import Results
from paxoskv.tools.compare.scenario import Scenario
from paxoskv.tools.compare.scenarios import ALL as BUILT_IN
from paxoskv.tools.compare.tables import FilledTable, count_of, fill, format_number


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
        f"Unless noted, a cluster has three nodes, and a sample lasts {options['seconds']:g} s. "
        f"{_describe_workload(results)}{_describe_other_load(results)}{describe_drift(results)}"
    )
    rounds = 1 + max((record["repeat"] for record in results.records), default=0)
    if rounds == 1:
        return text + "There is one round, so the spread is unknown."
    return text + f"Figures are medians of up to {rounds} interleaved rounds, with the range in parentheses."


def workload_scenarios(results: Results) -> list[str]:
    """Return the names of the scenarios that have samples of the user's workload."""
    return [name for name, each in BUILT_IN.items() if each.uses_workload and any(results.select(name))]


def _describe_workload(results: Results) -> str:
    names, text = workload_scenarios(results), ""
    if names:
        listed = " and ".join(filter(None, [", ".join(names[:-1]), names[-1]]))
        text = f"In the scenario{'s' if names[1:] else ''} {listed}, the workload is {results.workload.describe()}. "
    if any(each["scenario"] not in names for each in results.records):
        subject = "Every other scenario" if names else "Each scenario"
        text += f"{subject} has a load of its own, with {Load().value_size}-byte values unless noted. "
    return text


def describe_drift(results: Results) -> str:
    """Say how much the speed changed during the run. Returns nothing for results that did not record it."""
    if not (typical := drift.round_medians_ms(results)):
        return ""
    trials = [each for each in results.done if "fixed_work_ms" in each]
    times = " to ".join(dict.fromkeys(map(format_number, (min(typical), max(typical)))))
    text = (
        "To detect changes in the machine's speed, a fixed piece of work is timed before and after each trial. "
        f"The work took {times} ms (each round's median). "
    )
    if repeated := sum(each["attempt"] > 1 for each in trials):
        text += f"Such changes caused {repeated:,} of {count_of(len(trials), 'trial')} to be repeated. "
    if disturbed := len(drift.disturbed_trials(trials)):
        text += (
            f"The results include {count_of(disturbed, 'trial')} whose speed differed from the round's by a factor "
            f"of over {drift.CHANGE_MAX:g}. "
        )
    return text


def _trial_shares(results: Results) -> list[float]:
    return [share for each in results.done if (share := each.get("other_cpu_share")) is not None]


def _describe_other_load(results: Results) -> str:
    shares = _trial_shares(results)
    if not shares or interference.is_busy(max(shares)):  # The warning has the figure.
        return ""
    return f"Other programs used at most {max(shares):.0%} of the CPU in any trial. "


def warnings(results: Results) -> list[str]:
    """Warn of a busy machine, and of the trials that decide no verdict."""
    found = _warn_of_other_load(results)
    if disturbed := series.disturbed_trials(results):
        names = ", ".join(dict.fromkeys(each["scenario"] for each in disturbed))
        found.append(
            f"Other programs or a change in the machine's speed disturbed {len(disturbed)} of "
            f"{count_of(len(results.done), 'trial')}, in: {names}. A verdict needs {series.ROUNDS_MIN} rounds in "
            "which neither system was disturbed."
        )
    return found


def _warn_of_other_load(results: Results) -> list[str]:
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
