"""Every mutant changes the output of at least one transcript."""

import pytest
from harness.mutants import PAXOS, Mutant, planted

from scenarios import runner


@pytest.mark.parametrize("mutant", PAXOS, ids=str)
def test_a_transcript_notices_a_broken_rule(mutant: Mutant) -> None:
    with planted(mutant):
        assert any(_differs(path.read_text(encoding="utf-8")) for path in runner.files())


def _differs(text: str) -> bool:
    try:
        return runner.play(text) != text
    except AssertionError, RuntimeError, KeyError:
        return True  # An engine assertion failed, or a command refers to a missing message.
