"""Released names, arguments, commands, flags, variables, JSON keys, routes and metrics still exist."""

import subprocess

import click
import pytest
from harness.processes import running_cluster

from compat.release import COMMITS, DATA, MODES, command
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
    """Return whether a command or function now requires only the first few of the parameters that it required."""
    name, found, required = line.partition(" requires ")
    names = required.strip("()").split(", ")
    return bool(found) and any(f"{name} requires ({', '.join(names[:end])})" in current for end in range(len(names)))


def has_gained_a_default(line, current):
    """Return whether a required parameter has kept its name and position, and is now optional."""
    start, found, position = line.rpartition(" at ")
    if not found:  # A keyword-only parameter has no position.
        return " takes " in line and any(each.startswith(f"{line}=") for each in current)
    return any(each.startswith(f"{start}=") and each.endswith(f" at {position}") for each in current)


@pytest.fixture(scope="module")
def current():
    return set(subprocess.check_output(command("list_interface"), text=True).splitlines())


@pytest.mark.interpreted
@pytest.mark.parametrize("commit", COMMITS)
def test_the_released_interface_is_kept(commit, current):
    released = (DATA / commit / "interface.txt").read_text().splitlines()
    changed = [line for line in released if line not in current and not has_gained_a_default(line, current)]
    assert [line for line in changed if not is_accepted_value(line) and not is_relaxed_requirement(line, current)] == []


@pytest.mark.parametrize("commit", COMMITS)
def test_the_recorded_interface_is_that_of_the_release(commit, release):
    assert release.run(command("list_interface")) == (DATA / commit / "interface.txt").read_text()


@pytest.mark.parametrize("mode", MODES)
def test_released_json_keys_exit_codes_routes_metrics_and_redis_commands_are_kept(tmp_path, mode):
    with running_cluster(tmp_path, mode=mode, http=True) as cluster:
        found = subprocess.check_output(command("list_outputs", cluster.config.path), text=True).splitlines()
    for commit in COMMITS[1:]:  # The first release has no such list.
        released = (DATA / commit / f"{mode}-outputs.txt").read_text().splitlines()
        assert [line for line in released if line not in found] == [], commit
