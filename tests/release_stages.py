"""Runs the stages of `make test-release` that have not yet passed on the present files.

A stage that passes leaves a stamp: a digest of its command, the Python version and the files that it tests. A failed
stage does not stop the others, so one run finds every failure, and the next repeats only what a fix has touched.
"""

import argparse
import hashlib
import os
import re
import shlex
import subprocess
import sys
import time
from pathlib import Path
from typing import NamedTuple

STAMPS = Path(".build/release")
_PACKAGE = ("paxoskv/", "pyproject.toml", "setup.py", "MANIFEST.in", "Makefile")
# Tests in most folders run examples from the manual.
_TESTED = (*_PACKAGE, "README.md", "docs/", "deploy/", "bench/", "comparison/")
# Each of these takes minutes. The first match applies, and the last has the rest.
_FOLDERS = ("tests/sim/system/", "tests/sim/", "tests/check/", "tests/server/", "tests/client/", "tests/cli/")
_FOLDERS += ("tests/compat/", "tests/tools/", "tests/")
_COMPILED_TESTS = ("tests/compiled/", "tests/server/", "tests/storage/", "tests/wire/", "tests/core/cluster/")
_COMPILED_TESTS += ("tests/tools/local/", "tests/cli/data/")


class Stage(NamedTuple):
    name: str
    command: list[str]
    files: list[str]


def list_files():
    """Return the files of the working tree that git does not ignore, committed or not."""
    command = ["git", "ls-files", "-z", "--cached", "--others", "--exclude-standard"]
    return sorted(filter(os.path.isfile, set(subprocess.check_output(command, text=True).split("\0"))))


def _shared_test_files(files):
    """Return what any test may use: helpers, data, and the test modules that other modules import."""
    tests = [Path(name) for name in files if name.startswith("tests/")]
    source = "\n".join(path.read_text() for path in tests if path.suffix == ".py")
    imported = set(re.findall(r"\w+", " ".join(re.findall(r"^ *(?:from|import) (?:.*\([^)]*|.*)", source, re.M))))
    return [str(path) for path in tests if not path.match("test_*.py") or path.stem in imported]


def list_stages(files):
    """Return the stages, the short ones first."""

    def under(*prefixes):
        return [name for name in files if name.startswith(prefixes)]

    def make(target, tested):
        return Stage(target, ["make", "--no-print-directory", target], tested)

    common = under(*_TESTED) + _shared_test_files(files)
    stages = [
        make("lint-js", under("paxoskv/server/monitoring/static/", "tests/eslint/", "Makefile")),
        make("test", files),
        make("test-docs", files),  # The site has a page for every file that the manual links to.
        make("test-lowest", under(*_PACKAGE, "tests/lowest_versions.py")),
        make("test-newest", under(*_TESTED, "tests/")),
    ]
    for index, folder in enumerate(_FOLDERS):
        others = tuple(each for each in _FOLDERS[:index] if each.startswith(folder))
        own = [name for name in under(folder) if not name.startswith(others)]
        selection = " ".join([folder, *[f"--ignore={each}" for each in others]])
        command = ["make", "--no-print-directory", "test-long", f"TESTS={selection}"]
        # The rest includes the checks of the whole tree, such as its links.
        name, tested = (Path(folder).name, common + own) if folder != "tests/" else ("rest", files)
        stages.append(Stage(f"test-long-{name}", command, tested))
    return [*stages, make("test-compiled", common + under(*_COMPILED_TESTS))]


def compute_stamp(stage):
    digest = hashlib.sha256(repr((stage.command, sys.version)).encode())
    for path in map(Path, sorted(set(stage.files))):
        digest.update(bytes(path) + b"\0" + hashlib.sha256(path.read_bytes()).digest())
    return digest.hexdigest()


def has_passed(stage):
    path = STAMPS / stage.name
    return path.exists() and path.read_text() == compute_stamp(stage)


def run(names, find_stage):
    """Run the named stages that lack a current stamp, and return the names of those that still do."""
    STAMPS.mkdir(parents=True, exist_ok=True)
    # A stamp stands for a whole stage, so nothing may narrow it. Each stage uses every core, so --jobs is dropped too.
    dropped = ("MAKEFLAGS", "TESTS", "PYTEST_ADDOPTS", "REWRITE", "MYPYC_OPT_LEVEL")
    environment = {name: value for name, value in os.environ.items() if name not in dropped}
    environment["CI"] = "1"  # A test that needs a missing program or commit fails, instead of being skipped.
    for number, name in enumerate(names, 1):
        stage, title = find_stage(name), f"[{number}/{len(names)}] {name}:"
        if has_passed(stage):
            print(title, "has already passed on these files", flush=True)
            continue
        print(title, shlex.join(stage.command), flush=True)
        stamp, began = compute_stamp(stage), time.monotonic()
        if subprocess.run(stage.command, env=environment, check=False).returncode:
            outcome = "failed"
        elif compute_stamp(find_stage(name)) != stamp:
            outcome = "does not count, because its files changed while it ran"
        else:
            outcome = "passed"
            (STAMPS / name).write_text(stamp)
        print(title, f"{outcome} ({time.monotonic() - began:.0f} s)", flush=True)
    return [name for name in names if not has_passed(find_stage(name))]


def _current_stages():
    return {stage.name: stage for stage in list_stages(list_files())}


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("stages", nargs="*", help="Run only these stages.")
    names = parser.parse_args().stages
    try:
        known = _current_stages()
    except (FileNotFoundError, subprocess.CalledProcessError):
        parser.error("the release tests need git and a clone with its history")
    if unknown := set(names).difference(known):
        parser.error(f"unknown stage {min(unknown)}; choose from {', '.join(known)}")
    try:
        failed = run(names or [*known], lambda name: _current_stages()[name])
    except KeyboardInterrupt:
        print("\ninterrupted; run the same command again to resume with this stage", file=sys.stderr)
        return 130
    pending = [name for name, stage in _current_stages().items() if not has_passed(stage)]
    print(f"stages still to pass: {', '.join(pending)}" if pending else "every stage has passed")
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
