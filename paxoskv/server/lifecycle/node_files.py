"""The small files beside a node's database that are read before it is opened."""

import os
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

import msgspec
from msgspec import Struct

from paxoskv.core.errors import ConfigurationError
from paxoskv.server.config import ClusterConfig, from_document
from paxoskv.storage.directory import datafile
from paxoskv.storage.errors import refusal, refusal_of_error
from paxoskv.wire.security.protection import UNSTATED, WAIVED

SETTINGS: Final = "node.json"
TICKET: Final = "join.json"


class SavedSettings(Struct, frozen=True):
    """What a node needs in order to restart from its data directory alone. No vote depends on it."""

    node: int
    config: dict[str, Any]
    config_path: str
    """Relative paths in `config` start at this file's directory."""
    overrides: dict[str, str]
    departed: tuple[int, ...] = ()
    """The nodes in `config` that have left the cluster. Includes this one once it is no longer needed."""
    file_id: int = 0
    """The id of a founder's entry in cluster.toml. For a joined node: that of the entry it took over, or 0."""
    replaced: int = 0
    """The member whose place this node took when it joined, or 0."""
    name: str = ""
    """The value of `--node` with which this node joined, in lower case."""
    keeps_tls: bool = False
    """The node joined without cluster.toml, so its saved `tls_dir` applies unless another one is given."""
    protection: str = UNSTATED
    """Whether the node may be open to the network; see `lifecycle.protection`."""
    file_epoch: int = 0
    """The oldest cluster.toml that the database accepts. It is below the epoch of `config` until that edit is applied.
    Releases up to 0.6.0 do not record it."""
    contacts: tuple[str, ...] = ()
    """The client addresses of the other members that `config` lacks. A rejoin cannot read them from damaged files."""
    first_id: int = 0
    """After a rejoin: the id of the first node that this directory has held."""
    cluster_id: str = ""
    """A copy of the database's, for a rejoin after damage. Releases up to 0.6.0 do not record it."""

    @property
    def is_removed(self) -> bool:
        """Whether the cluster has removed this node, and no longer needs it."""
        return self.node in self.departed

    @property
    def has_joined(self) -> bool:
        """Whether the node's id came from the cluster, and not from its entry in cluster.toml."""
        return self.node != self.file_id

    def parse_copy(self) -> ClusterConfig:
        """Return the node's copy of cluster.toml. Raises ConfigurationError."""
        try:
            copy = from_document(self.config, Path(self.config_path))
        except ValueError as error:
            raise ConfigurationError(str(error)) from None
        copy.node(self.node)
        return replace(copy, is_copy=True, is_insecure=self.protection == WAIVED)

    def find_objection(self, file: ClusterConfig) -> str:
        """Return why a cluster.toml does not continue the node's own, or "". Raises ConfigurationError."""
        copy = self.parse_copy()
        if (file.cluster, file.mode) != (copy.cluster, copy.mode):
            return (
                f"{file.path} is for cluster {file.cluster!r} in {file.mode} mode, but node {self.node} belongs to "
                f"{copy.cluster!r} in {copy.mode} mode"
            )
        if file.epoch < (used := self.file_epoch or copy.epoch):
            return f"{file.path} has epoch {file.epoch}, but node {self.node} has already used epoch {used}"
        return ""


class Ticket(Struct, frozen=True):
    """Marks an unfinished join. While it exists, no database in the directory has ever voted, unless it is marked."""

    disk: str
    is_after_damage: bool = False
    """Whether the node replaces itself because its directory was marked. It then needs no option to finish (V6)."""


def read[FileT: Struct](path: Path, kind: type[FileT]) -> FileT | None:
    """Return a file's contents, or None if it does not exist. Raises StorageError."""
    try:
        return msgspec.json.decode(path.read_bytes(), type=kind)
    except FileNotFoundError, NotADirectoryError:
        return None
    except OSError as error:
        raise refusal_of_error(path, error) from error
    except (msgspec.DecodeError, ValueError) as error:
        remedy = "Remove it, and start the node with --config and --node, or with --join if it has not joined yet."
        raise refusal(path, f"is damaged ({error})", remedy) from error


def write(path: Path, contents: Struct) -> None:
    """Replace a file atomically and durably, unless it is up to date. Raises StorageError."""
    partial = path.with_suffix(".new")
    try:
        encoded = msgspec.json.format(msgspec.json.encode(contents)) + b"\n"
        if not path.exists() or path.read_bytes() != encoded:
            partial.touch(datafile.FILE_MODE)
            partial.write_bytes(encoded)
            datafile.sync(partial)
            os.rename(partial, path)
        # Sync even if the file is unchanged: a killed process may have created or deleted a ticket without a sync.
        datafile.sync(path.parent)
    except (OSError, UnicodeError) as error:
        raise refusal_of_error(path, error) from error


def departed_nodes(directory: Path) -> tuple[int, ...]:
    """Return the configured nodes that this directory's node knows to have left. Raises StorageError."""
    saved = read(directory / SETTINGS, SavedSettings)
    return saved.departed if saved else ()
