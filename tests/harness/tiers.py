"""A pytest plugin that puts each case into one tier: by what it protects first, and by its recorded time second.

| Marker | Run by | Cases |
| --- | --- | --- |
| `quick` | `make test` | Those that `long_cases.json` does not list, and `ALWAYS_QUICK` |
| `extended` | `make test-ci` | The cheapest case of each test that GUARANTEES.md cites, and `ALWAYS_IN_CI` |
| | | Every case of ordinary cost in `SAFETY_CRITICAL` |
| | | The cases of every other test that fit its budget |
| | | The cheapest case of each test that has none by these rules, if it is of ordinary cost |
| `slow` | `make test-release` | The rest |

A pattern matches the start of a case's id, without "tests/". tests/test_tiers.py fails if a pattern matches nothing.
A pattern that selects cases has no alternatives, because one that still matched would hide the renaming of another.
"""

import math
import re
from collections import Counter
from pathlib import Path

import pytest

from harness import long_cases
from harness.cpu_time import COSTS

TIERS = QUICK, EXTENDED, SLOW = "quick", "extended", "slow"
QUICK_BUDGET_S = 140

# With the most CPU seconds that a case may take.
ALWAYS_QUICK = {
    r"sim/system/test_no_stall.py::(?!.*\[transact-)(?!test_no_feature)": math.inf,
    r"sim/test_mutants.py::test_the_simulator_catches": 0.2,
    r"sim/test_simulation.py::test_regression_seeds_pass\[paxos-305\]": math.inf,
    r"sim/test_simulation.py::test_regression_seeds_pass\[raft-73318\]": math.inf,
    r"compat/test_data.py::test_released_data_keeps.*killed": math.inf,
    r"compat/test_data.py::test_released_transactions": math.inf,
    r"client_wheel/test_project.py": 3,
    r"test_layers.py": 3,
    r"test_import_cycles.py": 3,
    # One real cluster in each mode.
    r"server/test_cluster.py::test_sigterm_drains": math.inf,
    r"docs/test_examples.py::test_the_readme_commands": math.inf,
}
# These decide who may vote, what is stored, when a node is safe to stop, and what the checker calls correct. Cases of
# one test often catch different bugs, so CI runs all that cost up to ORDINARY_CASE_S. Whole folders are named where
# possible, so that a new or renamed file is included.
SAFETY_CRITICAL = (
    r"backup/",
    r"check/",
    r"core/",
    r"paxos/",
    r"raft/",
    r"runtime/",
    r"server/auth/test_rejoin.py",
    r"server/lifecycle/",
    r"server/membership/",
    r"server/monitoring/test_health.py",
    r"server/peers/",
    r"server/test_cluster.py",
    r"server/test_raft.py",
    r"sim/",
    r"storage/",
    r"transactions/",
    r"wire/",
)
# The files in those folders that test presentation or latency, or whose cases are further samples of one search.
NOT_SAFETY_CRITICAL = (
    r"check/report/",
    r"check/test_pytest_plugin.py",
    r"sim/system/test_(coordination_guide|hot_transactions|idle_cost|runs|slow_or_dead|watches).py",
    r"sim/system/test_(busy_document|planned_changes).py",
    r"sim/test_(explore|simulation).py",
)
# These count as safety-critical in those files too.
MUTANTS = (r"sim/system/.*mutant", r"sim/test_explore.py::test_search_")
ORDINARY_CASE_S = 5.0
# Whatever they cost.
ALWAYS_IN_CI = (
    # Every engine mutant.
    r"sim/test_mutants.py::test_the_simulator_catches_each_paxos",
    r"sim/test_mutants.py::test_the_simulator_catches_each_raft",
    r"sim/test_\w+.py::test_the_(engine_)?simulator_catches",
    r"scenarios/",
    r"paxos/.*mutant",
    r"paxos/.*test_breaking",
    r"raft/.*mutant",
    r"transactions/.*mutant",
    # When a node may give up its copies.
    r"sim/system/test_handover.py",
    # A wrong verdict at one isolation level can take hundreds of seeds to appear.
    r"check/transactions/test_agreement.py::test_the_checker_agrees_with_exhaustive_search",
    # All stored data, the released interface, and a rolling upgrade from the last release.
    r"compat/test_data.py",
    r"compat/test_interface.py",
    r"compat/test_key_filter.py",
    r"compat/test_upgrade.py::test_a_rolling_upgrade.*\[5e432809-paxos\]",
    r"compat/test_upgrade.py::test_a_secure_cluster.*\[5e432809-paxos\]",
    r"compat/test_older_clusters.py.*\[f28f7cd0-paxos",
    # The installed client package.
    r"client_wheel/test_installed.py",
    # Short searches.
    r"sim/test_simulation.py::test_regression",
    r"sim/test_simulation.py::test_random_runs_violate_no_property\[0-",
    r"sim/test_transactions.py::test_random_runs_pass.*\[paxos",
    r"sim/system/test_runs.py::test_a_run_passes",
    r"sim/system/test_runs.py::test_runs_with_only_transactions",
    r"sim/system/test_no_stall.py::(?!.*any_node_fails)",
    r"sim/system/test_busy_keys.py",
    r"sim/system/test_runs.py::.*\[busy-fault-paxos",
    r"sim/system/test_runs.py::.*\[overload-paxos",
    # Real processes under faults.
    r"tools/verify/test_verify.py::test_the_history_under_all_faults",
    r"storage/test_power_cut.py::test_nothing_is_lost_by_a_power_cut",
    r"server/lifecycle/test_restart.py",
    r"server/auth/test_secure_cluster.py::test_no_node_stays_open",
    r"gateway/test_stock_clients.py::.*\[paxos-brief\]",
    r"cli/lab/test_demo.py::test_the_demo_ends_with_its_summary",
    # The package's structure, and this plugin.
    r"test_layers.py",
    r"test_import_cycles.py",
    r"test_tiers.py",
)
# The benchmarks' own tests. Only these may have a case of ordinary cost, and yet none in CI.
BENCHMARKS = (r"bench/", r"comparison/", r"check/\w+/test_benchmark")
# No budget admits these to CI. Except for the benchmarks', a test that has no other case there still gets its cheapest.
OUTSIDE_THE_BUDGET = (
    *BENCHMARKS,
    # Running beside releases before 0.2.0.
    r"compat/.*\b(2b23b98|e889a799)\b",
    r"server/membership/test_replacing_after_upgrade",
    # It waits for 25 s.
    r"docs/test_http_recipes.*idle_watches",
    # Further samples of what CI runs.
    r"sim/system/test_no_stall.py::.*any_node_fails",
    r"docs/test_recipes_under_faults.*\[(raft|paxos-haproxy|paxos-nginx-lost)",
    r".*\[(raft|sharded)-gateway",
    r"frontends/.*(generated_client|random_|result_is_gone|django_caches).*\[gateway",
    r"deploy/test_gateway.py::test_the_(unit_serves|installed|sidecar_lives)",
)
# Both modes share this code, so CI runs only one Raft variant in each of these files.
FRONT_ENDS = (
    r"cli/",
    r"client/",
    r"docs/",
    r"testing/",
    r"frontends/http/",
    r"server/auth/",
    r"server/monitoring/",
    r"frontends/redis/",
)
# Of any other test, CI runs the cases in each mode, the cheapest first, up to a total. Very cheap cases always run.
CI_TEST_S = 1.0
CI_CHEAP_CASE_S = 0.2

GUARANTEES = Path(__file__).parents[1] / "GUARANTEES.md"
CITATION = re.compile(r"\[`(test_\w+)`\]\(([\w/]+\.py)\)")

_LISTED = pytest.StashKey[dict[str, float]]()
_GONE = pytest.StashKey[list[str]]()
_IS_MARKED = pytest.StashKey[bool]()
_UNLISTED_SHOWN = 10
# A run names only the cases that are far over the limits, since others may be noise.
_UNLISTED_FACTOR = 10


def matches(name, *patterns):
    return any(re.match(pattern, name.removeprefix("tests/")) for pattern in patterns)


def is_raft_variant(name):
    return bool(re.search(r"\[.*\braft\b", name))


def is_safety_critical(name):
    return matches(name, *MUTANTS) or (matches(name, *SAFETY_CRITICAL) and not matches(name, *NOT_SAFETY_CRITICAL))


def cited_tests():
    """Return the ids, without parameters, of the tests that are the evidence for the guarantees."""
    return {f"tests/{path}::{name}" for name, path in CITATION.findall(GUARANTEES.read_text(encoding="utf-8"))}


def _cheapest_cited_cases(listed):
    """Return the cheapest measured case of each cited test. If several cost the same, all are included."""
    cited, lowest_s, cases = cited_tests(), {}, set()
    for name in sorted(listed, key=listed.get):
        test, seconds = name.partition("[")[0], listed[name]
        if test in cited and (seconds == long_cases.UNMEASURED or lowest_s.setdefault(test, seconds) == seconds):
            cases.add(name)
    return cases


def assign(listed):
    """Return the tier of each listed case. It does not depend on which tests a run collects."""
    tiers, spent_s, files_with_raft = {}, Counter(), set()
    evidence = _cheapest_cited_cases(listed)
    for name in sorted(listed, key=lambda name: (listed[name], name)):
        seconds, file = listed[name], name.partition("::")[0]
        test = name.partition("[")[0], is_raft_variant(name)
        spent_s[test] += seconds
        quick_patterns = [pattern for pattern, limit_s in ALWAYS_QUICK.items() if seconds <= limit_s]
        if seconds != long_cases.UNMEASURED and matches(name, *quick_patterns):
            tiers[name] = QUICK
        elif name in evidence or matches(name, *ALWAYS_IN_CI):
            tiers[name] = EXTENDED
        elif matches(name, *OUTSIDE_THE_BUDGET):
            tiers[name] = SLOW
            spent_s[test] -= seconds
        elif seconds <= ORDINARY_CASE_S and is_safety_critical(name):
            tiers[name] = EXTENDED
        elif seconds > CI_CHEAP_CASE_S and spent_s[test] > CI_TEST_S:
            tiers[name] = SLOW
        elif is_raft_variant(name) and matches(name, *FRONT_ENDS):
            tiers[name] = SLOW if file in files_with_raft else EXTENDED
            files_with_raft.add(file)
        else:
            tiers[name] = EXTENDED
    return tiers | dict.fromkeys(_cheapest_cases_of_omitted_tests(listed, tiers), EXTENDED)


def _cheapest_cases_of_omitted_tests(listed, tiers):
    """Yield the cheapest case of each test whose listed cases are all slow, if that case is of ordinary cost."""
    covered = {name.partition("[")[0] for name, tier in tiers.items() if tier != SLOW}
    for name in sorted(listed, key=lambda name: (listed[name], name)):
        test = name.partition("[")[0]
        if test not in covered and listed[name] <= ORDINARY_CASE_S and not matches(name, *BENCHMARKS):
            covered.add(test)
            yield name


def pytest_addoption(parser):
    parser.addoption("--record-times", action="store_true", help=f"Update {long_cases.FILE} from this run.")


def pytest_configure(config):
    for tier in TIERS:
        config.addinivalue_line("markers", f"{tier}: a tier, which tests/harness/tiers.py assigns")
    config.stash[_LISTED] = long_cases.load(config.rootpath)
    if not hasattr(config, "workerinput"):
        config.pluginmanager.register(_Summary(config))


@pytest.hookimpl(wrapper=True)
def pytest_collection_modifyitems(config, items):
    """Mark the cases before other plugins select or rename them, and find the list's entries that have no case."""
    listed = config.stash[_LISTED]
    tiers = assign(listed)
    for item in items:
        if any(marker.name in TIERS for marker in item.iter_markers()):
            item.stash[_IS_MARKED] = True
        item.add_marker(tiers.get(item.nodeid, QUICK))
    names = {item.nodeid for item in items}
    is_partial = config.getoption("lf", False) or any("::" in argument for argument in config.args)
    files = set() if is_partial else {name.partition("::")[0] for name in names}
    files |= {file for file in {name.partition("::")[0] for name in listed} if not (config.rootpath / file).exists()}
    gone = [name for name in listed if name not in names and name.partition("::")[0] in files]
    getattr(config, "workeroutput", {})["gone"] = config.stash[_GONE] = gone
    return (yield)


def pytest_runtest_setup(item):
    if _IS_MARKED in item.stash:
        pytest.fail("tiers come from recorded times; remove the marker and run `make record-times`", pytrace=False)


class _Summary:
    """Records times and reports on the budget. It never fails a run, because the machine may only be slow."""

    def __init__(self, config):
        self._config = config

    @pytest.hookimpl(optionalhook=True)
    def pytest_testnodedown(self, node):
        self._config.stash[_GONE] = getattr(node, "workeroutput", {}).get("gone", [])

    def pytest_terminal_summary(self, terminalreporter):
        config, say = self._config, terminalreporter.line
        listed, costs = config.stash[_LISTED], config.stash[COSTS]
        if config.getoption("record_times"):
            merged = long_cases.merge(listed, costs)
            for name in config.stash.get(_GONE, ()):
                merged.pop(name, None)
            long_cases.save(config.rootpath, merged)
            say(f"{long_cases.FILE}: {len(merged.keys() - listed)} added, {len(listed.keys() - merged)} removed")
        elif config.getoption("markexpr") == QUICK:
            total_s = sum(cost.total_cpu_s for cost in costs.values())
            verdict = "over" if total_s > QUICK_BUDGET_S else "within"
            say(f"the quick tests used {total_s:.0f} CPU seconds, which is {verdict} their budget of {QUICK_BUDGET_S}")
            new = [name for name in costs.keys() - listed if long_cases.is_long(costs[name], _UNLISTED_FACTOR)]
            for name in sorted(new, key=lambda name: -costs[name].cpu_s)[:_UNLISTED_SHOWN]:
                reason = (
                    "needs a process or a costly fixture" if costs[name].is_heavy else f"{costs[name].wall_s:.1f} s"
                )
                say(f"long, but not listed ({reason}): {name}")
            if new or total_s > QUICK_BUDGET_S:
                say("to move long cases out of this tier, run `make record-times` on an idle machine")
