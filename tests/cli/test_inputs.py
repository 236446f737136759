"""Input as people type it is accepted if it is unambiguous, and otherwise gets a warning or advice."""

import os

import click
import pytest
from harness.cli_reference import commands

from paxoskv.cli import Seconds, main
from paxoskv.cli.data.keys import get
from paxoskv.cli.params import FilePath, InputFile, ListOption, UserPath


def parameters():
    return [(name, parameter) for name, command in commands() for parameter in command.params]


def test_every_duration_takes_a_unit():
    durations = [each for _, each in parameters() if each.metavar in ("SECONDS", "TIME") or each.name == "seconds"]
    assert {each.type.convert("1.5m", None, None) for each in durations} == {90}


@pytest.mark.parametrize(("text", "reason"), [("5 sec", "such as 30s"), ("0s", "range"), ("inf", "finite")])
def test_a_bad_duration_is_refused(text, reason):
    with pytest.raises(click.BadParameter, match=reason):
        Seconds(0, min_open=True).convert(text, None, None)


def test_every_path_is_expanded(monkeypatch):
    paths = [each.type for _, each in parameters() if isinstance(each.type, click.Path | click.File)]
    assert {type(each) for each in paths} == {UserPath, FilePath, InputFile}
    monkeypatch.setenv("HOME", "/home/ada")
    monkeypatch.setenv("PAXOSKV_TLS_CA", "")
    get.make_context("get", ["k", "--tls-ca=~/ca.crt"], **main.context_settings)
    assert os.environ["PAXOSKV_TLS_CA"] == "/home/ada/ca.crt"
    for name in ("./-", "db$nightly.backup", "x$HOME"):
        assert FilePath(path_type=str).convert(name, None, None) == name


def test_the_last_list_counts_with_a_warning(paxoskv, endpoints):
    lists = [each for _, each in parameters() if (each.metavar or "").endswith(",...")]
    assert {type(each) for each in lists} == {ListOption}
    done = paxoskv("put", "k", "v", "--endpoints", "unused", f"--endpoints={endpoints}")
    assert (done.exit_code, "only the last --endpoints" in done.stderr) == (0, True)
    assert paxoskv("put", "k", "v", "--endpoints", endpoints, "--endpoints", endpoints).stderr == ""


@pytest.mark.parametrize("command", [["put"], ["swap"], ["append"], ["cas", "--absent"]])
def test_a_file_reference_is_stored_with_a_warning(paxoskv, kv, tmp_path, command):
    for value, warns in ((f"@{tmp_path}", True), ("@-", True), ("@ada", False)):
        kv.delete("k")
        done = paxoskv(*command, "k", value)
        assert (kv.get("k").value, "itself" in done.stderr) == (value.encode(), warns)
    done = paxoskv(*command, "k", stdin=b"v")
    assert (done.exit_code, "give - in its place" in done.stderr) == (2, True)


@pytest.mark.parametrize(
    ("arguments", "code", "output"),
    [
        (["p/", "--start", "p/2"], 0, "p/2\np/3\n"),
        (["p/", "--after", "p/1", "--limit", "1"], 0, "p/2\n"),
        (["p/", "--after", "p/3"], 1, ""),
        (["--start", "p/3", "--end", "q/2"], 0, "p/3\nq/1\n"),
        (["--start", "q", "--end", "p"], 1, ""),
        (["p/", "--count"], 0, "3\n"),
        (["p/", "--count", "--end", "p/1", "--json"], 1, '{"count": 0}\n'),
        (["--start", "a", "--after", "a"], 2, ""),
    ],
)
def test_a_scan_pages_and_counts_within_its_prefix(paxoskv, kv, arguments, code, output):
    kv.put_many(dict.fromkeys(["p/1", "p/2", "p/3", "q/1"], "v"))
    done = paxoskv("scan", "--keys-only", *arguments)
    assert (done.exit_code, done.stdout, "warning" in done.stderr) == (code, output, False)


def test_a_bound_without_the_prefix_gets_a_warning(paxoskv):
    assert "takes a whole key" in paxoskv("scan", "p/", "--after", "2").stderr
