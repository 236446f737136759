"""What 1,000 watchers of one prefix cost, and how they get over a node's death, beside etcd with its Go client.

The prefix has 2,500 keys of 100 bytes, and the watchers share 50 clients in one process. One key is written ten times a
second, or more slowly if the watchers need longer. The nodes' CPU time includes what they use at rest. Then the leader,
or in Paxos mode the busiest node, is killed, and one more key is written at once. The recovery ends when all watchers
have that value and are current. Linux only.
"""

import contextlib
import statistics
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from functools import partial
from typing import Final

import click

from bench.clusters import MODES, running
from bench.measuring import Figures, command, interleave, median_ratio, show
from comparison.install import BUILD, REPOSITORY
from comparison.systems.etcd import Etcd
from paxoskv.tools.compare import processes
from paxoskv.tools.compare.load import LoadFailed
from paxoskv.tools.compare.modes import Mode

_WRITE_GAP_S: Final = 0.1
_CLOCK_TICK_MS: Final = 10.0
"""The unit of a process's CPU time. A quick run can take less."""
_CPU: Final = "CPU per write, ms"


@contextlib.contextmanager
def _watching(arguments: list[str]) -> Iterator[Callable[[int], float]]:
    """Run a load process. Provides a function that makes one write, and returns when all watchers have it."""
    with subprocess.Popen(
        processes.tied_to_parent(arguments), cwd=REPOSITORY, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    ) as process:

        def next_line() -> str:
            assert process.stdout is not None
            if not (line := process.stdout.readline()):
                raise LoadFailed(f"the watchers' process ended with exit code {process.wait()}")
            return str(line)

        def write(number: int) -> float:
            print(number, file=process.stdin, flush=True)
            return float(next_line())

        try:
            next_line()
            yield write
        finally:
            process.kill()


def _run(name: str, clients: int, watchers: int, keys: int, writes: int) -> dict[str, float]:
    system: Mode | Etcd = Etcd() if name == "etcd" else MODES[name]()
    program = [str(BUILD / "load"), "--op", "watch"] if name == "etcd" else [sys.executable, "-m", "bench.watch_load"]
    options = {"clients": clients, "watchers": watchers, "keys": keys, "value-size": 100, "prefix": "services/"}
    program += [f"--{option}={value}" for option, value in options.items()]
    with running(system), _watching([*program, f"--endpoints={system.endpoints(system.numbers())}"]) as write:
        write(0)
        before, delays = system.usage(), []
        for number in range(1, writes + 1):
            delays.append(write(number))
            time.sleep(max(_WRITE_GAP_S - delays[-1], 0))
        used = [end.cpu_s - start.cpu_s for start, end in zip(before, system.usage(), strict=True)]
        system.kill(system.require_leader() or 1 + used.index(max(used)))
        return {
            _CPU: 1000 * sum(used) / writes,
            "write to last watcher, ms": 1000 * statistics.median(delays),
            "current after a death, ms": 1000 * write(writes + 1),
        }


def measure(quick: bool, systems: str, clients: int) -> Figures:
    """Return the medians of three interleaved rounds."""
    names = systems.split(",")
    if "etcd" in names:
        click.echo(f"etcd {Etcd().install()['etcd']}", err=True)
    sizes = (min(clients, 5), 20, 50, 5) if quick else (clients, 1000, 2500, 50)
    found = interleave({name: partial(_run, name, *sizes) for name in names}, 1 if quick else 3)
    figures: Figures = {
        label: {name: {"median": statistics.median([run[label] for run in runs])} for name, runs in found.items()}
        for label in found[names[0]][0]
    }
    if "etcd" in names:
        cpu = {name: [run[_CPU] for run in runs] for name, runs in found.items()}
        etcd = [max(each, _CLOCK_TICK_MS / sizes[-1]) for each in cpu["etcd"]]
        figures["CPU over etcd's"] = {name: {"median": median_ratio(cpu[name], etcd)} for name in names}
    return figures


def present(figures: Figures) -> None:
    """Print one table."""
    show(figures, "Many watchers of one prefix", "median", 2)


main = command(__doc__, measure, present)
main.params += [
    click.Option(["--systems"], default="paxos,raft,etcd", show_default=True, help="Systems, separated by commas."),
    click.Option(["--clients"], default=50, show_default=True, help="Number of clients that the watchers share."),
]

if __name__ == "__main__":
    main()
