"""The command-line reference agrees with the help texts."""

import re

import click
from harness import cli_reference
from harness.manual import assert_generated, read_page

import paxoskv.cli
from paxoskv.cli import main, streams

PAGE = "docs/reference/cli.md"


def test_the_reference_matches_the_help_texts():
    assert_generated(PAGE, "commands", cli_reference.render())


def test_the_index_links_to_every_command():
    index = read_page(PAGE).partition("\n## ")[0]
    assert set(re.findall(r"\(#paxoskv-([a-z]+)", index)) == set(main.list_commands(click.Context(main)))


def test_the_page_and_the_help_list_every_exit_code():
    names = ("ABSENT_OR_CONFLICT", "BAD_USAGE", "DEFINITE_ERROR", "OUTCOME_UNKNOWN", "DEFECT", "INTERRUPTED")
    codes = {0, streams.IO_ERROR, streams.BROKEN_PIPE, *(getattr(paxoskv.cli, name) for name in names)}
    assert set(map(int, re.findall(r"^\| (\d+) \|", read_page(PAGE), re.M))) == codes
    assert set(map(int, re.findall(r"^ +(\d+)  ", main.epilog, re.M))) == codes


def test_no_placeholder_is_the_name_of_a_click_type():
    """Without a metavar, the help would show `--nodes INTEGER RANGE`."""
    for name, command in cli_reference.commands():
        for parameter in command.params:
            assert "RANGE" not in parameter.make_metavar(click.Context(command)), (name, parameter.opts)
