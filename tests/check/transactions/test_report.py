"""The report for transactions explains each anomaly, and its drawing is legible in a real browser."""

import html
import math
import re
from dataclasses import replace

import pytest
from harness.browser import page_or_skip

from check.transactions.examples import parse
from paxoskv.check import Fault, History, Verdict, check, check_transactions, write_html
from paxoskv.check.transactions.history import Literal, Transaction, TransactionHistory
from paxoskv.check.transactions.result import Anomaly, Edge, TransactionResult
from paxoskv.check.transactions.text import explain, show

KINDS = ("rw", "wr", "ww", "realtime")
MARKUP = "</title></svg><script>alert(1)</script>{{x}}\"&lt;'\0\x1b\u202e\ud800"


def ring(size, key=lambda index: index, value=1, steps=2, client=None):
    """Build a cycle in which transaction i reads key i, and appends to key i - 1 until it has `steps` steps."""
    transactions = tuple(
        Transaction(
            index + 1,
            index if client is None else client,
            index,
            index + 2,
            "ok",
            (("r", key(index), (value,) * steps), *[("append", key((index - 1) % size), value)] * (steps - 1)),
        )
        for index in range(size)
    )
    edges = tuple(
        Edge(
            index + 1,
            (index + 1) % size + 1,
            kind,
            "" if kind == "realtime" else show(key(index)),
            f"Why {index}.",
            0,
            1,
        )
        for index in range(size)
        for kind in [KINDS[index % len(KINDS)]]
    )
    return Anomaly("G-single", "These transactions form a cycle.", transactions, edges)


def report_of(*anomalies, faults=()):
    history = TransactionHistory("list-append", (each for one in anomalies for each in one.transactions), faults)
    return history, TransactionResult(Verdict.ILLEGAL, "list-append", "serializable", list(anomalies))


def markup_everywhere():
    anomaly = ring(2, lambda index: Literal(MARKUP), MARKUP, client=MARKUP)
    cycle = tuple(replace(edge, key=MARKUP, sentence=MARKUP) for edge in anomaly.cycle)
    anomaly = replace(anomaly, name=MARKUP, sentence=MARKUP, cycle=cycle)
    history, result = report_of(anomaly, anomaly, faults=[Fault(MARKUP, 0, 1, MARKUP, MARKUP)])
    history.warnings.append(MARKUP)
    result.reason = f"because {MARKUP}"
    return history, result


@pytest.fixture
def render(tmp_path):
    def body(history, result, **options):
        write_html(tmp_path / "report.html", history, result, **options)
        return (tmp_path / "report.html").read_text(encoding="utf-8").partition("<body>")[2]

    return body


def texts(page, style):
    return [html.unescape(text) for text in re.findall(rf'<text class="(?:{style})"[^>]*>(.*?)</text>', page)]


def bars(page):
    found = re.findall(r'<rect class="(?:un)?answered" x="(.*?)" width="(.*?)"', page)
    return [(float(x), float(x) + float(width)) for x, width in found]


def test_a_mismatched_result_is_refused_before_the_file_is_touched(tmp_path):
    path = tmp_path / "report.html"
    path.write_text("earlier report")
    history, result = report_of(ring(2))
    with pytest.raises(TypeError, match=r"TransactionHistory .* not Result"):
        write_html(path, history, check(History()))
    with pytest.raises(TypeError, match=r"a History .* not TransactionResult"):
        write_html(path, History(), result)
    assert path.read_text() == "earlier report"


def test_the_header_gives_the_verdict_level_and_counts(render):
    history, result = report_of(ring(3))
    page = render(history, replace(result, outcomes={"ok": 2, "failed": 0, "unknown": 1}, clients=3), source="a.edn")
    assert '<h1 class="illegal">NOT serializable: G-single</h1>' in page
    assert "a.edn · model: list-append · consistency: serializable" in page
    assert "transactions: 3 (2 committed, 1 unanswered) · clients: 3" in page
    assert "<nav>" not in page


@pytest.mark.parametrize("verdict", [Verdict.OK, Verdict.UNKNOWN])
def test_the_reason_and_each_warning_appear_once(render, verdict):
    history = TransactionHistory("bank")
    history.warnings += ["odd field", "no reads"]
    result = TransactionResult(verdict, "bank", "serializable", reason="time ran out", warnings=["no reads", "assumed"])
    page = render(history, result).lower()
    assert [page.count(text) for text in ("time ran out", "odd field", "no reads", "assumed")] == [1, 1, 1, 1]


def test_the_index_links_to_each_anomaly(render):
    failed = Transaction(7, 1, 0, 1, "failed", (("append", 1, 5),))
    page = render(*report_of(ring(2), Anomaly("G1a", "An aborted read.", (failed,), count=1200)))
    for anchor, name in zip(re.findall(r'<li><a href="#(.*?)"', page), ("G-single", "G1a"), strict=True):
        assert f'<section id="{anchor}"><h2 class="illegal">{name}' in page
    assert "1,200 occurrences" in page
    assert "An aborted read." in page
    assert texts(page, "title")[-1] == "T7 by client 1 (failed)"


def test_arrows_have_the_numbers_of_their_sentences(render):
    page = render(*report_of(ring(4)))
    assert texts(page, "title") == [f"T{index + 1} by client {index}" for index in range(4)]
    assert texts(page, "label") == ["1. rw on key 0", "2. wr on key 1", "3. ww on key 2", "4. realtime"]
    anchors = re.findall(r'<a class="edge \w+" href="#(.*?)"', page)
    assert re.findall(r'<li id="(.*?)">(.*?)</li>', page) == [(anchors[at], f"Why {at}.") for at in range(4)]
    assert sorted(re.findall(r"<b>(\w+)</b>", page)) == sorted(KINDS)


@pytest.mark.parametrize(
    "key", [1, "x", Literal(":x"), "k" * 100, "\0"], ids=["int", "str", "keyword", "long", "control"]
)
def test_a_cycle_from_the_checker_is_drawn_with_its_steps_shaded(render, key):
    reader = Transaction(1, 1, 0, 3, "ok", (("r", key, ()), ("r", 2, (7,)), ("append", 3, 8)))
    writer = Transaction(2, 2, 1, 2, "ok", (("append", key, 6), ("append", 2, 7)))
    history = TransactionHistory("list-append", (reader, writer))
    result = check_transactions(history, consistency="snapshot-isolation")
    page = render(history, result)
    (anomaly,) = result.anomalies
    assert anomaly.name == "G-single"
    sentences = re.findall(r'<li id=".*?">(.*?)</li>', page)
    assert [html.unescape(each) for each in sentences] == [edge.sentence for edge in anomaly.cycle]
    assert (texts(page, "step"), texts(page, "omitted")) == ([], ["... 1 more step"])


def test_the_terminal_shows_only_the_steps_of_a_cycle_even_if_they_come_late():
    history = parse("rw-register", f"{'z? ' * 30}x=1 y? | y=1 x?")
    headline, first, *_ = explain(check_transactions(history, consistency="serializable").anomalies[0], "s")
    assert headline.index("missed a write") < headline.index("cycle")
    assert first.endswith(': write 1 to "x"; read "y" = nil; 30 steps not shown')


def test_a_drawing_states_the_common_prefix_once(render):
    transfer = Transaction(9, 1, 0, 1, "ok", (("transfer", ("accounts:a", "accounts:b"), 5),))
    page = render(*report_of(ring(2, lambda index: f"tests/run/k{index}"), Anomaly("overdraft", "", (transfer,))))
    assert texts(page, "touched|label")[:3] == ['read "k0" = [1 1]', 'append 1 to "k1"', '1. rw on key "k0"']
    assert texts(page, "step") == ['transfer 5 from "a" to "b"']
    assert texts(page, "omitted") == ["Keys under tests/run/", "Keys under accounts:"]


def test_only_the_two_steps_of_an_edge_are_shaded(render):
    history = parse("rw-register", "x=1 x?1 y? y? | y=1 y?1 x? x?")
    page = render(history, check_transactions(history, consistency="serializable"))
    assert texts(page, "touched") == ['write 1 to "x"', 'read "y" = nil', 'write 1 to "y"', 'read "x" = nil']


def test_a_contradiction_has_a_drawing_for_each_case(render):
    history = parse("rw-register", "x=1 y=1 | x=2 y=2 | x?1 y?2")
    result = check_transactions(history, consistency="serializable")
    page = render(history, result)
    assert page.count("<figure>") == page.count("<h3>Case ") == len(result.anomalies[0].cases) > 1
    assert "confirmed is read-committed" in page


def test_shaded_steps_outlast_the_others(render):
    anomaly = ring(2)
    first, second = anomaly.transactions
    long = replace(first, steps=(*[("append", 0, 9)] * 30, *first.steps, ("r", 9, None)))
    cycle = replace(anomaly.cycle[0], source_step=30), replace(anomaly.cycle[1], target_step=31)
    page = render(*report_of(replace(anomaly, transactions=(long, second), cycle=cycle)))
    assert texts(page, "touched")[:2] == ["read key 0 = [1 1]", "append 1 to key 1"]
    assert texts(page, "step") == ["append 9 to key 0"] * 18
    assert texts(page, "omitted") == ["... 12 more steps", "... 1 more step"]


@pytest.mark.parametrize("value", ["x" * 58, "漢字" * 29, "a b " * 14, "e\u0301" * 29])
def test_wrapping_loses_no_text(render, value):
    lines = texts(render(*report_of(ring(2, value=value))), "touched")
    assert len(lines) > 4
    assert "".join(lines).replace(" ", "").count(value.replace(" ", "")) == 6


def test_a_huge_cycle_is_listed_in_part(render):
    page = render(*report_of(ring(1001)))
    assert "The first 1,000 of 1,001 transactions" in page
    assert (page.count("<li id="), page.count("<figure>")) == (1000, 0)


def test_the_timeline_shows_only_overlapping_faults(render):
    faults = [
        Fault("before", -2, -1),
        Fault("open", -2, None, 3),
        Fault("endless", 1, math.inf),
        Fault("instant", 3, 3, text="why"),
        Fault("after", 4, None),
        Fault("timeless", math.nan, None),
    ]
    page = render(*report_of(ring(2), faults=faults))
    assert re.findall(r"<td>Fault: (.*?)</td><td>(.*?)</td>", page) == [
        ("open on node 3", "from -2.000 s on"),
        ("endless", "from 1.000 s on"),
        ("instant (why)", "3.000 to 3.000 s"),
    ]


def test_the_timeline_counts_the_faults_that_it_omits(render):
    page = render(*report_of(ring(2), faults=[Fault("kill", 0, 1)] * 25))
    assert page.count("Fault: kill") == 20
    assert "first 20 of 25" in page


@pytest.mark.parametrize(
    ("origin", "unit"),
    [(0, "line"), (-0.5, "s"), (18 * 10**17, "s"), (10**400, "s")],
    ids=["lines", "negative", "epoch", "huge"],
)
def test_bars_keep_the_order_and_overlap_of_any_times(render, origin, unit):
    intervals = [(0, 0, "ok"), (0, 1, "ok"), (2, 3, "unknown"), (4, 5, "ok")]
    transactions = tuple(
        Transaction(number, 0, origin + start, origin + finish, outcome, ())
        for number, (start, finish, outcome) in enumerate(intervals)
    )
    history, result = report_of(Anomaly("internal", "", transactions))
    history.time_unit = unit
    page = render(history, result)
    instant, first, unanswered, last = bars(page)
    assert first[0] == instant[0] < instant[1] < first[1] < unanswered[0] < last[0] < last[1] < unanswered[1]
    assert str(origin + 5) in page


def test_text_from_the_history_stays_text(render):
    page = render(*markup_everywhere(), source=MARKUP)
    page, _, own_script = page.rpartition("<script>")
    assert "alert" not in own_script
    assert "<script" not in page
    assert page.replace("\n", "").isprintable()
    assert r"&lt;/script&gt;{{x}}&quot;&amp;lt;&#x27;\u{0}\u{1b}\u{202e}\u{d800}" in page


LAYOUTS = {
    "short cycles": lambda: report_of(*map(ring, (2, 3, 4, 8)), faults=[Fault("kill", 1, None, 2, "x" * 300)]),
    "long cycle": lambda: report_of(ring(200)),
    "long text": lambda: report_of(ring(3, lambda index: f"{index}{'W' * 500}", 10**50, 20, "c" * 500)),
    "wide text": lambda: report_of(
        ring(3, lambda index: f"{index}{'漢😀' * 40}", "\ufdfdᄀ⸻\uff37⟹שe\u0301" * 9, 3, "界" * 50)
    ),
    "wide glyphs of narrow characters": lambda: report_of(ring(2, value="\u1671" * 50)),
    "common prefix": lambda: report_of(ring(3, lambda index: f"<script>{'W' * 90}/{index}")),
    "no cycle": lambda: report_of(replace(ring(2, steps=30), cycle=(), sentence="x" * 500)),
    "markup": markup_everywhere,
}

LAYOUT_FAULTS = """[...document.querySelectorAll(".drawing")].flatMap((drawing) => {
  const box = (element) => element.getBoundingClientRect();
  const inside = (a, b) => a.left >= b.left && a.right <= b.right && a.top >= b.top && a.bottom <= b.bottom;
  const overlap = (a, b) => a.left < b.right && b.left < a.right && a.top < b.bottom && b.top < a.bottom;
  const faults = [];
  for (const text of drawing.querySelectorAll("text")) {
    const frame = text.parentNode.querySelector(".frame") ?? drawing;
    if (!inside(box(text), box(frame))) faults.push(`outside its box: ${text.textContent}`);
    if (13 * text.getScreenCTM().a < 11) faults.push(`too small: ${text.textContent}`);
  }
  for (const shape of drawing.querySelectorAll("rect, path")) {
    if (!inside(box(shape), box(drawing))) faults.push(`clipped: ${shape.outerHTML}`);
  }
  for (const selector of ["text", ".frame, .label"]) {
    const boxes = [...drawing.querySelectorAll(selector)].map(box);
    if (boxes.some((a, at) => boxes.slice(0, at).some((b) => overlap(a, b)))) faults.push(`overlap: ${selector}`);
  }
  return faults;
})"""


@pytest.fixture(scope="module")
def page(tmp_path_factory):
    with page_or_skip(tmp_path_factory.mktemp("profile")) as opened:
        yield opened


@pytest.fixture
def visit(page, tmp_path):
    """Open a report, and check afterwards that the policy blocked nothing and that nothing else was fetched."""
    path = tmp_path / "report.html"

    def open_report(history, result):
        write_html(path, history, result)
        page.open(path)

    page.complaints.clear()
    page.fetched.clear()
    yield open_report
    assert page.complaints == []
    assert {url for url in page.fetched if not url.startswith("data:")} == {path.as_uri()}


@pytest.mark.parametrize("width", [360, 1280])
@pytest.mark.parametrize("layout", LAYOUTS)
def test_text_stays_inside_its_box(page, visit, layout, width):
    page.size(width, 800, mobile=width < 500)
    history, result = LAYOUTS[layout]()
    visit(history, result)
    assert page.run("document.querySelectorAll('.drawing .frame').length") == len(history)
    assert page.run(LAYOUT_FAULTS) == []
    assert page.run("document.documentElement.scrollWidth") == width
    assert page.run("document.scripts.length") == 1, "only the report's own script"


def test_a_right_to_left_key_does_not_reverse_a_list(page, visit):
    reader = Transaction(1, 1, 0, 1, "ok", (("r", "שלום", (1, 2)),))
    visit(*report_of(Anomaly("internal", "", (reader,))))
    first, second = page.run(
        """[...document.querySelectorAll(".step")].flatMap((text) =>
          ["1", "2"].map((digit) => text.getStartPositionOfChar(text.textContent.indexOf(digit)).x))"""
    )
    assert first < second


@pytest.mark.parametrize("scheme", ["light", "dark"])
def test_kinds_of_arrow_differ_in_colour_and_pattern_as_in_the_legend(page, visit, scheme):
    page.media(scheme)
    visit(*report_of(ring(4)))
    styles = """[...document.querySelectorAll("%s .shaft")].map((one) => getComputedStyle(one))
      .map((style) => [style.stroke, style.strokeDasharray]).sort()"""
    arrows = page.run(styles % ".drawing")
    assert [len(set(column)) for column in zip(*arrows, strict=True)] == [4, 4]
    assert page.run(styles % ".legend") == arrows
    red = page.run("getComputedStyle(document.querySelector('.frame')).fill.match(/\\d+/)[0]")
    assert (int(red) < 60) is (scheme == "dark")
