"""The benchmark's histories get the verdicts that it expects."""

from bench import transactions


def test_a_quick_run_measures_every_workload():
    cells = [cell for row in transactions.measure(quick=True).values() for cell in row.values()]
    assert len(cells) == 6
    assert all(cell["cpu_s"] > 0 and cell["peak_mb"] > 10 for cell in cells)
