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


class Keyword(click.Choice[str]):
    """One of a fixed set of words, ignoring case and surrounding whitespace."""

    def __init__(self, choices: Iterable[str], aliases: Mapping[str, str] | None = None) -> None:
        super().__init__(choices)
        self._aliases = aliases or {}

    def normalize_choice(self, choice: object, ctx: click.Context | None) -> str:
        word = str(choice).strip().lower()
        return self._aliases.get(word, word)


def expand(value: str | os.PathLike[str], param: click.Parameter | None, ctx: click.Context | None) -> Path:
    """Expand `~` and `$VARIABLE`. Shells leave `--dir=~/kv` as it is."""
    # Imported here, so that a key command without a path loads nothing of the server.
    from paxoskv.server.lifecycle.paths import expand_path

    try:
        path, warning = expand_path(os.fspath(value))
    except ValueError as error:
        raise click.BadParameter(f"{value!r}: {error}", ctx, param) from None
    if warning:
        warn(warning)
    return path


class UserPath(click.Path):
    """A path that is expanded. The options are those of `click.Path`."""

    def __init__(self, **options: Any) -> None:
        super().__init__(**{"path_type": Path, **options})

    def convert(self, value: str | os.PathLike[str], param: click.Parameter | None, ctx: click.Context | None) -> Any:
        return super().convert(_expand_to_text(value, param, ctx), param, ctx)


class InputFile(click.File):
    """A binary file to read, whose path is expanded, or - for standard input."""

    def __init__(self) -> None:
        super().__init__("rb")

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        return super().convert(_expand_to_text(value, param, ctx) if isinstance(value, str) else value, param, ctx)


def _expand_to_text(value: str | os.PathLike[str], param: click.Parameter | None, ctx: click.Context | None) -> str:
    """Keep the spelling of a path that needs no expansion. Reports repeat it, and ./- is not standard input."""
    path = expand(value, param, ctx)
    return os.fspath(value if path == Path(value) else path)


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
