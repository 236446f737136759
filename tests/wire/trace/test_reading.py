"""Invalid traces are rejected with the line number and what was expected."""

from pathlib import Path

import pytest

from paxoskv.wire.trace import reading
from paxoskv.wire.trace.reading import NotATrace

BEGIN = '{"t":0,"e":"begin","version":1,"source":"simulation","mode":"paxos","nodes":[1,2,3]}\n'
START = '{"t":0.5,"e":"start","node":1,"incarnation":1}\n'


def read(text: str) -> list[reading.Event]:
    return list(reading.parse(text.splitlines(keepends=True), "here"))


def error_message(text: str) -> str:
    with pytest.raises(NotATrace) as caught:
        read(text)
    return str(caught.value)


def test_unknown_events_are_skipped() -> None:
    events = read(BEGIN + '{"t":0.1,"e":"sneeze","node":1}\n\n' + START)
    assert [event["e"] for event in events] == ["begin", "start"]


@pytest.mark.parametrize(
    ("text", "words"),
    [
        ("", ["here is empty", '"e":"begin"']),
        ("\n\n", ["here is empty"]),
        ("root:x:0:0\n", ["line 1", "expected one JSON object, found root:x:0:0", "paxoskv simulate --trace"]),
        ("[1,2]\n", ["line 1", "expected one JSON object, found [1, 2]"]),
        (START, ["line 1", '"e":"begin"']),
        ('{"process": 1, "type": "invoke"}\n', ["line 1", '"e":"begin"', "paxoskv simulate --trace"]),
        (BEGIN + "x" * 500 + "\n" + START, ["line 2", "expected one JSON object, found xxx", "..."]),
        (BEGIN + '{"t":1}\n', ["line 2", 'expected an event, with "e"']),
        (BEGIN + '{"t":"now","e":"start"}\n', ["line 2", '"t", the time in seconds']),
        (BEGIN + '{"t":1,"e":"start","node":true,"incarnation":1}\n', ["'node' of 'start'", "a whole number", "true"]),
        (BEGIN + '{"t":1,"e":"start","node":1}\n', ["'incarnation' of 'start'", "found nothing"]),
        (BEGIN + '{"t":NaN,"e":"start"}\n' + START, ["line 2", "expected one JSON object"]),
        (BEGIN + "[" * 100_000 + "\n" + START, ["line 2", "expected one JSON object"]),
        (BEGIN.replace("[1,2,3]", "[]"), ["line 1", "'nodes' of 'begin'", "found []"]),
        (BEGIN.replace("[1,2,3]", '["a"]'), ["line 1", "'nodes' of 'begin'", '["a"]']),
        (BEGIN.replace('"version":1', '"version":7'), ["line 1", "version 7", "reads version 1"]),
    ],
)
def test_invalid_input_gets_a_specific_error(text: str, words: list[str]) -> None:
    message = error_message(text)
    for word in words:
        assert word in message
    assert len(message) < 400


def test_truncated_final_line_is_ignored() -> None:
    """The writer was killed in the middle of a line."""
    assert [event["e"] for event in read(BEGIN + START + START[:20])] == ["begin", "start"]
    # A truncated line elsewhere is an error.
    assert "line 2" in error_message(BEGIN + START[:20] + "\n" + START)


def test_missing_files_and_directories_are_rejected(tmp_path: Path) -> None:
    for path, words in ((tmp_path / "none.jsonl", "there is no file"), (tmp_path, "is a directory")):
        with pytest.raises(NotATrace, match=words):
            list(reading.read(path))


def test_progress_is_reported_for_long_files() -> None:
    progress: list[int] = []
    list(reading.parse([BEGIN, *[START] * 25_000], "here", progress.append))
    assert progress == [10_000, 20_000]
