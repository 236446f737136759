"""What a film says agrees with what it draws, at every step of every scenario, in a laptop's window."""

import functools
import itertools
import json
import re
from collections.abc import Callable
from typing import Any

import pytest
from harness.browser import Page

from paxoskv.check.report import document
from paxoskv.tools.film import make_reel, reel
from paxoskv.tools.film.scenarios import SCENARIOS, perform

Json = dict[str, Any]
Show = Callable[..., None]
Watch = Callable[..., list[Json]]

MODES = ("paxos", "raft")
WIDTH, HEIGHT = 1366, 625

# Paints the given steps, counted from 0. Returns each one's caption, its cards' states, and what was drawn on them.
STEPS = """JSON.stringify(%s.map((before) => {
  stepTo(before + 1);
  showCaptions();
  const number = film.clock.stepReels[before];
  const [stage, { reel, box }] = [film.stages[number], film.captions[number]];
  const { context } = stage;
  const position = positionOf(reel);
  const cards = {};
  for (const card of stage.cards.values()) {
    const [texts, entries] = [[], []];
    let isEntry = false;
    context.fillText = (text) => texts.push(text);
    context.beginPath = () => (isEntry = false);
    context.roundRect = (x, y, width, height) => (isEntry = width === 8 && height === 8);
    context.fill = () => isEntry && entries.push("filled");
    context.stroke = () => isEntry && entries.push(context.getLineDash().length ? "dashed" : "outlined");
    paintCard(new Moment(stage, position, film.at), card);
    cards[card.node] = { ...cardState(reel, card.node, position, stage.keys(), stage.entriesMax), texts, entries };
  }
  const group = reel.groupBefore(position);
  const bottom = box.now.parentNode.getBoundingClientRect().bottom;
  const fits = (line) => line.scrollHeight <= line.clientHeight + 1 && line.getBoundingClientRect().bottom <= bottom;
  const whole = [box.now, box.note].every(fits);
  return { step: before + 1, event: reel.events[group[0]][0], ...caption(reel, ...group), cards, whole };
}))"""
# The rectangles of each stage, its cards and its clients, in the stage's coordinates.
BOXES = """film.stages.map((stage) => {
  const seats = [...stage.slots].flatMap(([node, slots]) =>
    Array.from({ length: slots }, (_, slot) => stage.seat({ node, slot })));
  return [stage.width, stage.height, stage.zoom, [
    ...[...stage.cards.values()].map(({ x, y }) => [x, y, x + stage.cardWidth, y + stage.cardHeight]),
    ...seats.map(({ x, y, width }) => [x, y - 12, x + width, y + 12]),
  ]];
})"""

trace_of = functools.cache(perform)


@pytest.fixture(scope="module", autouse=True)
def laptop_window(page: Page) -> None:
    page.size(WIDTH, HEIGHT)


@pytest.fixture
def watch(page: Page, show: Show) -> Watch:
    """Open a scenario in the given modes, and return its steps."""

    def steps(name: str, *modes: str) -> list[Json]:
        show(*[make_reel(trace_of(name, mode)) for mode in modes])
        # In batches, so that the browser answers in time on a busy machine.
        batches = itertools.batched(range(page.run("film.clock.steps")), 30, strict=False)
        return [step for batch in batches for step in json.loads(page.run(STEPS % list(batch)))]

    return steps


def rank(value: Any) -> list[int]:
    """Order terms, ballots (`3.1`) and versions (`3.1/2`). `-` is the lowest."""
    return [int(number) for number in re.findall(r"\d+", str(value))]


def holds(claim: Json, card: Json) -> bool:
    """Whether a card shows what a caption claims. claims.js describes the fields."""
    facts = dict(claim)
    about, _, or_later = facts.pop("about"), facts.pop("node"), facts.pop("orLater", False)
    if about == "node":
        candidates = [card]
    elif about == "entry":
        candidates = card["log"]
    else:
        key, place = facts.pop("key"), facts.pop("place")
        places = ("memory", "disk") if place == "either" else (place,)
        empty = {"promised": "-", "accepted": "-"}
        candidates = [row[each] or empty for row in card["keys"] if row["key"] == key for each in places]

    def agrees(shown: Json, name: str) -> bool:
        if not or_later:
            return bool(shown.get(name) == facts[name])
        found, claimed = rank(shown[name]), rank(facts[name])
        return found >= claimed and (name != "accepted" or found[:2] == claimed[:2])

    return any(all(agrees(shown, name) for name in facts) for shown in candidates)


def contradictions(steps: list[Json]) -> list[tuple[int, str, Json]]:
    return [
        (step["step"], step["text"], claim)
        for step in steps
        for claim in step["claims"]
        if not holds(claim, step["cards"][str(claim["node"])])
    ]


def assert_drawn(card: Json, step: int) -> None:
    """Assert that a card's state has reached the canvas in full."""
    wanted = [f"{card['role']}, term {card['term']}"] if card["role"] and card["up"] else []
    if wanted and wanted[0] not in card["texts"]:
        wanted = [card["role"]]  # The longest role leaves no room for the term.
    for row in card["keys"]:
        for state in filter(None, (row["memory"], row["disk"])):
            wanted += [text for text in (state["promised"], state["value"]) if text not in ("-", None)]
            wanted += ["✓"] if state.get("chosen") else []
    assert set(wanted) <= set(card["texts"]), step
    styles = [("filled" if each["committed"] else "outlined") if each["onDisk"] else "dashed" for each in card["log"]]
    assert card["entries"] == styles, step


@pytest.mark.parametrize("name", list(SCENARIOS))
def test_every_caption_agrees_with_the_cards(watch: Watch, name: str) -> None:
    """The two modes play side by side, where cards and captions have the least room."""
    steps = watch(name, *MODES)
    assert contradictions(steps) == []
    for step in steps:
        for card in step["cards"].values():
            assert_drawn(card, step["step"])
        assert step["whole"], f"the caption is cut off: {step['text']}"
        # These two are about a message that left in an earlier step.
        if step["event"] not in ("receive", "drop"):
            states_a_fact = re.search(r"disk:|on disk \w|leader of|vote for node|has accepted|promises", step["text"])
            assert step["claims"] or not states_a_fact, step["text"]
    assert sum(len(step["claims"]) for step in steps) >= 50


def forget_older_rows(monkeypatch: pytest.MonkeyPatch) -> None:
    """A row that reaches the disk changes nothing while a newer one is under way."""
    show_state = reel._Packer._show_state
    monkeypatch.setattr(
        reel._Packer, "_show_state", lambda *given: None if given[-1] == reel.ON_DISK else show_state(*given)
    )


def show_state_after_messages(monkeypatch: pytest.MonkeyPatch) -> None:
    """A node's state appears where the trace has it, after the messages that it caused."""
    resource = document.resource
    monkeypatch.setattr(document, "resource", lambda *name: resource(*name).replace("turn?.start ?? index", "index"))


def accept_refused_proposals(monkeypatch: pytest.MonkeyPatch) -> None:
    """An Accepted names every proposal of its batch."""
    resolved = reel._Packer._resolved
    monkeypatch.setattr(reel._Packer, "_resolved", lambda *given: resolved(*given[:-1], []))


@pytest.mark.parametrize(
    ("mutant", "name", "mode", "words"),
    [
        (forget_older_rows, "duel", "paxos", "has it on disk: a = “coffee”"),
        (forget_older_rows, "duel", "raft", "its log is on disk up to entry 2"),
        (show_state_after_messages, "takeover", "raft", "leader of term 2"),
        (show_state_after_messages, "minority", "raft", "to vote for node 2"),
        (accept_refused_proposals, "minority", "paxos", "has accepted 1.3/2"),
    ],
    ids=["older-value", "older-entry", "late-leader", "late-candidate", "refused-proposal"],
)
def test_a_false_caption_is_caught(
    watch: Watch, monkeypatch: pytest.MonkeyPatch, mutant: Callable[..., None], name: str, mode: str, words: str
) -> None:
    mutant(monkeypatch)
    assert [text for _, text, _ in contradictions(watch(name, mode)) if words in text]


def test_a_value_is_shown_as_chosen_although_the_next_is_already_in_memory(watch: Watch) -> None:
    steps = watch("duel", "paxos")
    until_answer = itertools.takewhile(lambda step: step["event"] != "return", steps)
    disks = [card["keys"][0]["disk"] for step in until_answer for card in step["cards"].values()]
    assert {disk["value"] for disk in disks if disk and disk["chosen"]} == {"coffee", "tea"}


def test_a_deposed_leader_keeps_its_own_entry_until_the_new_one_is_on_disk(watch: Watch) -> None:
    third = [each for step in watch("minority", "raft") for each in step["cards"]["3"]["log"] if each["index"] == 3]
    changes = [state for state, _ in itertools.groupby((each["term"], each["onDisk"]) for each in third)]
    assert changes == [(1, False), (1, True), (2, False), (2, True)]


def test_the_start_of_a_term_is_known_although_its_leader_left_no_state(page: Page, show: Show) -> None:
    """That is the trace of a leader that crashes right after it has sent its first entry."""
    show(make_reel(trace_of("takeover", "raft")))
    terms = page.run("""(() => {
      const reel = film.reels[0];
      const { last } = reel.roles.get(3).values.at(-1);
      const events = reel.events.map((each) => (each[0] === "node" && each[1] === 2 ? ["lost"] : each));
      const partial = new Reel({ ...reel, events }, 0);
      const log = { lastTerm: 2 };
      return [reel, partial].map((each) => Array.from({ length: last }, (_, at) => each.entryTerm(log, at + 1)));
    })()""")
    assert set(terms[0]) == {1, 2}
    assert terms[1] == terms[0]


def test_only_a_real_vote_is_said_to_be_stored(watch: Watch) -> None:
    steps = watch("takeover", "raft")
    [note] = {step["note"] for step in steps if re.search(r"pre-vote|would", step["text"]) and step["event"] != "drop"}
    assert note.startswith("Pre-vote")
    stored = [step["text"] for step in steps if step["event"] == "commit" and "term 2" in step["text"]]
    assert {text.split()[1]: "its vote" in text for text in stored} == {"1": False, "2": True, "3": True}


def test_a_rejection_of_an_old_term_is_not_blamed_on_the_log(watch: Watch) -> None:
    texts = [step["text"] for step in watch("minority", "raft")]
    assert {text[:19] for text in texts if "lacks the preceding entry" in text} == {"Node 3 tells node 2"}
    assert {text[:19] for text in texts if "term 2 has begun" in text} == {"Node 1 tells node 3", "Node 2 tells node 3"}


def test_each_half_has_the_legend_of_its_mode(page: Page, show: Show) -> None:
    show(*[make_reel(trace_of("duel", mode)) for mode in MODES])
    filled = "[...document.querySelectorAll('.film .legend .disk')].map((shape) => shape.parentNode.innerText)"
    assert page.run(filled) == ["on disk", "committed"]


@pytest.mark.parametrize("modes", [("paxos",), ("raft",), MODES], ids="-".join)
@pytest.mark.parametrize("name", ["one-round", "hot-key", "takeover"], ids=["most-keys", "most-clients", "most-text"])
def test_a_film_fits_a_laptop_window(page: Page, show: Show, name: str, modes: tuple[str, ...]) -> None:
    show(*[make_reel(trace_of(name, mode)) for mode in modes])
    assert page.run("[document.documentElement.scrollWidth, document.documentElement.scrollHeight]") == [WIDTH, HEIGHT]
    assert page.run("film.stages.every((stage) => stage.keys().length === stage.reel.keys.length)")
    for width, height, zoom, boxes in page.run(BOXES):
        assert zoom >= 0.8, "the text is legible"
        for left, top, right, bottom in boxes:
            assert 0 <= left < right <= width
            assert 0 <= top < bottom <= height
        for one, other in itertools.combinations(boxes, 2):
            assert one[2] <= other[0] or other[2] <= one[0] or one[3] <= other[1] or other[3] <= one[1]
