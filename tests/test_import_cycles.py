"""Packages have no import cycles, including cycles hidden in functions or under TYPE_CHECKING."""

import graphlib
from pathlib import Path

import pytest
from harness.imports import imports_of, module_name

ROOT = Path(__file__).parents[1]
# Each is checked together with its subpackages.
ACYCLIC = (
    *("backup", "check", "cli", "client", "paxos", "raft", "server", "storage", "wire"),
    *("core.cluster", "core.records", "core.watch"),
    *("sim.engine", "sim.system"),
    *("tools.compare", "tools.film", "tools.load", "tools.local", "tools.verify"),
)


def import_graph(root: Path, package: str) -> dict[str, set[str]]:
    """Map each module of `package` to the modules of that package that it imports."""
    paths = {module_name(path, root): path for path in root.joinpath(*package.split(".")).rglob("*.py")}
    graph: dict[str, set[str]] = {}
    for module, path in paths.items():
        # `from a import b` names either the submodule a.b or an attribute of a.
        imported = {each.full_name if each.full_name in paths else each.module for each in imports_of(path)}
        graph[module] = imported & paths.keys()
    return graph


def find_cycle(graph: dict[str, set[str]]) -> list[str]:
    """Return one cycle, in which each module imports the next, or an empty list."""
    try:
        graphlib.TopologicalSorter(graph).prepare()
    except graphlib.CycleError as error:
        return list(reversed(error.args[1]))
    return []


@pytest.mark.parametrize("package", ACYCLIC)
def test_package_has_no_import_cycle(package: str) -> None:
    graph = import_graph(ROOT, f"paxoskv.{package}")
    assert graph
    assert not (cycle := find_cycle(graph)), " imports ".join(cycle)


@pytest.mark.parametrize(
    "source",
    [
        "import sample.first",
        "from sample import first",
        "from sample.first import name",
        "def later():\n    from sample.first import name",
        "try:\n    pass\nexcept OSError:\n    import sample.first",
        "try:\n    pass\nfinally:\n    import sample.first",
        "match 1:\n    case 1:\n        import sample.first",
        "if ready:\n    pass\nelse:\n    import sample.first",
        "if TYPE_CHECKING:\n    from sample.first import Name",
    ],
)
def test_every_form_of_import_can_close_a_cycle(source: str, tmp_path: Path) -> None:
    package = tmp_path / "sample"
    package.mkdir()
    (package / "first.py").write_text("from sample import second")
    (package / "second.py").write_text(source)
    assert set(find_cycle(import_graph(tmp_path, "sample"))) == {"sample.first", "sample.second"}
