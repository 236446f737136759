"""An unknown command fails with the name of the one that was probably meant."""

import json

import pytest
from click.testing import CliRunner

from paxoskv.cli import main


@pytest.mark.parametrize(
    ("typed", "meant"),
    [
        ("set", "put"),
        ("SET", "put"),
        ("GET", "get"),
        ("del", "delete"),
        ("ls", "scan"),
        ("stauts", "status"),
        ("version", "--version"),
        ("member ls", "list"),
        ("user delete", "remove"),
        ("zzz", None),
    ],
)
def test_an_unknown_command_suggests_the_right_one(typed, meant):
    result = CliRunner().invoke(main, [*typed.split(), "--json"])
    expected = f"No such command '{typed.split()[-1]}'." + (f" Did you mean '{meant}'?" if meant else "")
    assert result.exit_code == 2
    assert expected in result.stderr
    assert json.loads(result.stdout)["message"] == expected


def test_an_option_before_the_command_is_told_where_it_goes():
    result = CliRunner().invoke(main, ["--endpoints=127.0.0.1:1", "get", "key"])
    assert result.exit_code == 2
    assert "options after its name" in result.stderr
