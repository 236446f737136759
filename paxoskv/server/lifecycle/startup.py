"""Decides which node a process is: one in cluster.toml, the one in its data directory, or one that has yet to join."""

import contextlib
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import NoReturn

from msgspec import structs

from paxoskv.core.errors import ConfigurationError, StorageError
from paxoskv.server import config
from paxoskv.server.config import ClusterConfig, NodeConfig
from paxoskv.server.lifecycle import file_entry, node_files
from paxoskv.server.lifecycle.data_directory import DataDirectory
from paxoskv.server.lifecycle.node_files import SavedSettings
from paxoskv.storage import datafile
from paxoskv.storage.errors import refusal


@dataclass(frozen=True, slots=True)
class Startup:
    """The arguments of `paxoskv serve` that identify the node."""

    file: ClusterConfig | None
    node: int
    """The id in `file`. If it has no entry there: the id of a joined node or the one to ask for, or 0."""
    overrides: dict[str, str] = field(default_factory=dict)
    join: Sequence[str] = ()
    """Client addresses of the cluster to join."""
    zone: str = ""
    replaces: int = 0
    standby: bool = False
    rejoin: bool = False
    directory_at: Callable[[Path], DataDirectory] = DataDirectory
    host: str = ""
    """The value of `--node`, if it is a name that selects no entry of `file`."""

    @property
    def entry(self) -> NodeConfig | None:
        """The entry of cluster.toml that `--node` selects."""
        return self.file.nodes.get(self.node) if self.file else None

    @property
    def data_setting(self) -> config.DataSetting:
        """The data directory as it was given. Raises ConfigurationError."""
        if self.entry is not None:
            return config.override(self.entry, self.overrides).data_setting
        if "data" not in self.overrides:
            self._refuse_unlisted("for a node that uses --join, give --data")
        return config.DataSetting(self.overrides["data"], Path(), "--data")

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
            settings = self._settings_with_file(self.file, saved, flags)
        cluster, own = self._parse(settings)
        cluster.nodes[own.id] = replace(own, data_setting=self.data_setting)
        return replace(cluster, is_copy=self.file is None), settings

    def _parse(self, settings: SavedSettings) -> tuple[ClusterConfig, NodeConfig]:
        try:
            cluster = config.from_document(settings.config, Path(settings.config_path))
        except ValueError as error:
            raise ConfigurationError(f"{self.data / node_files.SETTINGS}: {error}") from None
        return cluster, config.override(cluster.node(settings.node), settings.overrides)

    def _settings_with_file(
        self, file: ClusterConfig, saved: SavedSettings | None, flags: dict[str, str]
    ) -> SavedSettings:
        """Return the settings of the node that `--node` selects. Storage refuses the database of any other node."""
        path = str(file.path.absolute())
        if saved is not None and saved.has_joined and not (self.entry and self.node == saved.node):
            own = self._parse(saved)[1]
            if file_entry.selects_joined_node(self.entry or self.host or self.node, saved, own):
                return self._joined_settings(file, structs.replace(self._require(saved), config_path=path), own, flags)
        if self.entry is None:
            self._refuse_unlisted(self._remedy_for_unlisted(saved))
        if not self.directory.has(datafile.FILE):
            self._check_parent()
        document = file_entry.with_table(file, file_entry.table_of(file.document, self.node), set())
        return SavedSettings(self.node, document, path, flags, saved.departed if saved else (), self.node)

    def _joined_settings(
        self, file: ClusterConfig, saved: SavedSettings, own: NodeConfig, flags: dict[str, str]
    ) -> SavedSettings:
        """A joined node takes over its predecessor's entry, or keeps its own settings if its address is another."""
        entry = self.entry or file.nodes.get(saved.file_id)
        if entry is not None and (entry.id == saved.file_id or entry.peer == own.peer):
            table = file_entry.table_of(file.document, entry.id) | {"id": own.id}
            document = file_entry.with_table(file, table, {entry.id})
            return structs.replace(saved, config=document, overrides=flags, file_id=entry.id)
        listed = config.from_document(saved.config, file.path).node(own.id)
        taken = {own.client, own.peer, listed.client, listed.peer}
        displaced = {each.id for each in file.nodes.values() if each is entry or taken & {each.client, each.peer}}
        document = file_entry.with_table(file, file_entry.table_of(saved.config, own.id), displaced)
        return structs.replace(saved, config=document, overrides=saved.overrides | flags)

    def _remedy_for_unlisted(self, saved: SavedSettings | None) -> str:
        if saved is not None and (saved.has_joined or (self.file and saved.node in self.file.nodes)):
            return f"{self.data} holds node {saved.node}, which starts with --node {saved.node} (PAXOSKV_NODE)"
        if self.directory.has(datafile.FILE):
            return (
                f"to start the node in {self.data}, list its id and addresses in the file, in place of its predecessor"
            )
        return "to add a new node to a running cluster, give --join (PAXOSKV_JOIN) and its addresses"

    def _refuse_unlisted(self, remedy: str) -> NoReturn:
        assert self.file is not None
        raise ConfigurationError(f"{file_entry.explain_unlisted(self.file, self.host or self.node)}; {remedy}")

    def _check_parent(self) -> None:
        """Refuse to start an empty directory inside that of a joined node, which was probably meant."""
        parent, saved = self.directory_at(self.data.parent), None
        with contextlib.suppress(StorageError):
            saved = parent.read(node_files.SETTINGS, SavedSettings)
        if saved is not None and saved.has_joined and saved.node not in saved.departed and parent.has(datafile.FILE):
            raise refusal(
                self.data,
                f"holds no node, but its parent directory holds node {saved.node}",
                f"Start that node with --data {parent.path} (PAXOSKV_DATA), or use a directory outside it.",
            )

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
        if self.entry is not None:
            return replace(config.override(self.entry, self.overrides), id=0, zone=self.zone or self.entry.zone)
        names = self.overrides.keys() - {"data", "tls_dir"}
        given = {name: config.flag_address(name, self.overrides[name]) for name in sorted(names)}
        for port in ("client", "peer"):
            address = given.get(port) or given.get(f"listen_{port}")
            if address is None or address.host in ("0.0.0.0", "::"):
                raise ConfigurationError(
                    f"--join needs --advertise-{port} (PAXOSKV_ADVERTISE_{port.upper()}), an address at which others "
                    "reach this node"
                )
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
