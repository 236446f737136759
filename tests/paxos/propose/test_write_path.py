"""The paths in docs/internals/architecture.md are those that a put and a get take."""

import re
import sys

import pytest
from harness.cluster import Cluster
from harness.manual import REPOSITORY, read_page

from paxoskv.core.operations import GET, PUT, Operation

PAGE = read_page("docs/internals/architecture.md")
STEP = re.compile(r"^\| \d+ \| `([\w.]+)` in `([\w./]+)`", re.M)
STEPS = STEP.findall(PAGE)


def test_every_step_names_an_existing_function():
    assert len(STEPS) > 10
    for name, path in STEPS:
        assert f"def {name.rpartition('.')[2]}(" in (REPOSITORY / path).read_text(), name


@pytest.mark.parametrize(("title", "kind", "value"), [("write", PUT, b"2"), ("read", GET, None)])
def test_an_operation_enters_the_engine_steps_in_order(title, kind, value):
    cluster = Cluster()
    cluster.run(1, Operation(PUT, b"k", b"1"))
    entered = {}

    def record_call(frame, event, argument):
        if event == "call":
            entered[frame.f_code.co_qualname] = None

    sys.setprofile(record_call)
    try:
        cluster.run(1, Operation(kind, b"k", value))
    finally:
        sys.setprofile(None)
    section = PAGE.split(f"## Path of a {title}\n")[1].split("\n## ")[0]
    documented = [name for name, path in STEP.findall(section) if path.startswith("paxoskv/paxos/")]
    assert [name for name in entered if name in documented] == documented
