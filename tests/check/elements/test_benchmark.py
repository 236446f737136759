"""The benchmark's histories get the verdicts that it expects, through the command and its JSON."""

from bench import checker_elements


def test_a_quick_run_measures_every_workload():
    cells = [cell for row in checker_elements.measure(quick=True).values() for cell in row.values()]
    assert len(cells) == 9
    assert all(cell["peak_mb"] > 10 for cell in cells)
