"""Keeps a node from opening its ports to the network, or from giving up TLS, without a word from the operator.

1. A new data directory requires protection. Its node listens beyond loopback only with TLS, and `frontends.access`
   keeps other machines' clients out until the first user exists.
2. `--insecure` waives that for good, so that a lost option never stops a cluster that was meant to be open.
3. A directory of an earlier release stays open. So does a new one whose cluster is open: a node learns this with its
   admission, and a node of cluster.toml also asks the other nodes before it first listens. A directory that has lost
   its settings counts as new.
4. A directory that has run with TLS starts without it only after `--no-tls`.

Exposure is judged by the configured addresses, before anything is bound. Every host name but `localhost` counts as
beyond loopback, because a node follows its name to new addresses.
"""

import contextlib
from collections.abc import Awaitable, Callable, Sequence
from pathlib import Path
from typing import Final

from paxoskv.core.address import Address
from paxoskv.core.errors import ConfigurationError, StorageError
from paxoskv.server.config import NodeConfig
from paxoskv.server.lifecycle.file_entry import table_of
from paxoskv.server.lifecycle.node_files import SavedSettings
from paxoskv.storage.directory import datafile, integrity
from paxoskv.wire.security.protection import REQUIRED

_FORMAT_WITHOUT_SETTINGS: Final = 9

AskIfOpen = Callable[[Sequence[str], str, Path | None], Awaitable[bool]]
"""Whether an open cluster of this name answers at one of these client addresses, given the node's CA file, if any."""


def find_exposed(own: NodeConfig, listen_api: Address | None) -> list[Address]:
    """Return the addresses beyond loopback on which a node would serve data."""
    addresses = (own.listen_client, own.listen_peer, listen_api or own.listen_api)
    return [each for each in addresses if each is not None and not each.is_loopback]


def is_from_before_settings(data: Path) -> bool:
    """Whether a directory has no settings because its release, with format 9, saved none."""
    with contextlib.suppress(StorageError):  # Opening the database reports any fault.
        return integrity.read_header_format(data / datafile.FILE) == _FORMAT_WITHOUT_SETTINGS
    return False


def check_exposure(own: NodeConfig, exposed: Sequence[Address], protection: str) -> None:
    """Raise ConfigurationError if rule 1 forbids these addresses."""
    if protection == REQUIRED and exposed and own.tls_setting is None:
        raise ConfigurationError(
            f"node {own.id} would listen on {exposed[0]} without TLS, so anyone who reaches it could read and change "
            "all data. Choose one (docs/guides/secure.md in the paxoskv source):\n"
            f"  secure: run `paxoskv certs --config cluster.toml`, and start with --tls-dir certs/node-{own.id} "
            "(PAXOSKV_TLS_DIR)\n"
            "  open, on a trusted network: start with --insecure (PAXOSKV_INSECURE=1), or put `insecure = true` at "
            "the top of cluster.toml\n"
            "A new node of a cluster that already runs without TLS needs neither, once it reaches that cluster's "
            "client ports"
        )


def check_tls_is_kept(own: NodeConfig, saved: SavedSettings, data: Path, needs_insecure: bool) -> None:
    """Raise ConfigurationError if the node's last start had TLS, and this one has none (rule 4)."""
    last = saved.overrides.get("tls_dir") or table_of(saved.config, saved.node).get("tls_dir")
    if last and own.tls_setting is None:
        options = "--no-tls (PAXOSKV_NO_TLS=1)" + (" and --insecure (PAXOSKV_INSECURE=1)" if needs_insecure else "")
        raise ConfigurationError(
            f"{data} has run with TLS, but this start has no TLS settings. Give --tls-dir (PAXOSKV_TLS_DIR) or "
            f"`tls_dir` in cluster.toml, which was {last}. To serve in plain text, start the node once with {options}"
        )
