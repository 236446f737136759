"""`paxoskv check`: output and exit codes."""

import json
from pathlib import Path

import pytest
from click.testing import CliRunner

from paxoskv.cli import main

PUT = '{"client": 1, "kind": "put", "key": "x", "value": "a", "start": 0, "finish": 1}\n'
STALE = '{"client": 2, "kind": "get", "key": "x", "start": 2, "finish": 3, "result": null}\n'
FRESH = '{"client": 2, "kind": "get", "key": "x", "start": 2, "finish": 3, "result": "a"}\n'


@pytest.mark.parametrize(("text", "code"), [(PUT + FRESH, 0), (PUT + STALE, 1), (PUT + "{", 2)])
def test_the_exit_code_is_the_verdict(tmp_path: Path, text: str, code: int) -> None:
    path = tmp_path / "history.jsonl"
    path.write_text(text)
    assert CliRunner().invoke(main, ["check", str(path)]).exit_code == code
    assert CliRunner().invoke(main, ["check", "-"], input=text).exit_code == code


@pytest.mark.parametrize(("separator", "unit"), [("\n", "line"), (" ", "entry")])
def test_the_proof_of_a_jepsen_history_says_what_its_numbers_count(separator: str, unit: str) -> None:
    calls = [("write", 1), ("write", 2), ("read", 1)]
    entries = [f":type :{type_}, :f :{f}, :value {value}" for f, value in calls for type_ in ("invoke", "ok")]
    text = separator.join(f"{{:process 0, :time {time}, {entry}}}" for time, entry in enumerate(entries))
    lines = CliRunner().invoke(main, ["check", "-"], input=text).stdout.splitlines()
    assert [line.split(":")[0].strip() for line in lines[2:5]] == [f"{unit} {number}" for number in (1, 3, 5)]


def test_the_proof_of_a_stale_read_is_listed_earliest_first_with_its_lines() -> None:
    newer = '{"client": 3, "kind": "put", "key": "x", "value": "b", "start": 1.25, "finish": 1.5}\n'
    assert CliRunner().invoke(main, ["check", "-"], input=PUT + FRESH + newer).stdout.splitlines()[1:5] == [
        "    calls that prove it, earliest first:",
        '      line 1: put "a" by client 1 (0.000 to 1.000 s) succeeded',
        '      line 3: put "b" by client 3 (1.250 to 1.500 s) succeeded',
        '      line 2: get by client 2 (2.000 to 3.000 s) returned "a"',
    ]
    [key] = json.loads(CliRunner().invoke(main, ["check", "--json", "-"], input=PUT + FRESH + newer).stdout)["keys"]
    assert key["witness"][0]["kind"] == "get", "JSON still begins with the call that the sentence is about"


def test_only_the_json_names_the_method_that_found_a_violation() -> None:
    [key] = json.loads(CliRunner().invoke(main, ["check", "--json", "-"], input=PUT + STALE).stdout)["keys"]
    text = CliRunner().invoke(main, ["check", "-"], input=PUT + STALE).stdout
    assert text.startswith(f'"x": {key["sentence"]}')
    assert (key["way"] in text, key["why"] in text) == (False, False)


def test_a_narrow_terminal_does_not_truncate_keys() -> None:
    history = (PUT + FRESH).replace('"x"', '"users/of/the/first/kind/#"')
    assert "#" in CliRunner().invoke(main, ["check", "-"], input=history, env={"COLUMNS": "40"}).output


def test_an_exhausted_budget_gives_an_unknown_verdict() -> None:
    # A repeated value does not identify its writer.
    twice = PUT + PUT.replace('client": 1', 'client": 3') + PUT.replace('"a"', '"b"') + FRESH
    assert CliRunner().invoke(main, ["check", "-"], input=twice).exit_code == 0
    result = CliRunner().invoke(main, ["check", "--budget", "1", "-"], input=twice)
    assert result.exit_code == 3
    assert "budget of 1 states" in result.output


def test_a_history_without_responses_proves_nothing(tmp_path: Path) -> None:
    lost = PUT.replace('"finish": 1', '"finish": null, "outcome": "unknown"')
    report = tmp_path / "report.html"
    result = CliRunner().invoke(main, ["check", "-", "--html", str(report)], input=lost * 2)
    assert "<title>Unknown" in report.read_text()
    assert result.exit_code == 3
    assert result.output.endswith("unknown: none of the 2 calls was answered, so the history proves nothing\n")
    assert json.loads(CliRunner().invoke(main, ["check", "--json", "-"], input=lost).stdout)["verdict"] == "unknown"


def test_the_initial_value_may_be_any_bytes() -> None:
    """Arguments that are not UTF-8 arrive as surrogate escapes."""
    call = PUT.replace('"put"', '"cas"').replace('"start"', '"expected_base64": "/w==", "start"')
    assert CliRunner().invoke(main, ["check", "--initial", "\udcff", "-"], input=call).exit_code == 0
    assert CliRunner().invoke(main, ["check", "--initial", "x", "-"], input=call).exit_code == 1


def test_at_most_twenty_violations_are_printed() -> None:
    wrong = "".join([(PUT + STALE).replace('"x"', f'"x{number}"') for number in range(30)])
    result = CliRunner().invoke(main, ["check", "-"], input=wrong)
    assert result.output.count("Get by client 2") == 20
    assert "10 more keys" in result.output


def test_a_violation_has_an_explanation_and_a_witness() -> None:
    result = CliRunner().invoke(main, ["check", "-"], input=PUT + STALE)
    assert "Get by client 2" in result.output
    assert "NOT linearizable" in result.output


def test_json_output_is_one_object() -> None:
    found = json.loads(CliRunner().invoke(main, ["check", "--json", "-"], input=PUT + STALE).stdout)
    assert found["verdict"] == "illegal"
    assert found["operations"] == 2


def test_the_linearization_is_written_to_a_file(tmp_path: Path) -> None:
    target = tmp_path / "order.jsonl"
    result = CliRunner().invoke(main, ["check", "--linearization", str(target), "-"], input=PUT + FRESH)
    assert result.exit_code == 0
    assert [json.loads(line)["number"] for line in target.read_text().splitlines()] == [1, 2]


def test_a_parse_error_names_the_line_and_the_expected_input() -> None:
    result = CliRunner().invoke(main, ["check", "-"], input=PUT + '{"client": 1, "kind": "putt", "start": 0}\n')
    assert result.exit_code == 2
    assert "line 2" in result.output
    assert "expected one of get, put" in result.output


def test_two_outputs_cannot_share_a_path(tmp_path: Path) -> None:
    target = tmp_path / "one"
    arguments = ["check", "-", "--html", str(target), "--linearization", str(target)]
    done = CliRunner().invoke(main, arguments, input=PUT + FRESH)
    assert done.exit_code == 2
    assert not target.exists()


def test_an_environment_variable_selects_json_output() -> None:
    done = CliRunner().invoke(main, ["check", "-"], input=PUT + FRESH, env={"PAXOSKV_JSON": "1"})
    assert json.loads(done.stdout)["verdict"] == "ok"


@pytest.mark.parametrize("option", ["--html", "--linearization"])
def test_an_output_cannot_overwrite_the_history(tmp_path: Path, option: str) -> None:
    history = tmp_path / "history.jsonl"
    history.write_text("")
    done = CliRunner().invoke(main, ["check", str(history), option, str(history)])
    assert done.exit_code == 2
    assert history.read_text() == ""
