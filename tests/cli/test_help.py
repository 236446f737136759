"""Help output: every command has an example, every option has a description, and all fit in 80 columns."""

import subprocess
import sys

import click
import pytest
from click.testing import CliRunner

from paxoskv.cli import format_command, main

COMMANDS = main.list_commands(click.Context(main))
# Full command names, with each group replaced by its subcommands.
FULL_NAMES = [
    " ".join([name, *part])
    for name in COMMANDS
    for found in [main.get_command(click.Context(main), name)]
    for part in ([[sub] for sub in found.commands] if isinstance(found, click.Group) else [[]])
]


def help_of(*command: str) -> str:
    result = CliRunner().invoke(main, [*command, "--help"], prog_name="paxoskv", env={"COLUMNS": "80"})
    assert result.exit_code == 0
    return result.stdout


def command(name: str) -> click.Command:
    found: click.Command = main
    for part in name.split():
        assert isinstance(found, click.Group)
        inner = found.get_command(click.Context(found), part)
        assert inner is not None
        found = inner
    return found


@pytest.mark.parametrize("name", FULL_NAMES)
def test_help_has_an_example_of_the_command(name: str) -> None:
    _, _, examples = help_of(*name.split()).partition("Examples:\n")
    assert f"paxoskv {name}" in examples


@pytest.mark.parametrize("names", [[], *([name] for name in COMMANDS), *(name.split() for name in FULL_NAMES)])
def test_help_fits_80_columns(names: list[str]) -> None:
    assert [line for line in help_of(*names).splitlines() if len(line) > 80] == []


@pytest.mark.parametrize("name", FULL_NAMES)
def test_every_option_has_a_description(name: str) -> None:
    for parameter in command(name).params:
        if isinstance(parameter, click.Option) and not parameter.hidden:
            assert parameter.help, parameter.opts


@pytest.mark.parametrize("name", FULL_NAMES)
def test_help_shows_no_range_for_unbounded_options(name: str) -> None:
    """Click would print such a range as x<=None."""
    assert "None" not in help_of(*name.split())


@pytest.mark.parametrize("name", FULL_NAMES)
def test_every_command_has_a_json_option(name: str) -> None:
    assert "--json" in {name for parameter in command(name).params for name in parameter.opts}


def test_top_level_help_lists_each_commands_own_summary_and_the_exit_codes() -> None:
    text = help_of()
    for name in COMMANDS:
        (line,) = [line for line in text.splitlines() if line.startswith(f"  {name} ")]
        assert line.split(maxsplit=1) == [name, command(name).short_help]
        assert line.endswith(".")
    for code in (0, 1, 2, 3, 4):
        assert f"\n      {code}    " in text
    assert "PAXOSKV_ENDPOINTS" in text


def test_dash_h_or_no_arguments_prints_help() -> None:
    assert CliRunner().invoke(main, ["get", "-h"]).exit_code == 0
    assert "Read and write keys:" in CliRunner().invoke(main, []).output


def test_suggested_commands_can_be_run(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "argv", ["/site-packages/paxoskv/__main__.py"])
    line = format_command("--version")
    assert subprocess.check_output(line, shell=True, text=True).startswith("paxoskv, version ")
    monkeypatch.setattr(sys, "argv", ["some where/paxoskv"])
    assert format_command("get", "a key").endswith("/some where/paxoskv' get 'a key'")
