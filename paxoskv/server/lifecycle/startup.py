"""Decides which node a process is: one in cluster.toml, the one in its data directory, or one that has yet to join."""

import re
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path

from msgspec import structs

from paxoskv.core.errors import ConfigurationError
from paxoskv.server import config
from paxoskv.server.config import ClusterConfig, NodeConfig
from paxoskv.server.lifecycle import node_files
from paxoskv.server.lifecycle.data_directory import DataDirectory
from paxoskv.server.lifecycle.node_files import SavedSettings
from paxoskv.storage import datafile
from paxoskv.storage.errors import refusal


@dataclass(frozen=True, slots=True)
class Startup:
    """The arguments of `paxoskv serve` that identify the node."""

    file: ClusterConfig | None
    node: int
    """The id in `file`. Without a file: the id to ask for when joining, or 0."""
    overrides: dict[str, str] = field(default_factory=dict)
    join: Sequence[str] = ()
    """Client addresses of the cluster to join."""
    zone: str = ""
    replaces: int = 0
    standby: bool = False
    rejoin: bool = False
    directory_at: Callable[[Path], DataDirectory] = DataDirectory

    @property
    def data_setting(self) -> config.DataSetting:
        """The data directory as it was given. Raises ConfigurationError."""
        if self.file is None:
            return config.DataSetting(self.overrides["data"], Path(), "--data")
        return config.override(self.file.node(self.node), self.overrides).data_setting

    @property
    def directory(self) -> DataDirectory:
        """The data directory. Raises ConfigurationError."""
        return self.directory_at(self.data)

    @property
    def data(self) -> Path:
        """The path of the data directory. Raises ConfigurationError."""
        return self.data_setting.expand().path

    def must_join(self) -> bool:
        """Whether the node has to be admitted before it can start. Raises StorageError."""
        if self.directory.has(node_files.TICKET):
            if not (self.join or self.rejoin):
                raise refusal(self.data, "holds an unfinished join", "Repeat the command with --join to finish it.")
            return True
        names = (datafile.FILE, datafile.JOURNAL, node_files.SETTINGS)
        return bool(self.join) and not any(map(self.directory.has, names))

    def resolve(self) -> tuple[ClusterConfig, SavedSettings]:
        """Return the configuration to run with and the settings to save. Raises ConfigurationError and StorageError."""
        saved = self.directory.read(node_files.SETTINGS, SavedSettings)
        if saved is not None and saved.node in saved.departed:
            raise refusal(
                self.data,
                f"belongs to node {saved.node}, which was removed from its cluster",
                "Delete the directory. To add this machine again, use `paxoskv serve --join` with an empty one.",
            )
        flags = {name: value for name, value in self.overrides.items() if name != "data"}
        if self.file is None:
            saved = self._require(saved)
            settings = structs.replace(saved, overrides=saved.overrides | flags)
        else:
            has_rejoined = saved is not None and saved.file_id == self.node != saved.node
            number = self._require(saved).node if has_rejoined else self.node
            tables = {each["id"]: each for each in self.file.document["nodes"]}
            tables[number] = tables.pop(self.node) | {"id": number}
            document = self.file.document | {"nodes": [tables[node] for node in sorted(tables)]}
            settings = SavedSettings(
                number, document, str(self.file.path.absolute()), flags, saved.departed if saved else (), self.node
            )
        try:
            cluster = config.from_document(settings.config, Path(settings.config_path))
        except ValueError as error:
            raise ConfigurationError(f"{self.data / node_files.SETTINGS}: {error}") from None
        own = config.override(cluster.node(settings.node), settings.overrides)
        cluster.nodes[own.id] = replace(own, data_setting=self.data_setting)
        return replace(cluster, is_copy=self.file is None), settings

    def _require(self, saved: SavedSettings | None) -> SavedSettings:
        """Check that the data directory holds a node that can restart by itself."""
        if saved is None:
            raise ConfigurationError(
                f"{self.data} has no {node_files.SETTINGS}; start the node with --config and --node, or give --join "
                "and an empty directory to add a new one"
            )
        if self.file is None and self.node not in (0, saved.node):
            raise ConfigurationError(f"{self.data} belongs to node {saved.node}, not node {self.node}; omit --node")
        if not self.directory.has(datafile.FILE):
            raise refusal(self.data / datafile.FILE, "is missing")
        return saved

    def joining_node(self) -> NodeConfig:
        """Return the addresses and zone with which to join. Raises ConfigurationError."""
        if self.file is not None:
            return replace(config.override(self.file.node(self.node), self.overrides), id=0)
        names = self.overrides.keys() - {"data", "tls_dir"}
        given = {name: config.flag_address(name, self.overrides[name]) for name in sorted(names)}
        for port in ("client", "peer"):
            address = given.get(port) or given.get(f"listen_{port}")
            if address is None or address.host in ("0.0.0.0", "::"):
                raise ConfigurationError(f"--join needs --advertise-{port}, an address at which others reach this node")
            given = {port: address, f"listen_{port}": address} | given
        if given["client"] == given["peer"]:
            raise ConfigurationError(f"the client and peer addresses are both {given['peer']}; use two ports")
        node = NodeConfig(
            self.node,
            given["client"],
            given["peer"],
            given["listen_client"],
            given["listen_peer"],
            self.data_setting,
            self.zone,
        )
        return config.override(node, self.overrides)


def find_node(file: ClusterConfig, name: str) -> int:
    """Return the node that a host name stands for: by its peer address, or else by a StatefulSet ordinal."""
    name = name.lower()
    matches = [node.id for node in file.nodes.values() if f"{node.peer.host.lower()}.".startswith(f"{name}.")]
    if len(matches) == 1:
        return matches[0]
    # If the file has host names with the same prefix, it lacks this host, and the ordinal would select another node.
    pod = re.fullmatch(r"(.+-)([0-9]{1,3})", name.partition(".")[0])
    hosts = [node.peer.host.lower() for node in file.nodes.values()]
    if pod and int(pod[2]) < len(hosts) and not any(host.startswith(pod[1]) for host in hosts):
        return list(file.nodes)[int(pod[2])]
    raise ConfigurationError(
        f"{name!r} does not identify one node of {file.path}; give its id, the host name in its peer address, or a "
        f"name that ends in its position, from -0 to -{len(file.nodes) - 1}"
    )
