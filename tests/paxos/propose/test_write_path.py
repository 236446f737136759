"""The path of a write in docs/internals/architecture.md is the one that a put takes."""

import re
import sys

from harness.cluster import Cluster
from harness.manual import REPOSITORY, read_page

from paxoskv.core.operations import PUT, Operation

STEPS = re.findall(r"^\| \d+ \| `([\w.]+)` in `([\w./]+)`", read_page("docs/internals/architecture.md"), re.M)


def test_every_step_names_an_existing_function():
    assert len(STEPS) > 10
    for name, path in STEPS:
        assert f"def {name.rpartition('.')[2]}(" in (REPOSITORY / path).read_text(), name


def test_a_put_enters_the_engine_steps_in_order():
    cluster = Cluster()
    cluster.run(1, Operation(PUT, b"k", b"1"))
    entered = {}

    def record_call(frame, event, argument):
        if event == "call":
            entered[frame.f_code.co_qualname] = None

    sys.setprofile(record_call)
    try:
        cluster.run(1, Operation(PUT, b"k", b"2"))
    finally:
        sys.setprofile(None)
    documented = [name for name, path in STEPS if path.startswith("paxoskv/paxos/")]
    assert [name for name in entered if name in documented] == documented
