"""`paxoskv film`: output files and errors."""

import json
from pathlib import Path

import pytest
from click.testing import CliRunner, Result

from paxoskv.cli import main

BEGIN = '{"t":0,"e":"begin","version":1,"source":"simulation","mode":"paxos","nodes":[1,2,3]}\n'


def call(*arguments: str | Path) -> Result:
    return CliRunner().invoke(main, [*map(str, arguments)], prog_name="paxoskv")


@pytest.mark.parametrize("mode", ["paxos", "raft", "both"])
def test_a_scenario_becomes_one_file(tmp_path: Path, mode: str) -> None:
    html = tmp_path / "film.html"
    done = call("film", "--scenario", "duel", "--mode", mode, "--html", html, "--json")
    assert done.exit_code == 0, done.output
    summary = json.loads(done.stdout)
    assert [film["mode"] for film in summary["films"]] == (["paxos", "raft"] if mode == "both" else [mode])
    assert summary["bytes"] == html.stat().st_size
    text = html.read_text(encoding="utf-8")
    assert "src=" not in text.replace("img-src", "").replace("script-src", "").replace("style-src", "")
    assert "Concurrent writes to one key" in text


def test_list_describes_each_scenario() -> None:
    done = call("film", "--list")
    names = ["duel", "takeover", "minority", "lost-ack", "hot-key", "one-round"]
    assert [line.split()[0] for line in done.stdout.splitlines()[: len(names)]] == names
    assert [each["name"] for each in json.loads(call("film", "--list", "--json").stdout)["scenarios"]] == names


def test_the_film_is_not_written_over_its_trace(tmp_path: Path) -> None:
    trace = tmp_path / "17.jsonl"
    trace.write_text(BEGIN)
    done = call("film", trace, "--html", trace)
    assert done.exit_code == 2
    assert "is also the input file" in " ".join(done.stderr.split())
    assert trace.read_text() == BEGIN


def test_a_simulated_trace_becomes_a_film(tmp_path: Path) -> None:
    trace, html = tmp_path / "17.jsonl", tmp_path / "17.html"
    assert call("simulate", "--seeds", "17", "--ops", "40", "--trace", trace).exit_code == 0
    done = call("film", trace, "--html", html)
    assert done.exit_code == 0, done.output
    assert "events in paxos mode" in done.stdout
    cut = call("film", trace, trace, "--html", html, "--to", "0.01", "--key", "a", "--json")
    films = json.loads(cut.stdout)["films"]
    assert len(films) == 2
    assert 0 < films[0]["events"] < 500
    short = call("film", trace, "--html", html, "--events-max", "50")
    assert "are omitted" in short.stderr


@pytest.mark.parametrize(
    ("arguments", "words"),
    [
        ((), "give trace files, or --scenario"),
        (("--scenario", "duel", "trace.jsonl"), "give trace files, or --scenario"),
        (("--scenario", "ballet"), "no scenario 'ballet'"),
        (("none.jsonl",), "there is no file none.jsonl"),
        (("foreign.txt",), "foreign.txt, line 1:"),
        (("torn.jsonl",), "torn.jsonl, line 2:"),
        (("other.jsonl",), "trace version 9"),
        (("trace.jsonl", "--mode", "raft"), "--mode applies only to --scenario"),
        (("--scenario", "duel", "--events-max", "9"), "--events-max applies only to traces"),
        (("trace.jsonl", "--from", "5", "--to", "4"), "not before --to 4"),
        (("trace.jsonl", "--from", "100"), "within --from 100"),
        (("--scenario", "duel", "--from", "1e9"), "within --from 1e+09"),
        (("--scenario", "duel", "--key", "nope"), "key 'nope'"),
        (("trace.jsonl", "trace.jsonl", "copy.jsonl"), "give fewer traces"),
        (("trace.jsonl", "--html", "nowhere/film.html"), "there is no directory"),
        (("trace.jsonl", "--html", "-"), "not to standard output"),
        (("trace.jsonl", "--html", "."), "is a directory"),
    ],
)
def test_invalid_input_gets_a_clear_error(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, arguments: tuple[str, ...], words: str
) -> None:
    monkeypatch.chdir(tmp_path)
    crash = '{"t":1,"e":"crash","node":1}\n'
    Path("trace.jsonl").write_text(BEGIN + crash)
    Path("copy.jsonl").write_text(BEGIN + crash)
    Path("foreign.txt").write_text("Dear Sir\n")
    Path("torn.jsonl").write_text(BEGIN + "{\n" + crash)
    Path("other.jsonl").write_text(BEGIN.replace('"version":1', '"version":9'))
    done = call("film", *arguments)
    assert done.exit_code == 2
    assert words in " ".join(done.output.split())
    assert not Path("film.html").exists()


def test_a_full_disk_error_names_the_output(tmp_path: Path) -> None:
    done = call("film", "--scenario", "duel", "--html", "/dev/full", "--json")
    assert done.exit_code == 2
    assert "No space left" in json.loads(done.stdout)["message"]


def test_the_traces_of_one_cluster_make_one_film(tmp_path: Path) -> None:
    def begin(node: int, cluster: str) -> str:
        fields = {"version": 1, "source": "live", "mode": "paxos", "cluster": cluster, "nodes": [1, 2, 3], "node": node}
        line = json.dumps({"t": 5.0, "e": "begin", **fields, "incarnation": 1})
        return line + "\n" + json.dumps({"t": 5.0 + node, "e": "start", "node": node, "incarnation": 1}) + "\n"

    paths = []
    for node, cluster in ((1, "left"), (2, "left"), (1, "right")):
        path = tmp_path / f"{cluster}-{node}.jsonl"
        path.write_text(begin(node, cluster))
        paths.append(path)
    done = call("film", *paths, "--html", tmp_path / "film.html", "--json")
    assert [film["events"] for film in json.loads(done.stdout)["films"]] == [2, 1]
