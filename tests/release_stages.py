"""Runs the stages of `make test-release` that have not yet passed on the present files.

A stage that passes leaves a stamp: a digest of its command, the Python version and the files that it tests. A failed
stage does not stop the others, so one run finds every failure, and the next repeats only what a fix has touched.

Publishing figures and recording test times come last in a release. A long stage therefore depends on a page or a
file of figures only if its tests name that file, and it runs its folder whole, whatever the tiers.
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
_PACKAGE = ("paxoskv/", "paxoskv-client/", "pyproject.toml", "setup.py", "MANIFEST.in", "Makefile")
_TESTED = (*_PACKAGE, "docs/", "deploy/", "bench/", "comparison/")
_TOP_LEVEL = "tests/test_"
# Each of these is a stage. The first match applies, and the last has the rest.
_FOLDERS = ("tests/sim/system/", "tests/sim/", "tests/check/", "tests/server/", "tests/client/", "tests/cli/")
_FOLDERS += ("tests/frontends/",)
_FOLDERS += ("tests/compat/", "tests/tools/", "tests/docs/", "tests/comparison/", "tests/deploy/", _TOP_LEVEL, "tests/")
# No stage runs these.
_NEED_ROOT = ("tests/hosts/", "tests/kubernetes/", "tests/machine/")
# Only the stages test-libraries and test-applications run these.
_LIBRARIES, _APPLICATIONS = "tests/libraries/", "tests/applications/"
_JAVASCRIPT = ("paxoskv/server/monitoring/static/", "tests/eslint/", "tests/node_clients/", "tests/libraries/node/")
_COMPILED_TESTS = ("tests/compiled/", "tests/server/", "tests/storage/", "tests/wire/", "tests/core/cluster/")
_COMPILED_TESTS += ("tests/frontends/", "tests/runtime/", "tests/tools/local/", "tests/cli/data/")
# Prose and figures, as opposed to code and test data.
_DOCUMENT = re.compile(r".*\.md|docs/.*\.(svg|png|gif)|comparison/results/.*|tests/long_cases\.json")
# These tests check the whole tree, such as its links and published figures.
_READ_EVERYTHING = ("tests/docs/", "tests/comparison/", _TOP_LEVEL)


class Stage(NamedTuple):
    name: str
    command: list[str]
    files: list[str]


def list_files():
    """Return the files of the working tree that git does not ignore, committed or not."""
    command = ["git", "ls-files", "-z", "--cached", "--others", "--exclude-standard"]
    return sorted(filter(os.path.isfile, set(subprocess.check_output(command, text=True).split("\0"))))


def _imported_words(source):
    """Return the words of all import statements, which include the name of every imported module."""
    return set(re.findall(r"\w+", " ".join(re.findall(r"^ *(?:from|import) (?:.*\([^)]*|.*)", source, re.M))))


class _Tests:
    """Finds the files that tests depend on, from their source."""

    def __init__(self, files):
        self._files = files
        self._sources = {name: Path(name).read_text() for name in files if re.fullmatch(r"tests/.*\.py", name)}
        self._imports = {name: _imported_words(source) for name, source in self._sources.items()}

    def shared_files(self):
        """Return what any test may use: helpers, data, and the test modules that other modules import."""
        imported = set().union(*self._imports.values())
        tests = [Path(name) for name in self._files if name.startswith("tests/")]
        return [str(path) for path in tests if not path.match("test_*.py") or path.stem in imported]

    def documents_read_by(self, tests):
        """Return the documents whose file name ends a string in these tests, or in a helper that they import."""
        parts = {name: set(Path(name).with_suffix("").parts[1:]) for name in self._sources}
        reached = [name for name in tests if name in parts and Path(name).stem.startswith(("test_", "conftest"))]
        for name in reached:  # The list grows. A relative import omits the folders that both modules are in.
            words = self._imports[name] | set(Path(name).parent.parts)
            reached += [other for other in parts if parts[other] <= words and other not in reached]
        source = "\n".join(self._sources[name] for name in reached)
        names = set(re.findall(r'([\w-]+\.\w+)"(?!")', source))
        # A computed name, as in f"docs/guides/{name}.md" or "*.md", may be any page below the string's fixed start.
        folders = tuple(re.findall(r'"([\w/]*)[{*][^"\n]*\.md"', source))
        documents = filter(_DOCUMENT.fullmatch, self._files)
        return [name for name in documents if Path(name).name in names or name.startswith(folders)]


def list_stages(files):
    """Return the stages, the short ones first."""

    def under(*prefixes):
        return [name for name in files if name.startswith(prefixes)]

    def make(target, tested):
        return Stage(target, ["make", "--no-print-directory", target], tested)

    def inputs_of(own):
        if any(name.startswith(_READ_EVERYTHING) for name in own):
            return files
        return [name for name in common + own if not _DOCUMENT.fullmatch(name)] + tests.documents_read_by(own)

    tests = _Tests(files)
    common = under(*_TESTED) + tests.shared_files()
    stages = [
        make("lint-js", under(*_JAVASCRIPT, "Makefile")),
        make("test", files),
        make("test-docs", files),  # The site has a page for every file that the manual links to.
        make("test-lowest", under(*_PACKAGE, "tests/lowest_versions.py")),
        make("test-libraries", inputs_of(under(_LIBRARIES))),
        make("test-applications", inputs_of(under(_APPLICATIONS))),
        make("spec", [name for name in under("spec/", "Makefile") if name != "spec/checked.sha256"]),
    ]
    for index, folder in enumerate(_FOLDERS):
        others = tuple(each for each in _FOLDERS[:index] if each.startswith(folder))
        own = [name for name in under(folder) if not name.startswith((*others, *_NEED_ROOT, _LIBRARIES, _APPLICATIONS))]
        # The empty marker expression selects every tier.
        paths = own if folder == _TOP_LEVEL else [folder, *[f"--ignore-glob='{each}*'" for each in others]]
        command = ["make", "--no-print-directory", "test-long", f"TESTS=-m '' {' '.join(paths)}"]
        name = {_TOP_LEVEL: "tree", "tests/": "rest"}.get(folder, Path(folder).name)
        stages.append(Stage(f"test-long-{name}", command, inputs_of(own)))
    return [*stages, make("test-compiled", inputs_of(under(*_COMPILED_TESTS)))]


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
    except FileNotFoundError, subprocess.CalledProcessError:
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
