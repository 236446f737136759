"""`paxoskv explore`: results and errors."""

import json

import pytest
from click.testing import CliRunner

from paxoskv.cli import main


def test_an_election_is_explored_exhaustively() -> None:
    arguments = ["explore", "--mode", "raft", "--begin", "cold", "--operations", "", "--timeouts", "1", "--json"]
    done = CliRunner().invoke(main, arguments)
    assert done.exit_code == 0
    found = json.loads(done.output)
    assert (found["states"], found["complete"], found["violation"]) == (155, True, None)


def test_reaching_the_state_limit_is_reported() -> None:
    done = CliRunner().invoke(main, ["explore", "--mode", "raft", "--states", "50"])
    assert done.exit_code == 3
    assert "--states ended the search" in done.output


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["--timeouts", "1"], "need --mode raft"),
        (["--begin", "cold"], "need --mode raft"),
        (["--mode", "raft", "--begin", "earlier-term", "--nodes", "5"], "needs three nodes"),
        (["--interrupt-first"], "needs --crashes"),
        (["--move-to", "1,2,3"], "must change the members"),
        (["--move-to", "1,5"], "consecutively from 4"),
        (["--move-to", "1,x"], "is not a valid integer"),
        (["--move-to", "1,2", "--ticks", "1"], "--move-to excludes"),
        (["--operations", "4: incr a"], "there is no node 4"),
        (["--operations", "incr a"], "is not an operation"),
        (["--operations", "1: transaction a"], "is not an operation"),
        (["--operations", "1: guard a"], "is not an operation"),
        (["--operations", "1: take a"], "kinds are get"),
    ],
)
def test_invalid_options_are_refused(arguments: list[str], message: str) -> None:
    done = CliRunner().invoke(main, ["explore", *arguments])
    assert done.exit_code == 2
    assert message in done.output
