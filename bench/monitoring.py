"""The cost of request metrics: writes per CPU second with and without `--listen-http`. Linux only."""

from functools import partial

from bench.clusters import measure_writes, running
from bench.measuring import Figures, command, interleave, median_ratio, show
from paxoskv.tools.compare.modes import Leaderless
from paxoskv.tools.local.launcher import free_ports


def measure(quick: bool) -> Figures:
    """Measure two single nodes alternately. Without replication, the metrics' share of the work is largest."""
    keys, seconds, rounds = (2000, 0.5, 1) if quick else (10_000, 3.0, 5)
    with (
        running(Leaderless("--listen-http", f"127.0.0.1:{free_ports(1)[0]}"), 1) as on,
        running(Leaderless(), 1) as off,
    ):
        runs = interleave(
            {"on": partial(measure_writes, on, keys, seconds), "off": partial(measure_writes, off, keys, seconds)},
            rounds,
        )
    ratios = {
        unit: {"ratio": median_ratio([run[unit] for run in runs["on"]], [run[unit] for run in runs["off"]])}
        for unit in runs["on"][0]
    }
    return {"HTTP on / off": ratios}


def present(figures: Figures) -> None:
    """Print the ratios."""
    show(figures, "Ratios", "ratio", 2)


if __name__ == "__main__":
    command(__doc__, measure, present)()
