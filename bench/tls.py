"""Throughput of three nodes with TLS and a logged-in user, against plain text."""

import contextlib
import json
import os
import shlex
import statistics
import subprocess
import tempfile
from collections.abc import Iterator
from functools import partial
from pathlib import Path

from bench.measuring import Figures, command, interleave, median_ratio, show
from paxoskv.tools.local.launcher import free_base_port, own_python


@contextlib.contextmanager
def _cluster(secure: bool) -> Iterator[dict[str, str]]:
    """Run `paxoskv cluster`, and yield the environment for its clients."""
    with tempfile.TemporaryDirectory() as folder:
        arguments = [*own_python(), "-m", "paxoskv", "cluster", "--json", "--dir", folder]
        arguments += ["--base-port", str(free_base_port(3)), *(["--secure"] if secure else [])]
        with subprocess.Popen(arguments, stdout=subprocess.PIPE) as process:
            try:
                ready = next(event for event in map(json.loads, process.stdout or ()) if "endpoints" in event)
                lines = Path(folder, "client.env").read_text().splitlines() if secure else []
                exported = dict(shlex.split(line)[1].split("=", 1) for line in lines)
                yield {**os.environ, "PAXOSKV_ENDPOINTS": ready["endpoints"], **exported}
            finally:
                process.terminate()
                process.communicate()


def _throughput(environment: dict[str, str], read_ratio: int, seconds: float) -> float:
    arguments = [*own_python(), "-m", "paxoskv", "bench", "--json", "--clients", "256", "--keys", "10000"]
    arguments += ["--read-ratio", str(read_ratio), "--duration", str(seconds), "--warmup", str(seconds / 4)]
    done = subprocess.run(arguments, env=environment, capture_output=True, check=True)
    return float(json.loads(done.stdout)["ops_per_s"])


def measure(quick: bool) -> Figures:
    """Alternate between both clusters."""
    figures: Figures = {}
    seconds, rounds = (0.3, 1) if quick else (2.0, 5)
    with _cluster(secure=False) as plain, _cluster(secure=True) as secure:
        for workload, read_ratio in (("writes", 0), ("reads", 1)):
            run = partial(_throughput, read_ratio=read_ratio, seconds=seconds)
            rates = interleave({"plain": partial(run, plain), "secure": partial(run, secure)}, rounds)
            figures[workload] = {name: {"per_s": statistics.median(each)} for name, each in rates.items()}
            figures[workload]["secure"]["ratio"] = median_ratio(rates["secure"], rates["plain"])
    return figures


def present(figures: Figures) -> None:
    """Print the rates and their ratio."""
    show(figures, "Operations per second", "per_s", 0)
    show(figures, "Share of plain throughput", "ratio", 2)


main = command(__doc__, measure, present)

if __name__ == "__main__":
    main()
