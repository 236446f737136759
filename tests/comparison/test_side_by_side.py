"""Interleaved measurements: ratios are computed per round, and the command works on real clusters."""

import sys

import pytest
from click.testing import CliRunner
from rich.console import Console

from comparison import side_by_side


def test_the_ratio_is_the_median_of_the_per_round_ratios() -> None:
    """The second round is ten times slower for both systems. The ratio of the medians would hide the 2x speedup."""
    found = {"64": {"etcd": [1000.0, 100.0, 1100.0], "ours": [2000.0, 200.0, 900.0]}}
    console = Console(width=200)
    with console.capture() as capture:
        console.print(side_by_side.table(found))
    assert "900 (2.00)" in capture.get()


@pytest.mark.parametrize(("first", "shown"), [([0.0, 100.0], "200 (2.00)"), ([0.0, 0.0], "200 (no ratio)")])
def test_a_round_in_which_the_first_system_completed_nothing_has_no_ratio(first, shown) -> None:
    console = Console(width=200)
    with console.capture() as capture:
        console.print(side_by_side.table({"64": {"first": first, "second": [200.0, 200.0]}}))
    assert shown in capture.get()


def test_both_modes_and_another_build_are_interleaved() -> None:
    arguments = ["--only", "leaderless,other:raft", "--build", f"other={sys.executable}"]
    result = CliRunner().invoke(
        side_by_side.main, [*arguments, "--ask", "fresh-64", "--rounds", "1", "--seconds", "0.1"]
    )
    assert result.exit_code == 0, result.output
    assert "other:raft" in result.output


def test_invalid_builds_systems_and_workloads_are_refused() -> None:
    for arguments in (
        ["--build", "other=/nowhere/python"],
        ["--build", "python"],
        ["--only", "postgres"],
        ["--ask", ""],
    ):
        result = CliRunner().invoke(side_by_side.main, arguments)
        assert result.exit_code == 2, arguments
        assert arguments[1] in result.output
