"""Parameter types shared by the commands. They apply to flags and environment variables alike."""

import os
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any, Final

import click

from paxoskv.cli.streams import warn
from paxoskv.core.units import parse_size
from paxoskv.server.lifecycle.paths import expand_path


class Size(click.ParamType[int]):
    """A number of bytes with an optional unit."""

    name = "size"

    def __init__(self, minimum: int = 1) -> None:
        self._minimum = minimum

    def convert(self, value: object, param: click.Parameter | None, ctx: click.Context | None) -> int:
        try:
            size = parse_size(str(value))
        except ValueError as error:
            self.fail(str(error), param, ctx)
        if size < self._minimum:
            self.fail(f"{value!r} is too small; the minimum size is {self._minimum}", param, ctx)
        return size


class Keyword(click.Choice[str]):
    """One of a fixed set of words, ignoring case and surrounding whitespace."""

    def __init__(self, choices: Iterable[str], aliases: Mapping[str, str] | None = None) -> None:
        super().__init__(choices)
        self._aliases = aliases or {}

    def normalize_choice(self, choice: object, ctx: click.Context | None) -> str:
        word = str(choice).strip().lower()
        return self._aliases.get(word, word)


class UserPath(click.Path):
    """A path in which `~` and `$VARIABLE` are expanded. Shells leave `--dir=~/kv` as it is."""

    def __init__(self, *, file_okay: bool = True, dir_okay: bool = True) -> None:
        super().__init__(file_okay=file_okay, dir_okay=dir_okay, path_type=Path)

    def convert(self, value: str | os.PathLike[str], param: click.Parameter | None, ctx: click.Context | None) -> Any:
        try:
            path, warning = expand_path(os.fspath(value))
        except ValueError as error:
            self.fail(f"{value!r}: {error}", param, ctx)
        if warning:
            warn(warning)
        return super().convert(path, param, ctx)


config_option: Final = click.option(
    "--config",
    "config_path",
    required=True,
    envvar="PAXOSKV_CONFIG",
    type=UserPath(dir_okay=False),
    help="Path of the cluster's cluster.toml.",
)
