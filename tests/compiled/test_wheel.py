"""The installed wheel is complete, and its nodes stay linearizable under faults."""

import json
import subprocess
import sys

import pytest
from harness.compiled import COMMAND_LINE, TESTS, output_words, start_compiled


def test_a_child_of_a_compiled_process_is_compiled_too() -> None:
    """A plain ``python -m paxoskv`` would import the sources from the working directory."""
    code = "import subprocess; from paxoskv.tools.local.launcher import own_python\n"
    code += "subprocess.run([*own_python(), '-m', 'paxoskv', '--version'], check=True)"
    assert output_words(start_compiled(code))[-1] == "(compiled)"
    command = [sys.executable, "-c", code]
    own = subprocess.run(command, capture_output=True, text=True, check=True, cwd=TESTS.parent).stdout
    assert "(compiled)" not in own


def test_modules_import_without_the_build_tools_and_subclass_no_compiled_class() -> None:
    """mypyc refuses an interpreted subclass only when it is instantiated, which a rare path may do late."""
    code = """
import importlib, inspect, pkgutil, sys
sys.modules.update(dict.fromkeys(["librt", "mypy", "mypy_extensions", "mypyc", "setuptools"]))
import paxoskv

def is_compiled(cls):
    return cls.__module__.startswith("paxoskv.") and not sys.modules[cls.__module__].__file__.endswith(".py")

for found in pkgutil.walk_packages(paxoskv.__path__, "paxoskv."):
    if found.name.split(".")[1] not in ("__main__", "check", "client"):  # Neither package uses the engines.
        for _, cls in inspect.getmembers(importlib.import_module(found.name), inspect.isclass):
            if not is_compiled(cls) and any(map(is_compiled, cls.__bases__)):
                print(cls.__qualname__)
"""
    assert output_words(start_compiled(code)) == []


@pytest.mark.parametrize("mode", ["paxos", "raft"])
def test_a_live_cluster_stays_linearizable_under_faults(mode: str, tmp_path) -> None:
    options = f"verify --mode {mode} --duration 6 --clients 8 --faults kill,pause,partition --json --out"
    summary = json.loads(" ".join(output_words(start_compiled(COMMAND_LINE, *options.split(), str(tmp_path / "out")))))
    assert summary["faults"]
    assert summary["operations"] > 0
