"""The compiled and interpreted builds produce identical simulation traces for the same seed."""

import json

import pytest
from click.testing import CliRunner
from harness.compiled import COMMAND_LINE, TESTS, output_words, start_compiled
from harness.digests import digest

from paxoskv.cli import main

SEEDS = 20

pytestmark = pytest.mark.parametrize("mode", ["paxos", "raft"])


def test_both_builds_produce_the_same_traces(mode: str) -> None:
    code = "import sys; from paxoskv.core.build import COMPILED; sys.path.insert(0, sys.argv[1])\n"
    code += f"from harness.digests import digest; print(COMPILED, *[digest(seed, {mode!r}) for seed in range({SEEDS})])"
    # Run both builds in parallel, since most machines have two cores.
    other = start_compiled(code, str(TESTS))
    own = [digest(seed, mode) for seed in range(SEEDS)]
    assert output_words(other) == ["True", *own]


@pytest.mark.parametrize("seed", [0, 3])  # In seed 3, a peer link replaces a stalled connection.
def test_both_builds_log_the_same_system_simulation(mode: str, seed: int, tmp_path) -> None:
    options = f"simulate --system --mode {mode} --seeds {seed} --change watchers=2 --change duration_s=2 --json --log"
    other = start_compiled(COMMAND_LINE, *options.split(), str(tmp_path / "compiled"))
    own = CliRunner().invoke(main, [*options.split(), str(tmp_path / "interpreted")])
    assert json.loads(" ".join(output_words(other)))["marks"]["watch event"] > 0
    assert own.exit_code == 0
    assert (tmp_path / "compiled").read_text().splitlines() == (tmp_path / "interpreted").read_text().splitlines()
