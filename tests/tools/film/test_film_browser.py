"""Trace animations in a real browser: no console errors, no network requests, and consistent seeking."""

from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import pytest
from harness.browser import Page

from paxoskv.sim.engine import run
from paxoskv.sim.engine.trace import Trace
from paxoskv.tools.film import Reel, make_reel, write_html
from paxoskv.tools.film.scenarios import SCENARIOS, perform
from paxoskv.wire.trace import reading
from paxoskv.wire.trace.reading import Event

Show = Callable[..., None]

FRAME = "new Promise((done) => requestAnimationFrame(() => requestAnimationFrame(done)))"
# Captures the visible state at the current position.
SEEN = """film.stages.map((stage) => stage.canvas.toDataURL()).join()
  + byId("stages").innerText + byId("time").innerText"""


def scenario(name: str, mode: str = "paxos") -> Reel:
    return make_reel(perform(name, mode))


def simulated_reel(
    seed: int,
    mode: str = "paxos",
    operations: int = 60,
    extra: Sequence[Event] = (),
    changes: Sequence[str] = (),
    transactions: bool = False,
) -> Reel:
    """Return the trace of a simulation run with faults."""
    lines: list[str] = []
    simulations = run.Simulations(mode, 3, operations, tuple(changes), transactions=transactions)
    run.simulate(simulations.configuration(seed), Trace(lines.append))
    return make_reel([*reading.parse((line + "\n" for line in lines), "a simulation"), *extra])


def at_step(page: Page, step: int) -> Any:
    page.run(f"stepTo({step})")
    page.run(FRAME)
    return page.run(SEEN)


@pytest.mark.parametrize("mode", ["paxos", "raft"])
@pytest.mark.parametrize("name", list(SCENARIOS))
def test_scenario_has_title_description_and_captions(page: Page, show: Show, name: str, mode: str) -> None:
    show(scenario(name, mode))
    assert page.run("byId('title').innerText") == SCENARIOS[name].title
    assert SCENARIOS[name].texts[mode] in page.run("byId('stages').innerText")
    captions = page.run(
        "Array.from({length: film.reels[0].groups.length}, (_, at) => film.reels[0].groups[at]).map((start, at, all) =>"
        " caption(film.reels[0], start, all[at + 1] ?? film.reels[0].length).text)"
    )
    for text in captions:
        assert text[0].isupper()
        assert "undefined" not in text
        assert "null" not in text
        assert "NaN" not in text


def test_a_take_over_is_not_captioned_as_having_promises_from_a_majority(page: Page, show: Show) -> None:
    show(scenario("one-round"))
    captions = page.run(
        "Array.from(film.reels[0].groups).map((start, at, all) =>"
        " caption(film.reels[0], start, all[at + 1] ?? film.reels[0].length))"
    )
    [ordinary] = {each["note"] for each in captions if "accept “tea”" in each["text"]}
    [take_over] = {each["note"] for each in captions if "accept “coffee”" in each["text"]}
    assert "promises from a majority" in ordinary
    assert "only its sender has promised" in take_over


def test_a_simulation_with_transactions_has_complete_captions(page: Page, show: Show) -> None:
    show(simulated_reel(0, "raft", operations=10, transactions=True))
    captions = page.run(
        "Array.from(film.reels[0].groups).map((start, at, all) =>"
        " caption(film.reels[0], start, all[at + 1] ?? film.reels[0].length).text)"
    )
    assert any("is making progress" in text for text in captions)
    assert not [text for text in captions if "undefined" in text]


def test_a_transaction_shows_its_steps_and_locks(page: Page, show: Show) -> None:
    guard = "locked by node 1 as anchor"
    call = {"e": "call", "node": 1, "key": "a", "condition": None}
    accept = {"kind": "Accept", "batch": 1, "key": "a", "ballot": "1.1/1", "value": None, "guard": guard}
    events = [
        {"e": "begin", "version": 1, "source": "live", "mode": "paxos", "nodes": [1, 2, 3]},
        call | {"call": 1, "client": 1, "kind": "transaction", "argument": "a b", "keys": ["a", "b"]},
        {"e": "send", "frame": 1, "source": 1, "target": 2, "messages": [accept]},
        {"e": "state", "node": 1, "key": "a", "promised": "1.1", "accepted": "1.1/1", "value": None, "guard": guard},
        call | {"call": 2, "client": 2, "kind": "commit", "argument": "= x, b deleted", "internal": True},
        {"e": "return", "call": 2, "outcome": "ok", "status": 10},
        {"e": "return", "call": 1, "outcome": "ok", "status": 0},
    ]
    show(make_reel([event | {"t": number / 1000} for number, event in enumerate(events)]))
    assert page.run("film.reels[0].events.map((_, at) => caption(film.reels[0], at, at + 1).text)") == [
        "Client 1 asks node 1: transaction on a b",
        f"Node 1 asks node 2 to accept “absent” ({guard}) for key a under ballot 1.1",
        "Node 1 updates its state for key a",
        "The transaction layer asks node 1: commit a = x, b deleted",
        "The transaction layer receives: committed (commit a = x, b deleted)",
        "Client 1 receives: ok (transaction on a b)",
    ]
    assert page.run("film.reels[0].calls.items.map(isRefused)") == [False, False]
    assert page.run("film.reels[0].stateHistory(1, 'a').at(6).guard") == guard
    at_step(page, page.run("film.clock.steps") - 1)


def test_stepping_forward_and_backward_shows_the_same_states(page: Page, show: Show) -> None:
    show(scenario("takeover"))
    steps = page.run("film.clock.steps")
    forward = []
    for _ in range(0, steps, 7):
        forward.append(page.run(SEEN))
        for _ in range(7):
            page.key("ArrowRight")
        page.run(FRAME)
    assert len(set(forward)) == len(forward), "every moment looks different"
    for expected in reversed(forward):
        for _ in range(7 if page.run("film.step") == steps and steps % 7 == 0 else page.run("film.step % 7") or 7):
            page.key("ArrowLeft")
        page.run(FRAME)
        assert page.run(SEEN) == expected


@pytest.mark.parametrize(("seed", "mode"), [(17, "paxos"), (5, "raft")])
def test_seeking_matches_playback(page: Page, show: Show, seed: int, mode: str) -> None:
    """Checkpoints and searches give the same state as a replay of all events."""
    show(simulated_reel(seed, mode))
    wrong = page.run(
        """(() => {
          const [reel] = film.reels;
          const wrong = [];
          const walk = ({ items }, position) => items.filter((one) => one.start < position && one.end >= position);
          for (let position = 0; position <= reel.length; position += 1) {
            for (const kind of ["flights", "calls", "rows", "faults"]) {
              const found = new Set(reel[kind].at(position));
              const expected = walk(reel[kind], position);
              const same = found.size === expected.length && expected.every((one) => found.has(one));
              if (!same) wrong.push([kind, position]);
            }
          }
          const held = new Map();
          reel.events.forEach((event, index) => {
            if (event[0] !== "state") return;
            if (event[6] !== ON_DISK) held.set(`${event[1]} ${event[2]}`, event);
            // The states of one iteration appear together.
            if (reel.events[index + 1]?.[0] === "state") return;
            for (const node of reel.nodes) for (const key of reel.keys) {
              const expected = held.get(`${node} ${key}`);
              const found = reel.stateHistory(node, key).at(index + 1);
              if ((found?.accepted ?? null) !== (expected?.[4] ?? null)) wrong.push(["state", index]);
            }
          });
          return wrong.slice(0, 5);
        })()"""
    )
    assert wrong == []
    assert page.run("film.reels[0].length") > 1000, "more than a few checkpoints"


def test_the_space_key_plays_and_pauses(page: Page, show: Show) -> None:
    show(scenario("duel"))
    assert page.run("film.playing") is False, "reduced motion disables autoplay"
    page.key(" ")
    page.run("new Promise((done) => { const wait = () => (film.step > 5 ? done() : setTimeout(wait, 5)); wait(); })")
    page.key(" ")
    page.run(FRAME)
    stopped = page.run(SEEN)
    page.run(FRAME)
    assert page.run(SEEN) == stopped
    # Play to the end at full speed, then restart.
    page.run("setSlow(1); play()")
    page.run("new Promise((done) => { const wait = () => (film.playing ? setTimeout(wait, 5) : done()); wait(); })")
    assert page.run("film.step") == page.run("film.clock.steps")
    page.run("setSlow(1e6); play()")
    assert page.run("film.at") < page.run("film.clock.end") / 2


def test_autoplays_unless_reduced_motion_is_set(page: Page, tmp_path: Path) -> None:
    page.media("light", "no-preference")
    try:
        write_html(tmp_path / "moving.html", [scenario("duel")])
        page.open(tmp_path / "moving.html")
        page.run("new Promise((done) => { const wait = () => (film.at > 0 ? done() : setTimeout(wait, 5)); wait(); })")
        assert page.run("film.playing") is True
        page.run("pause()")
    finally:
        page.media("light")


def test_key_filter_shows_one_key(page: Page, show: Show) -> None:
    reel = simulated_reel(9, operations=80, changes=["keys=3", "hot=0"])
    assert len(reel.keys) > 1
    show(reel)
    page.key("f")
    key = page.run("film.filter")
    assert key == sorted(reel.keys)[0]
    assert page.run("film.stages[0].keys()") == [key]
    shown = set()
    for _ in range(60):
        page.key("ArrowRight")
        shown.add(page.run("film.reels[0].events[film.reels[0].groupBefore(positionOf(film.reels[0]))[0]].join(' ')"))
    for event in shown:
        name, *fields = event.split(" ")
        if name in ("state", "chosen"):
            assert key in fields
        if name == "call":
            assert fields[4] == key
    for _ in range(len(reel.keys)):
        page.key("f")
    assert page.run("film.filter") is None


def test_button_jumps_to_the_violation(page: Page, show: Show) -> None:
    message = 'get "a" returned "1", which <b>nobody</b> wrote'
    failure: Event = {"t": 10.0, "e": "failure", "kind": "illegal", "message": message}
    show(simulated_reel(17, extra=[failure]))
    assert page.run("byId('to-failure').hidden") is False
    page.key("v")
    page.run(FRAME)
    assert message in page.run("byId('stages').innerText")
    assert page.run("document.querySelector('.now').classList.contains('bad')") is True
    show(simulated_reel(17))
    assert page.run("byId('to-failure').hidden") is True


def test_button_steps_through_the_counterexample(page: Page, show: Show) -> None:
    failure: Event = {
        "t": 10.0,
        "e": "failure",
        "kind": "illegal",
        "message": "two values at once",
        "calls": [9, 4, 999],
    }
    show(simulated_reel(17, extra=[failure]))
    now = "film.reels[0].events[film.reels[0].groupBefore(positionOf(film.reels[0]))[0]].slice(0, 2)"
    seen = []
    for _ in range(4):
        page.key("v")
        page.run(FRAME)
        seen.append(page.run(now))
        assert "two values at once" in page.run("byId('stages').innerText")
        assert page.run("document.querySelector('.now').classList.contains('bad')") is True
    assert sorted(seen[:2]) == [["return", 4], ["return", 9]]
    assert seen[2] == ["failure", "illegal"]
    assert seen[3] == seen[0]


def test_tooltips_describe_nodes_calls_and_frames(page: Page, show: Show) -> None:
    show(scenario("duel"))
    found = set()
    for step in range(0, page.run("film.clock.steps"), 3):
        page.run(f"stepTo({step})")
        page.run(FRAME)
        # A message is midway along its path half a flight time after its step.
        page.run("lookAt(film.at + film.clock.typical * 0.4)")
        page.run(FRAME)
        places = page.run(
            "film.stages[0].targets.map((one) => { const box = film.stages[0].canvas.getBoundingClientRect();"
            "const zoom = film.stages[0].zoom; return [one.kind, box.left + zoom * (one.left + one.right) / 2,"
            "box.top + zoom * (one.top + one.bottom) / 2]; })"
        )
        for kind, x, y in places:
            if kind in found:
                continue
            page.mouse("mouseMoved", x, y)
            if page.run("byId('tip').hidden"):
                continue
            text = page.run("byId('tip').innerText")
            words = {"node": "Node", "call": "Client", "frame": "to node"}[kind]
            if words in text:
                found.add(kind)
                assert "undefined" not in text
    assert found == {"node", "call", "frame"}


def test_two_films_share_one_clock(page: Page, show: Show) -> None:
    show(scenario("takeover"), scenario("takeover", "raft"))
    assert page.run("film.stages.length") == 2
    headings = page.run("[...document.querySelectorAll('.head h2')].map((one) => one.innerText)")
    assert headings == ["Paxos", "Raft"]
    steps = page.run("film.clock.steps")
    before = (-1.0, -1.0)
    for step in range(0, steps + 1, 11):
        at_step(page, step)
        now = page.run(
            "film.reels.map((reel) => { const at = positionOf(reel); return at ? reel.times[at - 1] : -1; })"
        )
        clock = page.run("film.clock.timeOf(film.at)")
        assert all(earlier <= later <= clock + 1e-9 for earlier, later in zip(before, now, strict=True))
        before = now
    assert page.run("film.reels.every((reel) => positionOf(reel) === 0)") is False
    assert at_step(page, 20) == (at_step(page, steps), at_step(page, 20))[1]


def test_markup_in_a_trace_is_shown_as_text(page: Page, show: Show) -> None:
    nasty = "</script><img src=x onerror=alert(1)>\u202e{{data}}\ud800"
    begin: Event = {
        "t": 0.0,
        "e": "begin",
        "version": 1,
        "source": "simulation",
        "mode": "paxos",
        "nodes": [1, 2],
        "title": nasty,
        "text": nasty,
    }
    call = {"e": "call", "call": 1, "client": 1, "node": 1, "kind": nasty, "argument": nasty, "condition": None}
    said = {"kind": nasty, "key": nasty, "value": nasty}
    show(
        make_reel(
            [
                begin,
                {"t": 0.1, **call, "key": nasty},
                {"t": 0.2, "e": "send", "frame": 1, "source": 1, "target": 2, "bytes": 1, "messages": [said]},
                {"t": 0.3, "e": "state", "node": 1, "key": nasty, "promised": nasty, "accepted": nasty, "value": nasty},
                {"t": 0.4, "e": "send", "frame": 2, "source": 1, "target": 99, "bytes": 1, "messages": []},
                {"t": 0.5, "e": "crash", "node": 77},
                {"t": 0.6, "e": "fault", "kind": nasty, "node": None, "peer": None},
            ]
        )
    )
    for step in range(page.run("film.clock.steps") + 1):
        at_step(page, step)
    assert page.run("document.images.length") == 0
    assert page.run("byId('title').innerText").startswith(nasty[:-1])


def test_seeking_scales_to_a_hundred_thousand_events(page: Page, show: Show) -> None:
    reel = simulated_reel(17, operations=300)
    while len(reel.events) < 100_000:
        events, times = list(reel.events), list(reel.times)
        frames = 1 + max(event[1] for event in events if event[0] == "send")
        calls = 1 + max(event[1] for event in events if event[0] == "call")
        later = times[-1] + 0.01
        for event in events:
            copy = list(event)
            if copy[0] in ("send", "receive", "drop"):
                copy[1] += frames
            elif copy[0] in ("call", "return"):
                copy[1] += calls
            reel.events.append(copy)
        reel.times += [time + later for time in times]
    show(reel)
    steps = page.run("film.clock.steps")
    assert steps > 50_000
    # Seeking cost depends on nearby events, not on the position in the trace.
    walked = page.run(
        """[0.02, 0.98].map((share) => {
          const position = Math.floor(film.reels[0].length * share);
          const note = Math.floor(position / CHECKPOINT);
          return position - note * CHECKPOINT + film.reels[0].flights.notes[note].length;
        })"""
    )
    assert max(walked) < 2 * 256
    assert at_step(page, steps - 3) != at_step(page, 3)


def test_the_theme_follows_the_toggle_and_the_system_setting(page: Page, show: Show) -> None:
    show(scenario("duel"))
    light = at_step(page, 20)
    page.key("t")
    page.run(FRAME)
    assert page.run("document.documentElement.classList.contains('dark')") is True
    assert at_step(page, 20) != light
    page.key("t")
    assert at_step(page, 20) == light
    page.run("localStorage.removeItem('paxoskv-theme')")
    page.media("dark")
    page.run(FRAME)
    assert page.run("document.documentElement.classList.contains('dark')") is True
    page.media("light")


def test_the_page_fits_a_small_screen(page: Page, show: Show) -> None:
    page.size(390, 800)
    try:
        show(scenario("minority"), scenario("minority", "raft"))
        assert page.run("document.documentElement.scrollWidth") <= 390
        cards = page.run(
            "film.stages.flatMap((stage) => [...stage.cards.values()].map((card) => [card.x, card.x + stage.cardWidth,"
            " stage.width]))"
        )
        for left, right, width in cards:
            assert 0 <= left < right <= width
    finally:
        page.size(1280, 800)
