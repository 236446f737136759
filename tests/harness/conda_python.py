"""Installs Python from conda-forge as the deployment guide does, but into the root directory of another system."""

import shlex

from harness.downloads import cached, check
from harness.examples import commands
from harness.manual import example

[COMMAND] = commands(example("docs/guides/deploy.md", "micromamba create"))
_WORDS = shlex.split(COMMAND)
PREFIX = _WORDS[_WORDS.index("--prefix") + 1]


def install_python(cache, root):
    """Put Python at `PREFIX` below `root`. It is downloaded once, into the cache."""

    def download(directory):
        # The files go into the cache, but the paths inside them are those of the other system.
        words = ["--relocate-prefix" if word == "--prefix" else word for word in _WORDS]
        check(*words, "--always-copy", "--prefix", directory)
        # The other system may be read-only, and would then compile the standard library at each start.
        check(directory / "bin/python3", "-m", "compileall", "-q", *directory.glob("lib/python3.??"))

    check("cp", "--archive", cached(cache, "python", [COMMAND], download), root / PREFIX.lstrip("/"))
