"""The mutants that `sabotage.py` injects take effect."""

import os
import subprocess
import sys
from pathlib import Path

import pytest
from tools.verify.sabotage import MUTANTS

SABOTAGED = Path(__file__).parent / "sabotaged"
TARGETS = (
    "paxoskv.paxos.durability:Durability.reply_when_durable",
    "paxoskv.paxos.acceptor:Acceptor.accept",
    "paxoskv.paxos.read.reader:Reader._answered",
)
PRINT_SOURCE_FILE = """
import importlib, sys
module, path = sys.argv[2].split(":")
owner, name = path.split(".")
print(getattr(getattr(importlib.import_module(module), owner), name).__code__.co_filename)
"""


@pytest.mark.parametrize(("mutant", "place"), list(zip(MUTANTS, TARGETS, strict=True)))
@pytest.mark.parametrize("command", ["serve", "status"])
def test_a_mutant_affects_only_node_processes(mutant: str, place: str, command: str) -> None:
    done = subprocess.run(
        [sys.executable, "-c", PRINT_SOURCE_FILE, command, place],
        env={**os.environ, "PYTHONPATH": str(SABOTAGED), "PAXOSKV_TEST_MUTANT": mutant},
        capture_output=True,
        text=True,
        check=True,
    )
    assert (done.stdout.strip() == f"<mutant {mutant}>") is (command == "serve")
