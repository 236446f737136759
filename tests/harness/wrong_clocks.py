"""Wrong system clocks for nodes that run as real processes."""

import os

# Shifts a node's system clock by the seconds in the file `clock-N` next to the generated module.
_SHIFT = """
import pathlib, sys, time
if "--node" in sys.orig_argv:
    path = pathlib.Path(__file__).with_name("clock-" + sys.orig_argv[sys.orig_argv.index("--node") + 1])
    real = time.time_ns
    time.time_ns = lambda: real() + (int(path.read_text()) * 10**9 if path.exists() else 0)
"""


def adjustable_clocks(tmp_path, monkeypatch):
    """Return `set_clock(node, seconds)`, which sets the error of any node that is started after this call."""
    folder = tmp_path / "clocks"
    folder.mkdir()
    (folder / "sitecustomize.py").write_text(_SHIFT)
    monkeypatch.setenv("PYTHONPATH", str(folder), prepend=os.pathsep)

    def set_clock(node, seconds):
        (folder / "next").write_text(str(seconds))
        (folder / "next").rename(folder / f"clock-{node}")

    return set_clock
