"""Parameter types shared by the commands. They apply to flags and environment variables alike."""

import os
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any, Final

import click

from paxoskv.cli.streams import warn
from paxoskv.core.units import parse_size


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


class SizeOrAuto(click.ParamType[int | str]):
    """A `Size`, or the word "auto"."""

    name = "size"

    def convert(self, value: object, param: click.Parameter | None, ctx: click.Context | None) -> int | str:
        return "auto" if str(value).strip().lower() == "auto" else Size().convert(value, param, ctx)


class ElectionTimeout(click.ParamType[float]):
    """A duration that cluster.toml accepts as `election_timeout`."""

    name = "duration"

    def convert(self, value: object, param: click.Parameter | None, ctx: click.Context | None) -> float:
        # Client commands use this module too, and must not pay for importing the server.
        from paxoskv.server.config import parse_election_timeout

        try:
            return parse_election_timeout(str(value), "the timeout")
        except ValueError as error:
            self.fail(str(error), param, ctx)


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
        # Imported here, so that a key command loads nothing of the server.
        from paxoskv.server.lifecycle.paths import expand_path

        try:
            path, warning = expand_path(os.fspath(value))
        except ValueError as error:
            self.fail(f"{value!r}: {error}", param, ctx)
        if warning:
            warn(warning)
        return super().convert(path, param, ctx)


def expand_home(value: Any) -> Any:
    """Expand a leading `~`, unless a file has that literal name. A `$` is part of the name."""
    is_home = isinstance(value, str) and value.startswith("~") and not os.path.lexists(value.partition("/")[0])
    return os.path.expanduser(value) if is_home else value


class FilePath(click.Path):
    """A path in which only `~` is expanded. The options are those of `click.Path`."""

    def __init__(self, **options: Any) -> None:
        super().__init__(**{"path_type": Path, **options})

    def convert(self, value: str | os.PathLike[str], param: click.Parameter | None, ctx: click.Context | None) -> Any:
        return super().convert(expand_home(value), param, ctx)


class InputFile(click.File):
    """A binary file to read, or - for standard input."""

    def __init__(self) -> None:
        super().__init__("rb")

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        return super().convert(expand_home(value), param, ctx)


class ListOption(click.Option):
    """An option whose one value is a list. If it is repeated, the last value counts, with a warning."""

    def add_to_parser(self, parser: Any, ctx: click.Context) -> None:
        parser.add_option(obj=self, opts=self.opts, dest=self.name, action="append", nargs=1)

    def handle_parse_result(
        self, ctx: click.Context, opts: Mapping[str, Any], args: list[str]
    ) -> tuple[Any, list[str]]:
        if self.name is not None and isinstance(given := opts.get(self.name), list):
            if len(set(given)) > 1:
                warn(f"only the last {self.opts[0]} is used; to use all the values, list them in one {self.opts[0]}")
            opts = {**opts, self.name: given[-1]}
        return super().handle_parse_result(ctx, opts, args)


config_option: Final = click.option(
    "--config",
    "config_path",
    required=True,
    envvar="PAXOSKV_CONFIG",
    type=UserPath(dir_okay=False),
    help="Path of the cluster's cluster.toml.",
)
