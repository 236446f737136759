"""Released names, arguments, commands, flags and environment variables still exist."""

import subprocess

import pytest

from compat.release import DATA, command


@pytest.mark.interpreted
def test_the_released_interface_is_kept():
    current = set(subprocess.check_output(command("list_interface"), text=True).splitlines())
    assert [line for line in (DATA / "interface.txt").read_text().splitlines() if line not in current] == []


def test_the_recorded_interface_is_that_of_the_release(release):
    assert release.run(command("list_interface")) == (DATA / "interface.txt").read_text()
