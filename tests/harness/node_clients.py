"""The stock Node.js clients that tests/node_clients pins. They are installed when a test first needs them."""

import fcntl
import subprocess
from pathlib import Path

from harness.manual import REPOSITORY
from harness.monitoring import require_program

PROJECT = REPOSITORY / "tests" / "node_clients"


def with_ioredis(folder: Path | None = None) -> Path:
    """Return a directory whose programs can `import "ioredis"`.

    That is `folder`, which gets a link to the packages and treats `.js` files as ES modules. Without one, it is
    `PROJECT`, which a test must not write to. If Node.js is missing, the test is skipped, or fails in CI.
    """
    require_program("node", "nodejs")
    _install()
    if folder is None:
        return PROJECT
    for name in ("node_modules", "package.json"):
        (folder / name).symlink_to(PROJECT / name)
    return folder


def _install() -> None:
    installed = PROJECT / "node_modules" / ".installed"
    with (PROJECT / "package-lock.json").open() as lock_file:
        # `npm ci` first deletes the packages, so two of pytest-xdist's workers must not both run it.
        fcntl.flock(lock_file, fcntl.LOCK_EX)
        pinned = lock_file.read()
        if not installed.exists() or installed.read_text() != pinned:
            command = [require_program("npm", "npm"), "ci", "--no-audit", "--no-fund", "--ignore-scripts"]
            subprocess.run(command, cwd=PROJECT, check=True)
            installed.write_text(pinned)
