"""In every kind of report an operation can be found, and a laptop's window of 1366 by 625 is enough to see it."""

import io
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from harness.browser import Page, page_or_skip

from check.large import large_history
from check.model.histories import history_of, sequence
from check.report.examples import HOSTILE
from check.transactions.test_report import report_of, ring
from paxoskv.check import Fault, History, ModelHistory, Operation, check, read, write_html
from paxoskv.check.models import Queue, Set

Show = Callable[..., None]

WIDTH, HEIGHT = 1366, 625
# Resolves when the key-value report has unpacked and painted what it was asked for. The other reports need no wait.
SETTLED = """new Promise((done) => {
  const isBusy = () => typeof timeline === "object" && timeline.draw &&
    (search.isMoving || timeline.scheduled || (!chosenColumns && report.keys[chosen]?.chunk !== undefined));
  const wait = () => (isBusy() ? setTimeout(wait, 2) : done());
  wait();
})"""
MARKUP = '"><img src=x onerror=alert(1)>(.*['


@pytest.fixture(scope="module")
def page(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Page]:
    with page_or_skip(tmp_path_factory.mktemp("profile")) as opened:
        opened.size(WIDTH, HEIGHT)
        yield opened


@pytest.fixture
def show(page: Page, tmp_path: Path) -> Iterator[Show]:
    def open_report(history: Any, result: Any = None, **options: Any) -> None:
        write_html(tmp_path / "report.html", history, check(history) if result is None else result, **options)
        page.open(tmp_path / "report.html")
        page.run(SETTLED)

    page.complaints.clear()
    yield open_report
    assert page.complaints == []


def type_query(page: Page, query: str) -> str:
    """Replace the text in the search box, and return what the page says about the matches."""
    page.run("byId('search').focus(); byId('search').select()")
    page.call("Input.insertText", text=query)
    return text(page, "matches")


def enter(page: Page, shift: bool = False) -> None:
    page.key("Enter", shift)
    page.run(SETTLED)


def text(page: Page, element: str) -> str:
    return str(page.run(f"byId('{element}').innerText"))


def pinned_number(page: Page) -> int:
    assert page.run("!byId('tip').hidden && byId('tip').className") == "pinned"
    return int(page.run("timeline.columns.numbers[timeline.pinnedRow]"))


def is_uncovered(page: Page, point: str, selector: str) -> bool:
    """Whether the element at a point of the window is, or is inside, the one that the selector names."""
    return bool(page.run(f"document.elementFromPoint(...{point})?.closest('{selector}')?.isConnected"))


PINNED_BAR = """(() => {
  const box = timeline.canvas.getBoundingClientRect();
  const [left, right] = timeline.extent(timeline.pinnedRow);
  const y = (timeline.laneOfRow[timeline.pinnedRow] + 0.5) * timeline.laneHeight - timeline.scroll;
  return [box.left + (left + right) / 2, y > 0 && y < timeline.lanesHeight ? box.top + timeline.lanesTop + y : -1];
})()"""
FOUND_ROW = """(() => {
  const box = document.querySelector(".found").getBoundingClientRect();
  return [box.left + 5, box.top + box.height / 2];
})()"""


def calls(process: int | str, function: str, argument: Any, result: Any) -> str:
    return "".join(
        f"{{:process {process}, :type :{kind}, :f :{function}, :value {value}}}\n"
        for kind, value in (("invoke", argument), ("ok", result))
    )


# The key-value report.

FRUIT = (
    Operation(11, "Ann", "get", b"k", 0, 1, "ok"),
    Operation(12, 7, "put", b"k", 2, 3, "ok", b"Red apple"),
    Operation(13, "Ann", "get", b"k", 4, 5, "ok", None, None, b"Red apple"),
    Operation(14, 17, "cas", b"k", 6, 7, "ok", b"7", b"Red apple"),
    Operation(15, "Ann", "put", b"k", 8, 9, "ok", b"170"),
    Operation(1016, 7, "put", b"k", 10, None, "unknown", b"client 7"),
)


def test_enter_pins_each_operation_of_a_kind_value_client_or_line_in_order(page: Page, show: Show) -> None:
    show(History(FRUIT))
    for query, expected in {
        "put": [12, 15, 1016],
        "read": [11, 13],
        "APPLE": [12, 13, 14],
        'get "red apple"': [13],
        "7": [12, 14, 15, 1016],
        '"170"': [15],
        '"7"': [14, 1016],
        '"client 7"': [1016],
        "nothing": [11],
        "ann": [11, 13, 15],
        "client 7": [12, 1016],
        "client ann put": [15],
        "13": [13],
        "line 1,016": [1016],
        "entry 12": [12],
    }.items():
        assert type_query(page, query).startswith(f"{len(expected)} match"), query
        for position, number in enumerate([*expected, expected[0]]):
            enter(page)
            assert pinned_number(page) == number, query
            assert text(page, "matches").startswith(f"{position % len(expected) + 1} of {len(expected)} ")
            assert is_uncovered(page, PINNED_BAR, "#timeline"), query
        enter(page, shift=True)
        assert pinned_number(page) == expected[-1], query
    assert '"Red apple"' in text(page, "tip")
    for query in ("pear", "line 7", "client 1", '"17"', "client 7 get"):
        assert type_query(page, query) == "No operation matches.", query
    page.key("Escape")
    assert page.run("byId('tip').hidden && timeline.pinnedRow === null")


def test_a_call_in_a_file_without_timestamps_is_found_by_either_of_its_lines(page: Page, show: Show) -> None:
    show(read(io.BytesIO("".join(calls(0, "write", value, value) for value in (50, 60, 70)).encode())))
    for query in ("line 3", "line 4", '"60"'):
        assert type_query(page, query) == "1 match"
        enter(page)
        assert "line\n3" in text(page, "tip")


def three_keys() -> History:
    values = {b"a": b"plum", b"b": b"fig", b"cart": b"plum"}
    return History(Operation(at, 1, "put", key, at, at + 1, "ok", values[key]) for at, key in enumerate(values, 1))


def test_enter_goes_on_to_other_keys_and_still_opens_a_key_by_name(page: Page, show: Show) -> None:
    show(three_keys())
    for query, keys in {"plum": ["a", "cart", "a"], "line 2": ["b", "b"], "car": ["cart"], "kiwi": ["cart"]}.items():
        type_query(page, query)
        for key in keys:
            enter(page)
            assert text(page, "key-name") == key, query
    assert text(page, "matches") == "No operation matches."
    assert page.run("document.querySelectorAll('.key').length") == 3, "text that names no key hides none"
    page.key("ArrowDown")
    assert text(page, "key-name") == "a"


def test_a_shortened_report_does_not_claim_that_the_history_has_no_match(page: Page, show: Show) -> None:
    show(three_keys(), operations_max=1)
    type_query(page, "fig")
    enter(page)
    assert text(page, "matches") == "No match among the 1 of 3 operations in this report."


@pytest.mark.parametrize("padding", [b"x", b"\xff"], ids=["text", "binary"])
def test_a_search_says_that_it_saw_only_part_of_a_long_value(page: Page, show: Show, padding: bytes) -> None:
    show(History([Operation(1, 1, "put", b"k", 0, 1, "ok", b"needle".center(200_000, padding))]))
    assert type_query(page, "needle") == "No match. Long values were searched only in part."


def test_values_and_queries_stay_text(page: Page, show: Show) -> None:
    values = (MARKUP.encode(), *HOSTILE)
    show(History(Operation(at, MARKUP, "put", b"k", at, at + 0.5, "ok", value) for at, value in enumerate(values)))
    for query, number in ((MARKUP, 0), ("</script><script>", 1), ("0xfffe", 5), ("\\u{202e}", 7)):
        assert type_query(page, query) == "1 match"
        enter(page)
        assert pinned_number(page) == number
        assert query in text(page, "tip")
    assert page.run("document.querySelectorAll('img, #tip script').length") == 0


def test_a_search_of_100_000_operations_formats_no_value_twice_and_adds_no_elements(page: Page, show: Show) -> None:
    history = large_history(100_000, 64, 1, versions=True, unknown=0.001)
    show(history)
    elements = page.run("document.querySelectorAll('*').length")
    type_query(page, "1")
    page.run("formatted = 0; { const plain = quoted; quoted = (...all) => ((formatted += 1), plain(...all)); }")
    puts = sum(each.kind == "put" and each.client == 63 for each in history)
    assert type_query(page, "put client 63") == f"{puts:,} matches"
    assert page.run("formatted") < 10
    last = max(each.number for each in history)
    assert type_query(page, f"line {last}") == "1 match"
    enter(page)
    assert pinned_number(page) == last
    assert is_uncovered(page, PINNED_BAR, "#timeline")
    assert page.run("document.querySelectorAll('*').length") < elements + 50


def long_proof(clients: int) -> History:
    """A proof of five calls, a fault, and `clients` other clients, numbered from 5."""
    lines = "".join(calls(5 + at % clients, "write", 7000 + at, 7000 + at) for at in range(100))
    lines += 2 * "{:process :nemesis, :type :info, :f :start-partition, :value nil}\n"
    writes = [calls(client, "write", client + 1, client + 1).splitlines(keepends=True) for client in (0, 1)]
    reads = "".join(calls(2, "read", "nil", value) for value in (1, 2, 1))
    return read(io.BytesIO((lines + writes[0][0] + writes[1][0] + reads + writes[0][1] + writes[1][1]).encode()))


@pytest.mark.parametrize("clients", [5, 60])
def test_a_long_proof_leaves_the_lanes_their_height_and_the_column_scrolls(
    page: Page, show: Show, clients: int
) -> None:
    show(long_proof(clients))
    assert page.run("timeline.witness.length") == 5
    assert page.run("timeline.lanesHeight") >= min(20 * (clients + 3), 240)
    hidden = "timeline.canvas.getBoundingClientRect().bottom - innerHeight + timeline.scrollMax - timeline.scroll"
    assert page.run(hidden) > 50
    page.mouse("mouseWheel", 300, HEIGHT - 20, deltaX=0, deltaY=2000)
    page.run("new Promise((done) => requestAnimationFrame(() => requestAnimationFrame(done)))")
    assert page.run(hidden) <= 1, "the last lane is in the window"
    for _ in range(10):
        page.key("ArrowUp")
    assert page.run("[byId('main').scrollTop, timeline.scroll]") == [0, 0]
    type_query(page, f"client {clients + 4}")
    enter(page)
    assert is_uncovered(page, PINNED_BAR, "#timeline")
    assert page.run("byId('tip').getBoundingClientRect().bottom") <= HEIGHT


def test_open_statistics_and_faults_fit_beside_the_timeline(page: Page, show: Show) -> None:
    history = History(FRUIT, [Fault("kill", at, at + 1, 1) for at in range(40)])
    history.warnings.append("A warning takes room too.")
    show(history)
    page.run("byId('faults').open = byId('statistics').open = true")
    assert page.run("document.documentElement.scrollHeight") == HEIGHT


# The reports that list operations as rows.


def queue_report() -> tuple[ModelHistory]:
    pairs = [call for at in range(700, 730) for call in (("enqueue", at, None), ("dequeue", None, at))]
    # A repeated element makes the checker search, so the report lists an order, with its first steps folded.
    operations = sequence(*pairs, *pairs[-2:], ("enqueue", MARKUP, None), ("dequeue", None, 6))
    operations = [replace(each, client=f"c{at % 4}") for at, each in enumerate(operations)]
    return (ModelHistory(Queue(), operations),)


def set_report() -> tuple[ModelHistory]:
    return (history_of(Set(), calls(3, "add", 41, 41) + calls(4, "add", 42, 42) + calls(5, "read", "nil", "#{42}")),)


@pytest.mark.parametrize(
    ("report", "queries"),
    [
        pytest.param(
            queue_report,
            {
                "701": (2, "enqueue(701)"),
                'dequeue "6"': (1, "dequeue() -> 6"),
                "client c1 700": (1, "dequeue() -> 700"),
                MARKUP: (1, MARKUP),
            },
            id="model",
        ),
        pytest.param(set_report, {"add 41": (1, "client 3"), "line 6": (1, "client 5")}, id="elements"),
        pytest.param(
            lambda: report_of(ring(40, lambda index: f"key{index}", MARKUP)),
            {
                '"key30"': (2, "31 by client 30"),
                "client 39": (1, 'read "key39"'),
                "line 4": (1, "T4 "),
                "T4 append": (1, "T4 "),
                "<img": (40, "<img src=x"),
            },
            id="transactions",
        ),
    ],
)
def test_enter_unfolds_and_pins_a_matching_row(
    page: Page, show: Show, report: Callable[[], tuple[Any, ...]], queries: dict[str, tuple[int, str]]
) -> None:
    show(*report())
    assert page.run("byId('search').getBoundingClientRect().bottom") <= HEIGHT
    for query, (count, details) in queries.items():
        assert type_query(page, query).startswith(f"{count} match"), query
        enter(page)
        assert details in text(page, "pinned"), query
        assert is_uncovered(page, FOUND_ROW, ".found"), query
        enter(page, shift=True)
        assert text(page, "matches").startswith(f"{count} of {count} ")
        assert page.run("document.querySelectorAll('.found').length") == 1
    assert type_query(page, "kiwi").startswith("No listed operation matches.")
    assert page.run("document.querySelectorAll('img, .found').length") == 0
    assert page.run("document.documentElement.scrollWidth") == WIDTH
