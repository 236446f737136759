"""One unreplicated Redis server that syncs every write, as a reference."""

import contextlib
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final

from comparison.install import apt, go_driver, go_load_command, python_versions, python_workers_command
from paxoskv.tools.compare import processes
from paxoskv.tools.compare.load import Load
from paxoskv.tools.compare.processes import Missing, output
from paxoskv.tools.compare.system import Layout, System

_OPTIONS: Final = ("--appendonly", "yes", "--appendfsync", "always", "--save", "")


def version() -> str:
    """Return the installed server's version. Raises Missing."""
    apt("redis-server", "redis-server")
    return output(["redis-server", "--version"]).split("v=")[1].split()[0]


def server_command(port: int, folder: Path) -> list[str]:
    """Return the command for a server that syncs every write before it replies."""
    return ["redis-server", "--bind", "127.0.0.1", "--port", str(port), "--dir", str(folder), *_OPTIONS]


def serves(port: int) -> bool:
    """Whether the server has loaded its data."""
    return processes.answers_redis(port)


class Redis(System):
    name = "redis"
    title = "Redis (one node)"
    durability = "on one disk (appendfsync always): not replicated"
    reads = "from the one server's memory"
    client = "redigo (Go), whose pool always has a connection per task"
    nodes_max = 1
    scenarios = frozenset({"clients", "hot-key"})
    lacks = frozenset({"scan", "transaction"})

    def install(self) -> dict[str, str]:
        return {"redis": version(), "go": go_driver()}

    def configuration(self) -> dict[str, Any]:
        return {"options": list(_OPTIONS)}

    def prepare(self, layout: Layout) -> None:
        [self.port] = layout.free_ports(1)

    def command(self, number: int) -> tuple[list[str], dict[str, str]]:
        return server_command(self.port, self.folder(number)), {}

    def is_serving(self, number: int) -> bool:
        return serves(self.port)

    def load_command(self, load: Load, numbers: Sequence[int]) -> list[str]:
        return go_load_command("redis", load, [f"127.0.0.1:{self.port}"])


class PythonRedis(Redis):
    """Workers call it through redis-py. Go preloads the keys."""

    name = "redis-py"
    title = "Redis (one node), redis-py"
    client = "redis-py"
    scenarios = frozenset({"workers"})
    fits_other_scenarios = False
    quick = False

    def install(self) -> dict[str, str]:
        client = {"redis-py": python_versions("redis")["redis"]}
        with contextlib.suppress(Missing):  # redis-py uses this parser if it is installed.
            client |= python_versions("hiredis")
        return {"redis": super().install()["redis"], **client}

    def load_command(self, load: Load, numbers: Sequence[int]) -> list[str]:
        if load.driver != "workers":
            return super().load_command(load, numbers)
        return python_workers_command("redis", load, f"127.0.0.1:{self.port}")
