"""History files in third-party formats. Each name gives the expected verdict, which the oracle confirms."""

from pathlib import Path

import pytest

from check import oracle
from paxoskv.check.checker import check
from paxoskv.check.formats.reading import read
from paxoskv.check.verdict import Verdict, Way

FILES = sorted((Path(__file__).parent / "histories").iterdir())
# delete-before-an-unanswered-put (minimized from seed 212287): an unanswered put must not be placed before a delete
# that finished before the put started, as it would be if the search reused a result that assumed the delete came first.
REGRESSIONS = sorted((Path(__file__).parent / "regressions").iterdir())


@pytest.mark.parametrize("path", [*FILES, *REGRESSIONS], ids=lambda path: path.name)
def test_each_file_gets_the_verdict_in_its_name(path: Path) -> None:
    good = ".good." in path.name
    with path.open("rb") as file:
        history = read(file)
    assert len(history) > 20
    result = check(history, orders=True)
    assert result.verdict is (Verdict.OK if good else Verdict.ILLEGAL)
    for key in result.keys:
        operations = history.operations(key.key)
        initial = oracle.initial_state(*history.initial.get(key.key, (None, None)))
        assert oracle.has_order(operations, initial) is (key.verdict is Verdict.OK)
        if key.order is not None:
            assert oracle.replay(operations, key.order, initial) == ""
    assert all(key.sentence and 1 <= len(key.witness) <= 6 for key in result.violations)


def test_every_format_has_a_good_and_a_bad_file() -> None:
    names = [path.name.replace(".good.", ".").replace(".bad.", ".") for path in FILES]
    assert len(set(names)) == 9
    assert all(names.count(name) == 2 for name in names)


@pytest.mark.parametrize("name", ["etcd-register.good.log", "history.good.txt", "maelstrom-lin-kv.good.edn"])
def test_nemesis_entries_become_a_fault_with_a_start_and_a_finish(name: str) -> None:
    path = next(path for path in FILES if path.name == name)
    with path.open("rb") as file:
        [fault] = read(file).faults
    assert fault.finish is not None
    assert fault.start < fault.finish
    assert "Cut off" in fault.text


def test_the_witness_of_a_list_violation_starts_with_the_read() -> None:
    with next(path for path in FILES if path.name == "jepsen-append.bad.edn").open("rb") as file:
        [violation] = check(read(file)).violations
    assert violation.way is Way.LIST
    assert [each.kind for each in violation.witness] == ["get", "append", "append"]
    assert "returned [902 901]" in violation.sentence
