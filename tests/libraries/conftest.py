"""Runs the libraries in the manual's table. Only `make test-libraries` and `make test-release` run these tests."""

import functools
import os
import re
import shutil
import subprocess

import pytest
import redis
from harness.downloads import cached, cached_environment, check
from harness.manual import REPOSITORY
from harness.redis_server import start_script_worker
from harness.waiting import eventually
from libraries.catalog import DEBIAN_PACKAGES, NPM_LOCK, PROGRAMS, REQUIREMENTS

from paxoskv.tools.local.launcher import free_ports

CACHE = REPOSITORY / ".build" / "libraries"
PACKAGES_OF_PROGRAMS = {
    "node": "nodejs",
    "npm": "npm",
    "php": "php-cli",
    "ruby": "ruby",
    "redis-server": "redis-server",
}
# The table has no row for these.
FURTHER_PACKAGES = ["php-illuminate-cache"]
SCENARIO_TIMEOUT_S = 60


def find_installed_version(package):
    """Return a Debian package's version without its epoch, or an empty string if it is not installed."""
    if not shutil.which("dpkg-query"):
        return ""
    output = check("dpkg-query", "--show", "--showformat=${db:Status-Status} ${Version}", package, codes=(0, 1))
    found = re.match(r"installed (?:\d+:)?(.*)", output)
    return found[1] if found else ""


def pytest_configure():
    libraries = [each.name for each in DEBIAN_PACKAGES.values()] + FURTHER_PACKAGES
    installed = {name: find_installed_version(name) for name in libraries}
    missing = [package for program, package in PACKAGES_OF_PROGRAMS.items() if not shutil.which(program)]
    missing += [name for name in libraries if not installed[name]]
    if missing:
        command = f"apt-get install --no-install-recommends {' '.join(missing)}"
        raise pytest.UsageError(f"the tests in tests/libraries need more packages; on Debian 12: {command}")
    for name, version in DEBIAN_PACKAGES.values():
        if not installed[name].startswith(f"{version}."):
            raise pytest.UsageError(f"the manual names {name} {version}, as in Debian 12, but found {installed[name]}")


def install_node_packages(folder):
    folder.mkdir()
    for name in ("package.json", NPM_LOCK.name):
        shutil.copy(NPM_LOCK.with_name(name), folder)
    check("npm", "ci", "--no-audit", "--no-fund", "--ignore-scripts", cwd=folder)


def prepare_node_packages():
    """Return the folder that has the Node.js libraries."""
    return cached(CACHE, "node", NPM_LOCK.read_text(), install_node_packages)


@pytest.fixture
def node_folder():
    return prepare_node_packages()


@pytest.fixture(scope="session")
def run_scenario(tmp_path_factory):
    """Return a function that runs a scenario against a port. It installs a language's libraries at their first use."""
    folder = tmp_path_factory.mktemp("scenarios")

    @functools.cache
    def prepare(language):
        program = PROGRAMS[language]
        if language == "Node.js":
            installed = prepare_node_packages()
            # Node.js looks for packages beside the program.
            for name in ("node_modules", "package.json"):
                (folder / name).symlink_to(installed / name)
            return ["node", shutil.copy(program, folder)]
        if language == "Python":
            return [cached_environment(CACHE, REQUIREMENTS) / "bin" / "python", program]
        return [{"PHP": "php", "Ruby": "ruby"}[language], program]

    def run(scenario, port):
        return subprocess.run(
            [*prepare(scenario.language), str(port), scenario.name],
            cwd=folder,
            # Variables such as REDIS_URL or CELERY_BROKER_URL would point a library at the developer's own servers.
            env={"PATH": os.environ["PATH"], "LANG": "C.UTF-8"},
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=SCENARIO_TIMEOUT_S,
        )

    return run


@pytest.fixture(scope="session")
def real_port(tmp_path_factory):
    """The port of a real Redis."""
    [port] = free_ports(1)
    options = ["--bind", "127.0.0.1", "--port", str(port), "--save", "", "--dir", tmp_path_factory.mktemp("redis")]
    with subprocess.Popen(["redis-server", *options], stdout=subprocess.DEVNULL) as server:
        try:
            with redis.Redis("127.0.0.1", port) as client:
                eventually(lambda: answers(client.ping, unless=redis.ConnectionError))
            yield port
        finally:
            server.terminate()


@pytest.fixture
def gateway_port(cluster):
    """The Redis port of a gateway that is ready for scripts, in front of a cluster without keys."""
    port = cluster.gateways[0].redis.port
    start_script_worker(port, host="127.0.0.1")
    with redis.Redis("127.0.0.1", port) as client:
        client.flushall()
    return port


def answers(call, unless):
    try:
        return call()
    except unless:
        return False
