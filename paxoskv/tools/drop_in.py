"""Writes the systemd drop-in with which the units in deploy/ follow a cluster.toml that departs from their defaults."""

import re
from pathlib import PurePosixPath
from typing import Final, NamedTuple

from paxoskv.runtime.systemd import STATE_DIRECTORY

BASE_PORT: Final = 7400
_HIDDEN: Final = ("/home", "/root", "/run/user", "/tmp", "/var/tmp")


class DropIn(NamedTuple):
    """A file that extends a unit."""

    path: str
    text: str


def is_hidden_by_units(data: str) -> bool:
    """Whether ProtectHome or PrivateTmp keeps a node from seeing this directory."""
    return any([PurePosixPath(data).is_relative_to(each) for each in _HIDDEN])


def drop_in_for(data: str, base_port: int, nodes_per_host: int) -> DropIn | None:
    """Return the drop-in for these options of `paxoskv config create`, or None if there is nothing to set.

    systemd needs an absolute path, so a directory that the node has to expand gets no settings.
    """
    parent, unit, service = PurePosixPath(data), [], []
    if parent.is_absolute() and "$" not in data and data.isprintable() and str(parent) != STATE_DIRECTORY:
        unit = ["[Unit]", f"RequiresMountsFor={_quote(str(parent))}"]
        service.append(f"ReadWritePaths={_quote(str(parent))}")
        if nodes_per_host == 1:
            service.append("Environment=" + _quote(f"PAXOSKV_DATA={parent / 'data'}"))
    if nodes_per_host == 1 and base_port != BASE_PORT:
        service.append("Environment=PAXOSKV_LISTEN_HTTP=")
    if not service:
        return None
    name = "paxoskv" if nodes_per_host == 1 else "paxoskv@"
    return DropIn(f"/etc/systemd/system/{name}.service.d/local.conf", "\n".join([*unit, "[Service]", *service]))


def _quote(word: str) -> str:
    """Quote a word as systemd.syntax(7) requires."""
    escaped = re.sub(r'["\\]', r"\\\g<0>", word.replace("%", "%%"))
    return f'"{escaped}"' if re.search(r"""[\s"'\\]""", word) else escaped
