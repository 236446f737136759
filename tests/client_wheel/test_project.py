"""The project file of paxoskv-client agrees with that of paxoskv, and lists all that the clients import."""

import sys
import tomllib
from pathlib import Path

from harness.imports import imports_of, module_name
from packaging.requirements import Requirement

import paxoskv

ROOT = Path(__file__).parents[2]
FULL = tomllib.loads((ROOT / "pyproject.toml").read_text())
CLIENT = tomllib.loads((ROOT / "paxoskv-client/pyproject.toml").read_text())
DEPENDENCIES = {"msgpack", "msgspec"}


def test_both_projects_have_the_same_requirements():
    full, client = FULL["project"], CLIENT["project"]
    assert client["dependencies"] == [each for each in full["dependencies"] if Requirement(each).name in DEPENDENCIES]
    for field in ("requires-python", "license", "classifiers"):
        assert client[field] == full[field]


def test_the_wheel_has_every_module_that_its_modules_import():
    """This includes lazy imports, and those in functions or for type checkers."""
    paths = []
    for source, target in CLIENT["tool"]["hatch"]["build"]["targets"]["wheel"]["force-include"].items():
        assert source == f"../{target}"
        paths += [ROOT / target] if target.endswith(".py") else (ROOT / target).rglob("*.py")
    shipped = {module_name(path, ROOT) for path in paths}
    in_tree = {module_name(path, ROOT) for path in ROOT.glob("paxoskv/**/*.py")}
    assert {"paxoskv.sync", *paxoskv._EXPORTS} <= shipped
    assert {name.rpartition(".")[0] for name in shipped - {"paxoskv"}} <= shipped, "a package lacks its __init__.py"
    for path in paths:
        for each in imports_of(path):
            module = each.full_name if each.full_name in in_tree else each.module
            is_present = module in shipped or module.partition(".")[0] in DEPENDENCIES | sys.stdlib_module_names
            assert is_present, f"{path} imports {module}, which paxoskv-client lacks"
