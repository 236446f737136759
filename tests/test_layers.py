"""The import rules of docs/internals/architecture.md: engines use no clock, socket, file or thread."""

import ast
import re
import runpy
import sys
from functools import cache
from pathlib import Path
from types import SimpleNamespace

import pytest
from harness.imports import imports_of, is_typing_block, module_name

PACKAGE = Path(__file__).parents[1] / "paxoskv"

# What each layer may import besides itself. A module belongs to the longest layer name that it starts with, and ""
# is the public API.
CORE = {"core", "core.cluster", "core.records"}
ENGINES = {*CORE, "paxos", "raft", "transactions"}
# The messages between nodes. The rest of `wire` is shared with the client, and knows no engine.
PEER_WIRE = {"wire.peer", "wire.tagged", "wire.paxos", "wire.raft"}
WIRE = {*PEER_WIRE, "wire", "wire.net", "wire.security", "wire.trace"}
SERVER = {"server", "server.auth.login", "frontends", "frontends.access", "runtime"}
ALLOWED = {
    "core": set(),
    "core.cluster": {"core"},
    "core.gate": {"core", "core.cluster"},
    "core.records": {"core"},
    "core.watch": {"core", "core.records"},
    "paxos": CORE,
    "raft": CORE,
    "transactions": {"core", "core.cluster"},
    "check": set(),
    "wire": {"core", "core.cluster", "wire.security"},
    "wire.peer": {"core", "transactions", "wire"},
    "wire.tagged": {"core", "wire", "wire.peer"},
    "wire.paxos": {"core", "core.cluster", "paxos", "wire", "wire.peer", "wire.tagged"},
    "wire.raft": {"core", "core.cluster", "raft", "wire.peer", "wire.tagged"},
    "wire.net": {"core"},
    "wire.security": {"core", "wire.net"},
    "wire.trace": {"core"},
    "runtime": {"core", "wire.net"},
    "storage": {"core", "core.cluster"},
    "server": {*ENGINES, *WIRE, *SERVER, "core.gate", "core.watch", "storage"},
    "server.auth.login": {"core", "wire.net", "wire.security", "frontends.access"},
    "frontends.access": {"core", "wire.net", "wire.security"},
    "frontends": {
        *("core", "core.cluster", "transactions", "wire", "wire.net"),
        *("frontends.access", "frontends.redis.scripting", "runtime"),
    },
    "frontends.redis.scripting": {"core"},
    "client": {"core", "core.cluster", "core.watch", "wire", "wire.net", "wire.security"},
    "sync": {"client"},
    "host": {"core", "runtime", "server", "wire.net"},
    "gateway": {
        *("core", "core.cluster", "transactions", "wire", "wire.net"),
        *("frontends", "frontends.access", "runtime", "client"),
    },
    "sim": {
        *(*ENGINES, *WIRE, *SERVER),
        *("core.watch", "check", "storage", "sim.history", "sim.workload", "client", "gateway"),
    },
    "sim.history": {"core", "check", "client", "sim.workload"},
    "sim.workload": {"core"},
    "testing": {"core", "client", "runtime", "sim", "tools.local", "wire"},
    "tools": {"runtime"},
    "backup": {*ENGINES, "client", "wire", "wire.security", "storage", "server"},
    "tools.host_layout": {"core", "core.cluster", "server", "wire"},
    "tools.load": {"core", "core.cluster", "client", "runtime", "wire.net"},
    "tools.compare": {"runtime", "core", "core.cluster", "client", "tools.load", "tools.local", "raft", "server"},
    "tools.verify": {
        *WIRE,
        "core",
        "runtime",
        "tools.local",
        "client",
        "check",
        "server",
        "sim.history",
        "sim.workload",
        "",
    },
    "tools.film": {"core", "core.cluster", "check", "sim", "sim.workload", "wire.trace"},
    "tools.local": {
        *WIRE,
        "core",
        "core.cluster",
        "client",
        "runtime",
        "storage",
        "check",
        "server",
        "sim.history",
        "sim.workload",
        "",
    },
}
# These packages use no clock, global randomness or I/O.
PURE = ("core", "paxos", "raft", "transactions")
# Third-party and standard modules that they may import, whole or by these names.
HARMLESS = {
    *(
        "array",
        "binascii",
        "bisect",
        "collections",
        "dataclasses",
        "enum",
        "functools",
        "heapq",
        "ipaddress",
        "itertools",
        "math",
        "msgpack",
        "msgspec",
        "re",
        "struct",
    ),
    *("typing", "zlib", "zlib_ng"),
}
HARMLESS_NAMES = {"random": {"Random"}, "sys": {"maxsize"}, "hashlib": {"blake2b"}}
# Builtins that do I/O, run dynamic code or vary between processes.
IMPURE_BUILTINS = {"open", "input", "print", "breakpoint", "exec", "eval", "compile", "__import__", "hash", "id"}


@cache
def layer_of(module: str) -> str:
    name = module.removeprefix("paxoskv.") + "."
    return max([layer for layer in ALLOWED if name.startswith(layer + ".")], key=len, default="")


@cache
def files_by_layer() -> dict[str, list[Path]]:
    files: dict[str, list[Path]] = {}
    for path in PACKAGE.rglob("*.py"):
        files.setdefault(layer_of(module_name(path, PACKAGE.parent)), []).append(path)
    return files


def runtime_nodes(tree: ast.AST) -> list[ast.AST]:
    """Return the AST nodes outside TYPE_CHECKING blocks."""
    nodes = [tree]
    for node in nodes:
        nodes.extend(node.orelse if is_typing_block(node) else ast.iter_child_nodes(node))
    return nodes


def imports(path: Path) -> set[str]:
    """Modules that a file imports at run time, by their full names."""
    return {each.full_name for each in imports_of(path) if not each.is_for_typing}


def impure_uses(source: str) -> set[str]:
    """Return the clocks, global randomness and I/O that the source uses directly."""
    nodes = runtime_nodes(ast.parse(source))
    found: set[str] = set()
    restricted: dict[str, str] = {}
    """Modules with some harmless names, by their local alias."""
    for node in nodes:
        if isinstance(node, ast.Import):
            for alias in node.names:
                name = alias.name.split(".")[0]
                if name in HARMLESS_NAMES:
                    restricted[alias.asname or name] = name
                elif name not in HARMLESS and name != "paxoskv":
                    found.add(alias.name)
        elif isinstance(node, ast.ImportFrom) and node.module is not None:
            name = node.module.split(".")[0]
            if name not in HARMLESS and name != "paxoskv":
                wanted = {alias.name for alias in node.names} - HARMLESS_NAMES.get(name, set())
                found.update(f"{node.module}.{each}" for each in wanted)
    attributes = {id(node.value): node.attr for node in nodes if isinstance(node, ast.Attribute)}
    for node in nodes:
        if isinstance(node, ast.Call) and not node.args and ast.unparse(node.func).endswith("Random"):
            found.add("a generator without a seed")
        elif isinstance(node, ast.Name) and isinstance(node.ctx, ast.Load) and node.id in IMPURE_BUILTINS:
            found.add(node.id)
        elif isinstance(node, ast.Name) and node.id in restricted:
            # Without an attribute this is the module itself, which could be passed on as a generator.
            attribute = attributes.get(id(node), "")
            if attribute not in HARMLESS_NAMES[restricted[node.id]]:
                found.add(f"{restricted[node.id]}.{attribute}")
    return found


@pytest.mark.parametrize("layer", ALLOWED)
def test_a_layer_imports_only_the_layers_below_it(layer: str) -> None:
    for path in files_by_layer()[layer]:
        for name in imports(path):
            if name.split(".")[0] == "paxoskv":
                assert layer_of(name) in {layer, *ALLOWED[layer]}, f"{path} imports {name}"


def test_the_gateway_uses_no_private_member_of_the_client() -> None:
    """A gateway's class may use the private members that it has defined itself, but not inherited ones."""
    for path in files_by_layer()["gateway"]:
        nodes = list(ast.walk(ast.parse(path.read_text(encoding="utf-8"))))
        used = [node for node in nodes if isinstance(node, ast.Attribute) and re.fullmatch(r"_[a-z]\w*", node.attr)]
        own = {node.name for node in nodes if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)}
        own |= {node.attr for node in used if isinstance(node.ctx, ast.Store)}
        foreign = {ast.unparse(node) for node in used if node.attr not in own or ast.unparse(node.value) != "self"}
        # `SharedRights` extends the front ends' `AccessControl`.
        assert foreign <= {"self._sessions", "self._access"}, path


def test_the_client_reaches_no_engine_through_any_layer() -> None:
    reached = ["client"]
    for layer in reached:
        reached.extend(ALLOWED[layer].difference(reached))
    assert "wire" in reached
    assert not {"paxos", "raft", "transactions", "server"}.intersection(reached)


@pytest.mark.parametrize("package", PURE)
def test_an_engine_uses_no_clock_global_randomness_or_io(package: str) -> None:
    paths = sorted((PACKAGE / package).rglob("*.py"))
    assert paths
    for path in paths:
        # The record table uses a key's hash only as a dictionary does. No engine iterates over that table.
        allowed = {"hash"} if path == PACKAGE / "core/records/table.py" else set()
        assert impure_uses(path.read_text(encoding="utf-8")) == allowed, path


def test_the_clients_failure_policy_uses_no_clock_or_io() -> None:
    paths = sorted((PACKAGE / "client/policy").glob("*.py"))
    assert paths
    for path in paths:
        source = path.read_text(encoding="utf-8")
        assert not impure_uses(source), path
        assert source.count("from paxoskv") == source.count("from paxoskv.client.policy."), path


@pytest.mark.parametrize(
    "source",
    [
        # Clocks.
        "import time",
        "from time import monotonic",
        "import datetime as d",
        "def later():\n    import time",
        # Randomness.
        "import random\nrandom.random()",
        "import random\nrandom.choice([1])",
        "import random\nrandom.seed(1)",
        "import random as dice\ndice.random()",
        "import random\npick = random.choice",
        "import random\nrng = random",
        "import random\nEngine(rng=random)",
        "import random\nrandom.SystemRandom(1)",
        "import random\nrandom.Random()",
        "from random import choice",
        "from random import Random\nRandom()",
        "import secrets",
        "import uuid",
        "hash(b'k')",
        "sorted(nodes, key=id)",
        # Files, processes and the terminal.
        "open('x')",
        "with open('x') as file:\n    pass",
        "print('x')",
        "deliver = print",
        "input()",
        "breakpoint()",
        "import os",
        "import os.path",
        "from os import urandom",
        "import pathlib",
        "import io",
        "import shutil",
        "import tempfile",
        "import sqlite3",
        "import logging",
        "import subprocess",
        "import sys\nsys.stdout.write('x')",
        "import sys\nsys.exit()",
        "from sys import argv",
        # Sockets, threads, signals.
        "import socket",
        "import select",
        "import selectors",
        "import signal",
        "import asyncio",
        "import threading",
        "import multiprocessing",
        "import concurrent.futures",
        "import ctypes",
        # Dynamic imports and code.
        "__import__('time')",
        "import importlib",
        "import builtins",
        "eval('1')",
        "exec('import time')",
    ],
)
def test_the_scan_finds_clocks_randomness_and_io(source: str) -> None:
    assert impure_uses(source)


@pytest.mark.parametrize(
    "source",
    [
        "import random\ndef draw(rng: random.Random) -> float:\n    return rng.random()",
        "import random\nrandom.Random(7).random()",
        "from random import Random\nRandom(7)",
        "import sys\nsys.maxsize",
        "from collections.abc import Sequence",
        "from paxoskv.core.operations import Operation",
        "class Link:\n    def open(self) -> None:\n        self.print()\n        self.random.choice()",
        "from typing import TYPE_CHECKING\nif TYPE_CHECKING:\n    import asyncio",
    ],
)
def test_the_scan_accepts_deterministic_code(source: str) -> None:
    assert not impure_uses(source)


def test_nothing_imports_the_commands() -> None:
    for path in PACKAGE.rglob("*.py"):
        if "cli" not in path.parts and path.name != "__main__.py":
            assert not any(name.split(".")[:2] == ["paxoskv", "cli"] for name in imports(path)), path


def test_every_package_is_assigned_to_a_layer() -> None:
    packages = {path.name for path in PACKAGE.iterdir() if path.is_dir() and (path / "__init__.py").exists()}
    assert packages - {"cli", "__pycache__"} <= set(ALLOWED)


def test_compiled_code_never_awaits_while_handling_an_exception(monkeypatch: pytest.MonkeyPatch) -> None:
    """mypyc 2.5 leaves it set as the thread's current exception during the await, so another task may raise it."""
    monkeypatch.chdir(PACKAGE.parent)
    monkeypatch.delenv("PAXOSKV_COMPILE", raising=False)
    monkeypatch.setitem(sys.modules, "setuptools", SimpleNamespace(setup=lambda: None))
    monkeypatch.setitem(sys.modules, "setuptools.command.build_ext", SimpleNamespace(build_ext=object))
    build = runpy.run_path("setup.py")
    listed = [*build["COMPILED"], *build["INTERPRETED"], *build["UNOPTIMISED"]]
    assert [name for name in listed if not (PACKAGE / name).exists()] == []
    modules = build["compiled_modules"]()
    assert Path("paxoskv/server/node.py") in modules
    assert [path for path in modules if awaits_in_except_or_finally(path.read_text())] == []
    assert awaits_in_except_or_finally("async def f():\n try: pass\n finally: await f()")


def awaits_in_except_or_finally(source: str) -> bool:
    if "await" not in source:
        return False
    tries = [node for node in ast.walk(ast.parse(source)) if isinstance(node, ast.Try)]
    parts = [part for node in tries for part in (*node.handlers, *node.finalbody)]
    return any(isinstance(node, ast.Await) for part in parts for node in ast.walk(part))
