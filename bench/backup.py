"""Rate and peak memory of `paxoskv restore` and `paxoskv backup`, with 100-byte values on three local nodes."""

import itertools
import os
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from bench.measuring import Figures, command, show
from paxoskv.backup import file
from paxoskv.core.engine import MODE_NAMES
from paxoskv.tools.local.launcher import LocalCluster, free_base_port, prepare

_RSS_UNIT_BYTES = 1 if sys.platform == "darwin" else 1024
# The store fits into the first, and is over ten times as large as the second.
_CACHES = ("256m", "8m")


def _run(name: str, path: Path, cluster: LocalCluster, keys: int) -> dict[str, float]:
    arguments = [sys.executable, "-m", "paxoskv", name, str(path), "--endpoints", ",".join(cluster.endpoints)]
    if name == "backup":
        arguments.append("--yes")  # The file is of another cluster.
    began = time.monotonic()
    with subprocess.Popen(arguments, stdout=subprocess.PIPE, text=True) as process:
        _, status, usage = os.wait4(process.pid, 0)
        output, _ = process.communicate()
    if status or f"{keys:,} keys" not in output:
        raise RuntimeError(f"{name} failed: {output}")
    return {"rate": keys * 60 / (time.monotonic() - began), "memory": usage.ru_maxrss * _RSS_UNIT_BYTES / 1e6}


def measure(quick: bool) -> Figures:
    """Restore a generated file in each mode and with each cache size, then back it up again."""
    keys = 2000 if quick else 300_000
    figures: Figures = {}
    with tempfile.TemporaryDirectory() as directory:
        path = Path(directory, "backup")
        with path.open("wb") as stream:
            writer = file.Writer(stream, file.Header("bench", "paxos", time.time_ns() // 1_000_000))
            writer.add((b"key/%012d" % number, os.urandom(100), 1, 0) for number in range(keys))
            writer.finish(0, file.Users(exist=False))
        for mode, cache in itertools.product(MODE_NAMES, _CACHES[:1] if quick else _CACHES):
            row = f"{mode}, cache of {cache}"
            configuration = prepare(Path(directory, f"{mode}-{cache}"), 3, free_base_port(3), mode)
            cluster = LocalCluster(configuration, ["--cache-bytes", cache])
            cluster.start_all()
            try:
                figures[row] = {name: _run(name, path, cluster, keys) for name in ("restore", "backup")}
            finally:
                cluster.stop_all()
    return figures


def present(figures: Figures) -> None:
    """Print the tables."""
    show(figures, "Keys per minute", "rate", digits=0)
    show(figures, "Peak memory of the command, MB", "memory", digits=0)


main = command(__doc__, measure, present)

if __name__ == "__main__":
    main()
