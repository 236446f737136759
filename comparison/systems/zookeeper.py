"""Debian's ZooKeeper, driven by samuel/go-zookeeper."""

import re
from collections.abc import Sequence
from typing import Any, Final

from comparison.install import apt, go_driver, go_load_command
from paxoskv.tools.compare import processes
from paxoskv.tools.compare.load import Load
from paxoskv.tools.compare.processes import output
from paxoskv.tools.compare.system import Layout, System

_JAR: Final = "/usr/share/java/zookeeper.jar"
_SETTINGS: Final = {
    "tickTime": "2000",
    "initLimit": "10",
    "syncLimit": "5",
    "maxClientCnxns": "0",
    "admin.enableServer": "false",
    "4lw.commands.whitelist": "srvr",
}


class ZooKeeper(System):
    name = "zookeeper"
    title = "ZooKeeper"
    durability = "on a majority of disks (forceSync)"
    reads = "sync, then a local read (not quite linearizable)"
    client = "go-zookeeper (Go)"
    election_s = (10.0, 10.0)  # syncLimit times tickTime, as in the sample configuration.
    warmup_s = 45.0  # For the JIT compiler.
    scenarios = frozenset({"clients", "throughput", "hot-key", "failure", "offered-load"})
    lacks = frozenset({"incr", "scan", "transaction"})

    def install(self) -> dict[str, str]:
        apt(_JAR, "zookeeper", "default-jre-headless")
        apt("java", "default-jre-headless")
        version = output(["dpkg-query", "--showformat=${Version}", "--show", "zookeeper"])
        return {"zookeeper": version, "go": go_driver()}

    def configuration(self) -> dict[str, Any]:
        return {"zoo.cfg": _SETTINGS}

    def prepare(self, layout: Layout) -> None:
        count = len(layout.folders)
        ports = layout.free_ports(3 * count)
        self._clients, self._quorum, self._election = ports[:count], ports[count : 2 * count], ports[2 * count :]
        announced = [
            (quorum, election)
            if layout.links is None
            else (layout.links.before(index + 1, quorum), layout.links.before(index + 1, election))
            for index, (quorum, election) in enumerate(zip(self._quorum, self._election, strict=True))
        ]
        for number, folder in enumerate(layout.folders, 1):
            (folder / "data").mkdir()
            (folder / "data" / "myid").write_text(f"{number}\n")
            lines = [f"{name}={value}" for name, value in _SETTINGS.items()]
            lines += [f"dataDir={folder / 'data'}", f"clientPort={self._clients[number - 1]}"]
            lines += ["clientPortAddress=127.0.0.1"]
            for other in range(1, count + 1):
                # A node listens on the ports in its own entry.
                own = (self._quorum[number - 1], self._election[number - 1])
                quorum, election = own if other == number else announced[other - 1]
                lines.append(f"server.{other}=127.0.0.1:{quorum}:{election}")
            self._config(number).write_text("\n".join(lines) + "\n")

    def _config(self, number: int) -> Any:
        return self.layout.folders[0].parent / f"zookeeper-{number}.cfg"

    def command(self, number: int) -> tuple[list[str], dict[str, str]]:
        main = "org.apache.zookeeper.server.quorum.QuorumPeerMain"
        return ["java", "-cp", _JAR, main, str(self._config(number))], {}

    def _mode(self, number: int) -> str:
        found = re.search(rb"Mode: (\w+)", processes.ask(self._clients[number - 1], b"srvr\n"))
        return found[1].decode() if found else ""

    def is_serving(self, number: int) -> bool:
        return self._mode(number) != ""

    def leader(self) -> int | None:
        return next((number for number in self.numbers() if self._mode(number) == "leader"), None)

    def load_command(self, load: Load, numbers: Sequence[int]) -> list[str]:
        return go_load_command("zookeeper", load, [f"127.0.0.1:{self._clients[number - 1]}" for number in numbers])
