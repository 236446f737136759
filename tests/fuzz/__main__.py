"""Fuzz a parser in-process with atheris (pip install atheris). Needs the interpreted build.

    python -m tests.fuzz edn --seconds 60

The corpus and any failing input are kept in build/fuzz/TARGET. Add failing inputs to test_targets.py.
"""

import argparse
import subprocess
import sys
from pathlib import Path

import atheris

ROOT = Path(__file__).parents[2]
PARSERS = ("paxoskv.check.formats", "paxoskv.frontends.redis.parser", "paxoskv.wire")
MODULES = [".".join(path.relative_to(ROOT).with_suffix("").parts) for path in (ROOT / "paxoskv").rglob("*.py")]

# `include` selects whole top-level packages, so the other modules are excluded by name.
with atheris.instrument_imports(["paxoskv"], exclude=[name for name in MODULES if not name.startswith(PARSERS)]):
    from .targets import TARGETS


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("target", nargs="?", choices=["all", *TARGETS], default="all")
    parser.add_argument("--seconds", type=int, default=600, help="time per target (default: %(default)s)")
    options = parser.parse_args()
    if options.seconds < 1:
        parser.error("--seconds must be at least 1")
    if options.target == "all":
        # libFuzzer exits the process when it finishes, so each target needs its own.
        command = [sys.executable, "-m", __package__, f"--seconds={options.seconds}"]
        failed = [name for name in TARGETS if subprocess.call([*command, name])]
        sys.exit(f"failed: {', '.join(failed)}" if failed else 0)
    target = TARGETS[options.target]
    corpus = Path("build", "fuzz", options.target, "corpus")
    corpus.mkdir(parents=True, exist_ok=True)
    for number, seed in enumerate(target.seeds):
        (corpus / f"seed-{number}").write_bytes(seed)
    flags = [f"-max_total_time={options.seconds}", "-max_len=2048", "-timeout=60", f"-artifact_prefix={corpus.parent}/"]
    atheris.Setup([sys.argv[0], *flags, str(corpus)], target.run)
    atheris.Fuzz()


if __name__ == "__main__":
    main()
