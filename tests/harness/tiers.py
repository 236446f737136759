"""A pytest plugin that decides which long tests CI leaves to `make test-release`, by marking them `release`.

CI must catch a broken engine and unreadable stored data. It therefore runs every test of stored data, and a fixed
sample of each long search.
"""

import re
from collections import Counter

import pytest

# Patterns match the start of a test's id, without "tests/". They apply only to tests marked `extended` or `slow`.
RELEASE_ONLY = (
    # The benchmarks' own tests.
    r"bench/",
    r"comparison/",
    r"check/transactions/test_benchmark",
    r"cli/lab/test_compare.py::test_every_scenario",
    # Running beside releases before 0.2.0. Their data directories and backups are tested in CI.
    r"compat/test_(?!data|interface|key_filter).*\b(2b23b98|e889a799)\b",
    r"server/membership/test_replacing_after_upgrade",
)
# CI runs the first case of each of these tests in each mode, and then every nth. The first match applies.
SAMPLED = {
    r"sim/test_simulation.py::test_regression": 1,
    r"check/.*::test_.*(brute_force|catches)": 4,
    r"raft/test_schedules": 6,
    r"sim/test_explore": 8,
    r"sim/test_(key_filter|mutants|probes|simulation|transactions)": 6,
    r"sim/system/test_(mutants|runs)": 6,
    r"sim/system/.*::test_.*mutant": 6,
}


def is_long(item: pytest.Item) -> bool:
    return any(map(item.get_closest_marker, ("extended", "slow")))


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    cases: Counter[tuple[str, bool]] = Counter()
    for item in filter(is_long, items):
        name = item.nodeid.removeprefix("tests/")
        test = name.partition("[")[0], "raft" in name
        step = next((step for pattern, step in SAMPLED.items() if re.match(pattern, name)), 1)
        if cases[test] % step or any(re.match(pattern, name) for pattern in RELEASE_ONLY):
            item.add_marker("release")
        cases[test] += 1
