"""An unknown command or option fails with a hint at what was probably meant, and at nothing that does another thing."""

import itertools
import json
import re
from contextlib import nullcontext
from types import SimpleNamespace

import pytest
from click.testing import CliRunner

from paxoskv.cli import main, suggestions
from paxoskv.cli.data import keys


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
        ("gte", "get"),
        ("scam", "scan"),
        ("config add", "add-host"),
        ("zzz", None),
        ("restart", None),
        ("select", None),
        ("getdel", None),
    ],
)
def test_an_unknown_command_suggests_the_right_one(typed, meant):
    result = CliRunner().invoke(main, [*typed.split(), "--json"])
    expected = f"No such command '{typed.split()[-1]}'." + (f" Did you mean '{meant}'?" if meant else "")
    assert result.exit_code == 2
    assert expected in result.stderr
    assert json.loads(result.stdout)["message"] == expected


@pytest.mark.parametrize(
    ("typed", "advice"),
    [
        ("get a --prefix", "paxoskv scan PREFIX"),
        ("scan --prefix a", "as an argument"),
        ("SETNX a b", "--if-version 0"),
        ("put a b --nx", "--if-version 0"),
        ("setex a 3 b", "--ttl"),
        ("decr a", "incr KEY -1"),
        ("expireat a 1900000000", "takes a duration"),
        ("unlock a", "releases"),
        ("member add 127.0.0.1:1", "serve --join"),
        ("member move", "member list"),
    ],
)
def test_a_name_with_no_exact_counterpart_gets_advice_instead_of_another_name(typed, advice):
    result = CliRunner().invoke(main, [*typed.split(), "--json"])
    assert result.exit_code == 2
    assert advice in result.stderr
    assert advice in json.loads(result.stdout)["message"]
    assert "Did you mean" not in result.stderr


def test_advice_names_existing_commands_and_options():
    for line in re.findall(r"`paxoskv (.*?)`", " ".join(suggestions._ADVICE.values())):
        words = line.split()
        result = CliRunner().invoke(main, [*itertools.takewhile(re.compile("[a-z]+").fullmatch, words), "--help"])
        assert result.exit_code == 0, line
        assert all(word in result.stdout for word in words if word.startswith("--")), line


@pytest.mark.parametrize(
    ("typed", "meant"),
    [
        ("get a --endpoint", ["--endpoints"]),
        ("get a --jsno", ["--json"]),
        ("get a --cacert", ["--tls-ca"]),
        ("put a b --version", ["--if-version"]),
        ("import --prefix", ["--add-prefix"]),
        ("ttl a --prefix", []),
        ("put a b --prefix", []),
        ("delete a --from-key", []),
        ("status --cluster", []),
        ("cluster --insecure", []),
        ("serve --no-rejoin", []),
        ("serve --scripts", []),
    ],
)
def test_an_unknown_option_suggests_only_what_it_may_stand_for(typed, meant):
    result = CliRunner().invoke(main, typed.split())
    assert result.exit_code == 2
    assert re.findall(r"--[a-z-]+", result.stderr.partition("Did you mean")[2]) == meant


@pytest.mark.parametrize("command", ["scan", "scan --start a*", "delete --prefix"])
@pytest.mark.parametrize(("prefix", "is_pattern"), [("a*", True), ("a", False)])
def test_a_pattern_that_finds_nothing_is_told_that_it_is_a_prefix(monkeypatch, command, prefix, is_pattern):
    monkeypatch.setattr(keys, "_client", lambda options: nullcontext(SimpleNamespace(scan=lambda *_, **__: [])))
    monkeypatch.setattr(keys, "delete_prefix", lambda name, options: 0)
    result = CliRunner().invoke(main, [*command.split(), prefix])
    assert result.exit_code == 1
    assert ("a prefix, not a pattern" in result.stderr) == is_pattern


@pytest.mark.parametrize("option", ["--endpoints=127.0.0.1:1", "--json"])
def test_an_option_before_the_command_is_told_where_it_goes(option):
    result = CliRunner().invoke(main, [option, "get", "key"])
    assert result.exit_code == 2
    assert "options after its name" in result.stderr
