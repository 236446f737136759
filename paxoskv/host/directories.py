"""Finds the data directories of a host, and the nodes in them. This must work without a valid cluster.toml.

`PAXOSKV_DATA` names the directory of the host's first node. The others are beside it, and are named by their client
ports. Without that variable, the file's entries name the directories, and the default places are searched too.
A directory with any other name, such as `7402.old`, is never used.
"""

import contextlib
import re
from collections.abc import Collection, Iterable, Iterator, Mapping
from pathlib import Path
from typing import Final, NamedTuple

from paxoskv.core.errors import ConfigurationError, StorageError
from paxoskv.runtime.systemd import STATE_DIRECTORY
from paxoskv.server.config import ClusterConfig, NodeConfig
from paxoskv.server.lifecycle import file_entry, node_files
from paxoskv.server.lifecycle.node_files import SavedSettings
from paxoskv.server.lifecycle.paths import expand_path

DATA: Final = "PAXOSKV_DATA"


class Host(NamedTuple):
    """The arguments of `paxoskv host`."""

    path: Path
    """The path of cluster.toml."""
    name: str
    """The host's name or address, or the id of one of its nodes."""
    variables: Mapping[str, str]

    @property
    def first_directory(self) -> Path | None:
        """The directory that `PAXOSKV_DATA` gives the first node. Raises ConfigurationError."""
        try:
            return expand_path(text).path if (text := self.variables.get(DATA)) else None
        except ValueError as error:
            raise ConfigurationError(f"{DATA}: {error}") from None


class Resident(NamedTuple):
    """The node in a data directory, with the copy of cluster.toml that it last ran with."""

    data: Path
    saved: SavedSettings
    copy: ClusterConfig

    @property
    def own(self) -> NodeConfig:
        """The node's entry in that copy."""
        return self.copy.node(self.saved.node)

    @property
    def has_own_name(self) -> bool:
        """Whether the directory has a name that its node would have been given, unlike a copy that is named by date."""
        names = (str(self.own.client.port), Path(self.own.data_setting.text).name, f"node-{self.saved.file_id}")
        return self.data.name in names


def find_residents(host: Host, file: ClusterConfig | None, listed: Collection[Path]) -> list[Resident]:
    """Return the nodes in the host's directories, with the likeliest first. `listed` are certain to be the host's."""
    if first := host.first_directory:
        paths = [first, *_list_numbered_beside([first, *listed]), *listed]
    else:
        paths = [*listed, *_list_numbered_beside(listed), *_search_default_places(host)]
    found = [each for path in dict.fromkeys(paths) if (each := _read_resident(path))]
    found = [each for each in found if each.data in (first, *listed) or each.has_own_name]

    # Several hosts or clusters may share a parent directory.
    files = [each.copy for each in found] + ([file] if file else [])
    addresses = {address for each in files for address in file_entry.find_hosts(each, host.name)}
    addresses |= {each.own.peer.host.lower() for each in found if each.data == first}

    def is_own(each: Resident) -> bool:
        is_same_cluster = each.copy.path == host.path.absolute() or bool(file and file.cluster == each.copy.cluster)
        return each.data in (first, *listed) or (is_same_cluster and each.own.peer.host.lower() in addresses)

    return [each for each in found if is_own(each)]


def is_found_without_file(host: Host, path: Path) -> bool:
    """Whether `find_residents` would find a node in this directory if nothing were listed."""
    if first := host.first_directory:
        return path == first or (path.parent == first.parent and path.name.isdecimal())
    is_beside_file = host.path.absolute().parent in path.absolute().parents[:2]
    return _has_default_name(path) and (is_beside_file or path.parent == Path(STATE_DIRECTORY))


def may_hold_node(path: Path) -> bool:
    """Whether a directory has a node's settings, or cannot be examined."""
    try:
        return bool((path / node_files.SETTINGS).lstat())
    except OSError as error:
        return not isinstance(error, FileNotFoundError | NotADirectoryError)


def _list_numbered_beside(paths: Iterable[Path]) -> list[Path]:
    parents = dict.fromkeys([path.parent for path in paths])
    return [path for parent in parents for path in sorted(parent.glob("[0-9]*")) if path.name.isdecimal()]


def _search_default_places(host: Host) -> Iterator[Path]:
    """Yield the directories beside the file or under the units' one, in which a node has run with this file."""
    beside = host.path.parent
    for parent in (beside, *sorted(beside.glob("*/")), Path(STATE_DIRECTORY)):
        for each in filter(None, map(_read_resident, filter(_has_default_name, sorted(parent.glob("*/"))))):
            with contextlib.suppress(ConfigurationError):
                if each.copy.path == host.path.absolute() and each.own.data.parent == parent.absolute():
                    yield each.data


def _has_default_name(path: Path) -> bool:
    return bool(re.fullmatch(r"data|(node-)?[0-9]+", path.name))


def _read_resident(path: Path) -> Resident | None:
    try:
        saved = node_files.read(path / node_files.SETTINGS, SavedSettings)
        return Resident(path, saved, saved.parse_copy()) if saved else None
    except StorageError, ConfigurationError:
        return None  # If the file lists the node, its own start reports this.
