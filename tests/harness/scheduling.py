"""A pytest plugin that orders the tests and divides them among pytest-xdist's workers (`--dist loadgroup`)."""

import os

import pytest

from harness.shared import uses_shared_cluster
from harness.tiers import QUICK

_SLOW_FOLDERS = {"bench", "cli", "comparison", "compat", "server", "sim", "storage", "verify"}


def pytest_xdist_auto_num_workers(config: pytest.Config) -> int:
    """Use one worker more than there are cores, because many tests mostly wait for nodes. Quick ones do not."""
    return (os.cpu_count() or 1) + (config.getoption("markexpr") != QUICK)


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Run the tests of shared clusters first, so that those can stop early, and then the slow files.

    The tests of a file share fixtures, so they run on one worker. So do all quick tests of the shared clusters, so
    that each cluster starts only once.
    """
    sharing = {item.path for item in items if uses_shared_cluster(item)}
    items.sort(key=lambda item: (item.path not in sharing, _SLOW_FOLDERS.isdisjoint(item.path.parts[-3:-1])))
    for item in items:
        is_shared = item.path in sharing and item.get_closest_marker(QUICK)
        item.add_marker(pytest.mark.xdist_group("shared" if is_shared else item.nodeid.partition("::")[0]))
