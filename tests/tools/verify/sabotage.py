"""Check that `paxoskv verify` detects deliberately broken clusters: `python tests/tools/verify/sabotage.py [SEEDS]`.

This is not part of the test suite, because detection on a live cluster is nondeterministic and each run is slow.
"""

import json
import os
import subprocess
import sys
import tempfile
import time
from pathlib import Path

HERE = Path(__file__).parent
MUTANTS = (
    "acceptance acknowledged before its commit",
    "promise check skipped on accept",
    "read answered from the local copy",
)


def verdict(mutant: str, seed: int, out: Path) -> tuple[str, float]:
    """Run `paxoskv verify` once on nodes with a mutant. Return its verdict and the seconds it took."""
    began = time.monotonic()
    path = os.pathsep.join([str(HERE / "sabotaged"), os.environ.get("PYTHONPATH", "")])
    subprocess.run(
        [sys.executable, "-m", "paxoskv", "verify", "--duration", "15", "--seed", str(seed), "--out", str(out)],
        env={**os.environ, "PYTHONPATH": path, "PAXOSKV_TEST_MUTANT": mutant},
        stdout=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,
        check=False,
    )
    summary = out / "summary.json"
    found = json.loads(summary.read_text())["verdict"] if summary.exists() else "the round did not end"
    return str(found), time.monotonic() - began


def main() -> None:
    """Print, for each mutant, the seed that caught it."""
    seeds = int(sys.argv[1]) if len(sys.argv) > 1 else 5
    for mutant in MUTANTS:
        total = 0.0
        for seed in range(1, seeds + 1):
            with tempfile.TemporaryDirectory() as folder:
                found, seconds = verdict(mutant, seed, Path(folder) / "out")
            total += seconds
            if found == "illegal":
                print(f"{mutant}: caught by seed {seed} after {total:.0f} s", flush=True)
                break
        else:
            print(f"{mutant}: not caught by {seeds} seeds in {total:.0f} s, the last verdict was {found!r}", flush=True)


if __name__ == "__main__":
    main()
