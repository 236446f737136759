"""Warns when a variable of `paxoskv serve` overrides cluster.toml. A unit or an image may set one unnoticed."""

import contextlib
import os
from pathlib import Path
from typing import Final

import click
from click.core import ParameterSource

from paxoskv.cli.streams import warn
from paxoskv.core.address import Address
from paxoskv.core.errors import ConfigurationError
from paxoskv.server.config import ClusterConfig, NodeConfig
from paxoskv.server.lifecycle.file_entry import table_of
from paxoskv.server.lifecycle.paths import expand_path

_DATA_REMEDY: Final = (
    'to use the file\'s directory, follow "Use another volume" (docs/guides/deploy.md in the paxoskv source)'
)
_REMEDY: Final = "to use the file's value, give the variable an empty one (under systemd, in /etc/paxoskv/paxoskv.env)"


def warn_of_overrides(context: click.Context, file: ClusterConfig, node: int) -> None:
    """Name each variable whose value differs from one that the node's entry states."""
    table = table_of(file.document, node)
    for option, value in context.params.items():
        setting, variable = option.removeprefix("advertise_"), f"PAXOSKV_{option.upper()}"
        is_variable = context.get_parameter_source(option) is ParameterSource.ENVIRONMENT
        if (option, value) == ("cache_bytes", "auto"):
            continue  # A size in the file takes precedence.
        if is_variable and setting in table and not _agrees(file.node(node), setting, value):
            remedy = _DATA_REMEDY if setting == "data" else _REMEDY
            warn(
                f"{variable}={os.environ[variable]!r} overrides {setting} = {table[setting]!r} in {file.path}; {remedy}"
            )


def _agrees(entry: NodeConfig, setting: str, value: object) -> bool:
    # The file's path may use a variable that is unset, which is no error while the path is overridden.
    with contextlib.suppress(ConfigurationError, ValueError):
        listed = getattr(entry, setting)
        if isinstance(listed, Path):
            return os.path.realpath(listed) == os.path.realpath(expand_path(str(value)).path)
        return bool(listed == (Address.parse(str(value)) if isinstance(listed, Address) else value))
    return False
