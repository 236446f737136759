"""Each piece of the proposer's state has one writer, and the engine reports events to every component."""

import ast
from pathlib import Path

from harness.cluster import Cluster

from paxoskv import paxos
from paxoskv.paxos.component import Component
from paxoskv.paxos.propose.key_state import KeyState

SOURCES = sorted(Path(paxos.__file__).parent.rglob("*.py"))
MUTATORS = {"add", "append", "clear", "extend", "insert", "pop", "remove", "sort"}


def written(source):
    """Return (object, attribute) for every attribute that the source assigns or changes in place."""
    found = set()
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.Call) and isinstance(node.func, ast.Attribute) and node.func.attr in MUTATORS:
            target = node.func.value
        elif isinstance(node, ast.Attribute | ast.Subscript) and not isinstance(node.ctx, ast.Load):
            target = node
        else:
            continue
        while isinstance(target, ast.Attribute | ast.Subscript):
            if isinstance(target, ast.Attribute):
                found.add((ast.unparse(target.value), target.attr))
            target = target.value
    return found


def test_the_scan_finds_every_kind_of_write():
    source = "a.b = x.y; a.c += 1; a.d.append(2); a.e[-1].f.extend(3); del a.g[0]; a.h, z = 4"
    assert {field for owner, field in written(source) if owner == "a"} == set("bcdegh")


def test_only_key_state_writes_its_fields():
    writes = [
        f"{path.name}: {owner}.{field}"
        for path in SOURCES
        if path.name != "key_state.py"
        for owner, field in written(path.read_text())
        if owner.endswith("state") and field in KeyState.__slots__
    ]
    assert writes == []


def test_only_a_record_changes_whether_its_key_is_owned():
    assert [path.name for path in SOURCES if any(field == "owned" for _, field in written(path.read_text()))] == [
        "records.py"
    ]


def test_every_component_is_registered_once():
    engine = Cluster(sweeps=True).engine(1)
    assert len(engine._components) == len(Component.__subclasses__())
    assert set(map(type, engine._components)) == set(Component.__subclasses__())
