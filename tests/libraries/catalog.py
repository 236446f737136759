"""The manual's table of Redis libraries, the scenarios that test it, and the versions that they run.

Each language has one program of scenarios, which takes a port on 127.0.0.1 and a scenario's name. The name is that of
a library in the table, optionally followed by a colon and a feature. A scenario is declared in one of three ways:

| Declaration | Outcome on paxoskv | Exit code |
| --- | --- | --- |
| `works("NAME", ...)` | The library has its effect, and leaves at least one key | 0 |
| `fails("NAME", ...)` | The library raises an error | Any other |
| `misleads("NAME", ...)` | The library hides the error, and the scenario finds a wrong result | `WRONG_RESULT` |

Every scenario must succeed on Redis, and must contact nothing but its port.

To add or upgrade a library, change its pin, its scenario and its row. The pins are `node/package.json`, from which
`npm install --package-lock-only` writes the lock file, `python/requirements.txt`, and `DEBIAN_PACKAGES`.
This module only reads files, so that tests/docs/test_library_table.py needs no library.
"""

import functools
import json
import re
from pathlib import Path
from typing import NamedTuple

from harness.manual import read_page

GUIDE = "docs/guides/use-a-redis-client.md"
FOLDER = Path(__file__).parent
PROGRAMS = {
    "Node.js": FOLDER / "node" / "scenarios.js",
    "PHP": FOLDER / "php" / "scenarios.php",
    "Python": FOLDER / "python" / "scenarios.py",
    "Ruby": FOLDER / "ruby" / "scenarios.rb",
}
NPM_LOCK = FOLDER / "node" / "package-lock.json"
REQUIREMENTS = FOLDER / "python" / "requirements.txt"
WRONG_RESULT = 3


class DebianPackage(NamedTuple):
    name: str
    version: str
    """The version in Debian 12, without the patch level, which security updates change."""


DEBIAN_PACKAGES = {
    "Laravel": DebianPackage("php-illuminate-redis", "8.83"),
    "malkusch/lock": DebianPackage("php-malkusch-lock", "2.2"),
    "phpredis": DebianPackage("php-redis", "5.3"),
    "Predis": DebianPackage("php-predis", "1.1"),
    "symfony/cache": DebianPackage("php-symfony-cache", "5.4"),
    "symfony/lock": DebianPackage("php-symfony-lock", "5.4"),
    "symfony/rate-limiter": DebianPackage("php-symfony-rate-limiter", "5.4"),
    "symfony/semaphore": DebianPackage("php-symfony-semaphore", "5.4"),
    "rack-attack": DebianPackage("ruby-rack-attack", "6.6"),
    "Rails": DebianPackage("ruby-activesupport", "6.1"),
    "redis-rack": DebianPackage("ruby-redis-rack", "2.1"),
    "redis-rb": DebianPackage("ruby-redis", "4.8"),
    "rollout": DebianPackage("ruby-rollout", "2.5"),
    "sidekiq": DebianPackage("ruby-sidekiq", "6.4"),
}
# The libraries whose package has another name than the one that people use.
_PACKAGE_NAMES = {"node-redis": "redis", "redis-py": "redis"}


class Row(NamedTuple):
    language: str
    library: str
    version: str
    works: str
    does_not_work: str


class Scenario(NamedTuple):
    language: str
    kind: str
    """The declaration: "works", "fails" or "misleads"."""
    name: str

    @property
    def library(self) -> str:
        return self.name.partition(":")[0]


def read_table() -> list[Row]:
    section = read_page(GUIDE).partition("\n## Library compatibility\n")[2].partition("\n## ")[0]
    lines = [line for line in section.splitlines() if line.startswith("|")][2:]
    rows = []
    for line in lines:
        language, library, works, does_not_work = (cell.strip() for cell in line.split("|")[1:-1])
        rows.append(Row(language, *library.split(), works, does_not_work))
    return rows


def read_tested_settings() -> dict[str, str]:
    """Return the settings of each client whose row in the guide's table of settings says that it is tested."""
    return dict(re.findall(r"^\| (\S+) \| `([^`]+)`.*\| Yes \|$", read_page(GUIDE), re.M))


def list_scenarios() -> list[Scenario]:
    return [
        Scenario(language, kind, name)
        for language, program in PROGRAMS.items()
        for kind, name in re.findall(r'^@?(works|fails|misleads)\("([^"]+)"', program.read_text(), re.M)
    ]


@functools.cache
def _read_npm_lock() -> dict:
    return json.loads(NPM_LOCK.read_text())["packages"]


def find_pinned_version(language: str, library: str) -> str:
    package = _PACKAGE_NAMES.get(library, library)
    if language == "Node.js":
        return _read_npm_lock()[f"node_modules/{package}"]["version"]
    if language == "Python":
        return dict(re.findall(r"^(\S+)==(\S+)", REQUIREMENTS.read_text(), re.M))[package]
    return DEBIAN_PACKAGES[library].version
