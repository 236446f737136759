"""A pytest plugin that prints the seed of a failed search, also if it failed by an exception deep in the code.

A search needs only to keep its seed in a variable named `seed`, or in that field of a dataclass.
"""

import dataclasses
import traceback

import pytest


def _find_seeds(frame):
    for name, value in list(frame.f_locals.items()):
        if name == "seed" and isinstance(value, int | str):
            yield f"seed = {value!r}"
        elif dataclasses.is_dataclass(type(value)) and isinstance(getattr(value, "seed", None), int):
            yield f"{name}.seed = {value.seed}"


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(call):
    report = yield
    if report.failed and call.excinfo and hasattr(report.longrepr, "addsection"):
        frames = [frame for frame, _ in traceback.walk_tb(call.excinfo.tb)]
        if lines := [f"{frame.f_code.co_name}: {seed}" for frame in frames for seed in _find_seeds(frame)]:
            report.longrepr.addsection("seeds", "\n".join(lines))
    return report
