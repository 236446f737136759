"""Released names, arguments, commands, flags and environment variables still exist."""

import subprocess

import click
import pytest

from compat.release import DATA, command
from paxoskv.cli import main


def is_accepted_value(line):
    """Return whether an option still parses a released choice, even if it no longer lists its choices."""
    match line.split():
        case ["paxoskv", name, flag, "accepts", value]:
            subcommand = main.get_command(click.Context(main), name)
            [option] = [each for each in subcommand.params if flag in each.opts]
            option.process_value(click.Context(subcommand), value)  # Raises BadParameter otherwise.
            return True
    return False


def is_relaxed_requirement(line, current):
    """Return whether a command that required some parameters now requires none."""
    name, found, _ = line.partition(" requires ")
    return bool(found) and f"{name} requires ()" in current


@pytest.mark.interpreted
def test_the_released_interface_is_kept():
    current = set(subprocess.check_output(command("list_interface"), text=True).splitlines())
    released = (DATA / "interface.txt").read_text().splitlines()
    changed = [line for line in released if line not in current]
    assert [line for line in changed if not is_accepted_value(line) and not is_relaxed_requirement(line, current)] == []


def test_the_recorded_interface_is_that_of_the_release(release):
    assert release.run(command("list_interface")) == (DATA / "interface.txt").read_text()
