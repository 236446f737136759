"""The wire format page names everything that the protocol has, with the numbers and layouts of the code."""

import fnmatch
import re

import pytest
from harness.manual import read_page
from harness.native import node_in_thread
from harness.wire_page import CAPABILITIES, FRAME_TYPES, KINDS, LAYOUTS, PAGE, POLL_ACTIONS, table

from paxoskv.core import errors, operations, retry, transaction
from paxoskv.core.cluster import map as cluster_map
from paxoskv.core.results import Result
from paxoskv.core.scan import Item
from paxoskv.core.watch import messages as watch
from paxoskv.server.clients.call_runner import CALLS_MAX
from paxoskv.wire import client as wire

DEFINITIONS = {
    "HELLO": wire.ClientHello.__struct_fields__,
    "HELLO reply": ("version", *wire.NodeHello.__struct_fields__),
    "Request": wire.Request.__struct_fields__,
    "Answer": wire.Answer.__struct_fields__,
    "SETTLED": wire.Settled.__struct_fields__,
    "SCAN": wire.ScanRequest.__struct_fields__,
    "PAGE": wire.Page.__struct_fields__,
    "CALL": wire.CallRequest.__struct_fields__,
    "REPLY": wire.CallReply.__struct_fields__,
    "COMMAND": wire.Command.__struct_fields__,
    "Item": Item._fields,
    "Transaction": transaction.Request.__struct_fields__,
    "Action": transaction.Action.__struct_fields__,
    "Outcome": transaction.Answer.__struct_fields__,
    "Result": Result.__struct_fields__,
    "Poll": watch.Poll._fields,
    "Batch": watch.WatchBatch._fields,
    "Map": cluster_map.ClusterMap.__struct_fields__[:4],
    "Member": cluster_map.Member.__struct_fields__[:2],
    "Range": cluster_map.Range.__struct_fields__[:3],
}


def integer_constants(module, *other_suffixes):
    numbers = {name: value for name, value in vars(module).items() if name.isupper() and type(value) is int}
    return {name: value for name, value in numbers.items() if not name.endswith(other_suffixes)}


def test_every_frame_type_has_a_row_and_a_layout():
    assert integer_constants(wire, "_VERSION", "_MAX", "_BYTES", "_GET") == FRAME_TYPES
    frames = {name: layout.frame_type for name, layout in LAYOUTS.items() if layout.frame_type is not None}
    assert {(name.removesuffix(" reply"), number) for name, number in frames.items()} == set(FRAME_TYPES.items())


@pytest.mark.parametrize("name", DEFINITIONS)
def test_a_layout_has_the_fields_of_its_message(name):
    assert tuple(LAYOUTS[name].types) == DEFINITIONS[name]


def test_every_operation_kind_is_listed():
    kinds = {name: number for number, name in enumerate(operations.KIND_NAMES) if number != operations.GUARD}
    assert kinds | {"check": transaction.CHECK} == KINDS


def test_every_condition_is_listed():
    assert [int(row[0]) for row in table("Condition") if row[0][0] == "-"] == [
        *range(-1, operations.CONDITION_MIN - 1, -1)
    ]


def test_every_status_is_listed_with_its_error():
    rows = {int(status): row for status, *row in table("Status", "Error")}
    names = {status: error.__name__ for status, error in errors.BY_STATUS.items()}
    assert {status: row[0] for status, row in rows.items()} == {0: "None", 1: "None", **names}
    for status, error in errors.BY_STATUS.items():
        assert (rows[status][1] == "No") == error.definite


def test_every_capability_and_poll_action_is_listed():
    assert sorted(CAPABILITIES) == sorted(wire.CAPABILITIES)
    actions = integer_constants(watch, "BASIC_FIELDS", "DOUBTED_MAX")
    assert {name.lower(): number for name, number in actions.items()} == POLL_ACTIONS


def test_every_call_is_described_or_declared_internal(tmp_path):
    with node_in_thread(tmp_path) as (node, _):
        served = set(node.dispatcher.calls.by_name)
    patterns = re.findall(r"`(.+?)`", re.search(r"^The calls (.*) are internal", read_page(PAGE), re.M)[1])
    internal = [set(fnmatch.filter(served, pattern)) for pattern in patterns]
    assert all(internal)
    assert served.difference(*internal) == {row[0] for row in table("Call")}


def test_the_version_and_the_limits_are_those_of_the_code():
    assert f"This page describes version {wire.WIRE_VERSION}," in read_page(PAGE)
    assert [row[1] for row in table("Item", "Limit")][1:] == [
        f"{wire.REQUESTS_MAX:,}",
        f"1 to {wire.TIMEOUT_MS_MAX:,}",
        f"{retry.ACKNOWLEDGEMENTS_MAX:,}",
        f"{CALLS_MAX:,}",
    ]


def test_the_first_bytes_of_redis_are_those_of_the_code():
    (row,) = [row for row in table("First byte") if "Redis" in row[1]]
    ranges = [range(int(low, 16), int(high, 16) + 1) for low, high in re.findall(r"(\w+) to (\w+)", row[0])]
    assert set().union(*ranges) == wire.REDIS_FIRST_BYTES
