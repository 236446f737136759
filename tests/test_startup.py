"""Each entry point imports only what it needs, and the lazy packages behave like ordinary ones."""

import ast
import importlib
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest

LAZY_PACKAGES = ["paxoskv", "paxoskv.check"]


def run(script: str) -> str:
    """Run a script in a new interpreter, and return its standard output."""
    done = subprocess.run([sys.executable, "-P", "-c", script], capture_output=True, text=True, timeout=120)
    assert done.returncode == 0, done.stderr
    return done.stdout


def modules_after(script: str) -> set[str]:
    output = run(f"import atexit, sys\natexit.register(lambda: print(*sys.modules))\n{script}")
    return set(output.splitlines()[-1].split())


def within(modules: set[str], *packages: str) -> set[str]:
    return {name for name in modules for package in packages if f"{name}.".startswith(f"{package}.")}


def test_the_pytest_plugin_imports_neither_the_client_nor_the_checker() -> None:
    project = tomllib.loads((Path(__file__).parents[1] / "pyproject.toml").read_text())["project"]
    plugins = project["entry-points"]["pytest11"].values()
    modules = modules_after(f"import {', '.join(plugins)}")
    assert within(modules, "paxoskv", "msgspec", "msgpack") == {*LAZY_PACKAGES, *plugins}
    assert "pytest_asyncio" not in modules


def test_the_top_level_help_imports_no_command() -> None:
    modules = modules_after("from paxoskv.cli import main; main(['--help'])")
    assert within(modules, "paxoskv") - within(modules, "paxoskv.core") == {
        "paxoskv",
        "paxoskv.cli",
        "paxoskv.cli.streams",
    }


def test_data_commands_do_not_import_the_server_or_heavy_libraries() -> None:
    modules = modules_after("import paxoskv.cli.data.keys")
    assert not within(modules, "paxoskv.server", "paxoskv.paxos", "paxoskv.raft", "rich", "sqlite3", "uvloop")


def test_a_plain_node_does_not_import_the_client_or_optional_libraries() -> None:
    modules = modules_after("import paxoskv.cli.cluster.serve, paxoskv.server.lifecycle.process")
    assert not within(modules, "paxoskv.client.client", "paxoskv.check", "aiohttp", "cryptography", "lupa", "rich")


@pytest.mark.parametrize("name", LAZY_PACKAGES)
def test_type_checkers_see_the_names_that_are_imported_at_run_time(name: str) -> None:
    package = importlib.import_module(name)
    tree = ast.parse(Path(package.__file__).read_text())
    block = next(node for node in tree.body if isinstance(node, ast.If) and ast.unparse(node.test) == "TYPE_CHECKING")
    declared = {
        alias.name: getattr(importlib.import_module(node.module), alias.name)
        for node in block.body
        if isinstance(node, ast.ImportFrom) and node.module != name
        for alias in node.names
    }
    assert declared == {each: getattr(package, each) for each in package.__all__ if each != "__version__"}


@pytest.mark.parametrize("name", LAZY_PACKAGES)
def test_an_unknown_name_is_an_attribute_error(name: str) -> None:
    assert not hasattr(importlib.import_module(name), "Unknown")


def test_dir_star_imports_and_public_submodules_work_before_first_use() -> None:
    script = """
import paxoskv.check
assert {*paxoskv.__all__, "sync"} <= set(dir(paxoskv))
assert {*paxoskv.check.__all__, "formats", "models"} <= set(dir(paxoskv.check))
print(paxoskv.check.models.__name__, paxoskv.check.formats.__name__, paxoskv.sync.__name__)
from paxoskv import *
from paxoskv.check import *
assert {*paxoskv.__all__, *paxoskv.check.__all__} <= set(globals())
"""
    assert run(script) == "paxoskv.check.models paxoskv.check.formats paxoskv.sync\n"


@pytest.mark.parametrize("name", LAZY_PACKAGES)
def test_threads_can_make_the_first_use_at_once(name: str) -> None:
    script = f"""
import sys, {name} as package
from concurrent.futures import ThreadPoolExecutor
sys.setswitchinterval(1e-5)
with ThreadPoolExecutor(len(package.__all__)) as pool:
    print(len(list(pool.map(lambda name: getattr(package, name), package.__all__))))
"""
    assert int(run(script)) == len(importlib.import_module(name).__all__)


@pytest.mark.parametrize(
    ("name", "attribute", "dependency"),
    [
        ("paxoskv", "connect", "paxoskv.client.results"),
        ("paxoskv", "sync", "paxoskv.client.results"),
        ("paxoskv.check", "check", "paxoskv.check.verdict"),
        ("paxoskv.check", "formats", "paxoskv.check.history"),
    ],
)
def test_a_child_forked_during_the_first_use_has_the_whole_package(name: str, attribute: str, dependency: str) -> None:
    script = f"""
import os, signal, sys, threading, {name} as package
importing, forking = threading.Event(), threading.Event()

def pause(frame, event, argument):
    if frame.f_globals.get("__name__") == {dependency!r}:
        sys.settrace(None)
        importing.set()
        forking.wait()

threading.settrace(pause)
threading.Thread(target=lambda: package.{attribute}).start()
importing.wait()
os.register_at_fork(before=forking.set)
if not os.fork():
    signal.alarm(30)
    print(package.{attribute}.__name__, flush=True)
    os._exit(0)
os.wait()
"""
    assert run(script).removeprefix(f"{name}.") == f"{attribute}\n"


def test_gevent_can_patch_between_the_import_and_the_first_use() -> None:
    script = """
import gevent.monkey, paxoskv, warnings
warnings.simplefilter("error", gevent.monkey.MonkeyPatchWarning)
gevent.monkey.patch_all()
users = [gevent.spawn(getattr, paxoskv, name) for name in ("connect", "sync", "Lock")]
print(*(user.get().__name__ for user in users))
"""
    assert run(script) == "connect paxoskv.sync Lock\n"
