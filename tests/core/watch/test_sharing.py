"""Watchers that share a feed, under every order of writes, hints, reads and polls (W4, W11 and W13).

The store has two values for each key, so a key often returns to a value that the feed has seen. Clients read keys
themselves too, as they do for their standbys.
"""

import itertools
import math
import random
from unittest import mock

from harness.rules import Rules

from paxoskv.client.watches.backlog import Backlog
from paxoskv.core.operations import OK
from paxoskv.core.results import Result
from paxoskv.core.scan import Item, ScanOperation, after
from paxoskv.core.watch.feed import Feed
from paxoskv.core.watch.hub import Hub
from paxoskv.core.watch.messages import WatchBatch

CHANGES = "core.watch.changes:ChangeList."
FEED = "core.watch.feed:Feed."
BACKLOG = "client.watches.backlog:Backlog."
SEEDS, BURSTS = 300, 20
rules = Rules()


class World:
    """A hub's host. Each step runs one of the pending actions. Some kinds are far slower than others in each burst."""

    def __init__(self, seed, **limits):
        self.rng = rng = random.Random(seed)
        self.keys = [b"%02d" % number for number in range(rng.choice((1, 2, 12)))]
        self.store, self.versions, self.pending = {}, itertools.count(1), []
        self.speeds = dict.fromkeys(("write", "hint", "read", "own", "poll", "doubt"), 1)
        drawn = {"hinted_max": rng.choice((1, 99, 99)), "changes_bytes": rng.choice((900, 10**6, 10**6))}
        self.hub = Hub(self, False, **drawn | limits)
        self.time = 0.0

    def begin_burst(self, watchers):
        rng = self.rng
        self.speeds = {kind: rng.choice((1, 1, 8)) for kind in self.speeds}
        self.hot = rng.sample(self.keys, rng.choice((1, 1, len(self.keys))))
        self.write(left=rng.choice((1, 2, 3, 2 * len(self.hot))))
        if len(watchers) < 3:
            interest = rng.choice([(b"", True), (b"", True), (self.keys[0], False)])
            self.later("write", lambda: watchers.append(Watcher(self, interest, skips=rng.random() < 0.7)))
        for watcher in watchers:
            if rng.random() < 0.4:
                self.later("own", watcher.read_at_random)

    def later(self, kind, action):
        self.pending.append((self.time + self.rng.expovariate(1) * self.speeds[kind] / 1000, action))

    def run(self):
        for _ in range(20_000):
            if not self.pending:
                return
            self.pending.sort(key=lambda each: each[0])
            self.time, action = self.pending.pop(0)
            action()
            self.hub.tick()
        raise AssertionError("the watchers never come to rest")

    def write(self, left):
        key, value = self.rng.choice(self.hot), self.rng.choice((b"a", b"a", b"b", None))
        self.store[key] = Item(key, value, next(self.versions), 10**12) if value else Item(key, None, 0, 0)
        hint = (b"", True) if self.rng.random() < 0.03 else None
        for _ in range(self.rng.choice((1, 2))):
            self.later("hint", lambda: self.hub.on_hints([(key, False), hint] if hint else [(key, False)]))
        if left:
            self.later("write", lambda: self.write(left - 1))

    def put(self, key, value):
        self.store[key] = Item(key, value, next(self.versions), 10**12)
        self.hub.on_hints([(key, False)])

    def get(self, key):
        return self.store.get(key, Item(key, None, 0, 0))

    def now(self):
        return self.time

    def wall_ms(self):
        return 0

    def follow(self, interest, is_watched):
        pass

    def read(self, operation, then):
        def take_effect():
            if isinstance(operation, ScanOperation):
                keys = [key for key in self.keys if key >= operation.key]
                operation.items = [item for item in map(self.get, keys[:4]) if item.version]
                operation.following = after(keys[3]) if keys[4:] else None
            _, value, version, expires_at = self.get(operation.key)
            self.later("read", lambda: then(Result(OK, value, version, expires_at)))

        self.later("read", take_effect)


class Watcher:
    """Applies batches and its own reads to a backlog, one at a time, as the client's reader does."""

    def __init__(self, world, interest=(b"", True), skips=True):
        self.world, self.interest, self.skips, self.is_paused = world, interest, skips, False
        self.backlog, self.state, self.highest = Backlog(*self.interest, self.skips), {}, {}
        self.watch = world.hub.open(self.interest, skips_renewals=self.skips)
        self.overtaken, self.is_current = set(), False
        world.later("poll", self.poll)

    def covers(self, key):
        return self.interest[1] or key == self.interest[0]

    def poll(self):
        self.overtaken = set()
        self.world.hub.poll(self.watch, lambda batch: self.world.later("poll", lambda: self.apply(batch)))

    def apply(self, batch):
        self.backlog.add(batch, math.inf, self.overtaken)
        self.is_current = batch.is_current
        if keys := self.backlog.next_postponed(99, 10**6):
            self.backlog.add_postponed(keys, self.read(keys), math.inf)
        self.take_events()
        if not self.is_paused:
            self.world.later("poll", self.poll)

    def read(self, keys):
        items = [self.world.get(key) for key in keys]
        self.overtaken.update(keys)
        if self.skips and (doubted := self.backlog.new_values(items)):
            self.world.later("doubt", lambda: self.world.hub.doubt(self.interest, doubted))
        return items

    def read_at_random(self):
        if self.covers(key := self.world.rng.choice(self.world.hot)):
            self.backlog.add(WatchBatch(self.read([key])), math.inf)
            self.take_events()

    def take_events(self):
        while self.backlog:
            [key] = self.backlog.oldest_keys(1)
            if not self.backlog.is_fresh(0):
                self.backlog.add(WatchBatch(self.read([key])), math.inf)
                self.backlog.keep_fresh([key], math.inf)
                continue
            _, self.state[key], version = self.backlog.take()
            assert not 0 < version <= self.highest.get(key, 0), "an event has gone back in time"
            self.highest[key] = max(version, self.highest.get(key, 0))


@rules.catches("W4", "absent counts as unchanged", CHANGES + "record", "(is_hinted and not version)", "False")
@rules.catches(
    "W4", "a late poll shares a read", FEED + "_end_round", "in round_.watches:", "in [*round_.watches, *watches]:"
)
@rules.catches("W4", "trimmed changes are forgotten", CHANGES + "trim", "self.lost = max(", "max(")
@rules.catches("W13", "a scan's values count as sent", FEED + "_end_scan", "watch.unsure_until =", "_ =")
@rules.catches("W13", "any renewal is left out", FEED + "_owed", "change.renews <= position", "change.renews")
@rules.catches("W13", "a doubted renewal stays one", CHANGES + "record", "0 if is_doubted else renews", "renews")
@rules.catches("W13", "a doubt comes too late", CHANGES + "record", "(is_doubted and", "(False and")
def test_every_watcher_gets_its_events_in_order_and_ends_with_the_last_values():
    for seed in range(SEEDS):
        world, watchers = World(seed), []
        for _ in range(BURSTS):
            world.begin_burst(watchers)
            world.run()
            for watcher, key in itertools.product(watchers, world.keys):
                assert not watcher.covers(key) or watcher.state.get(key) == world.get(key).value
                assert watcher.is_current


@rules.catches(
    "W4", "a read covers later hints", FEED + "_record", "self.changes.number_of(key) <= round_.last", "True"
)
def test_a_hint_that_overflows_during_a_read_causes_another_read():
    world = World(0, hinted_max=0, changes_bytes=10**6)
    watcher = Watcher(world)
    world.run()
    world.put(b"k", b"old")
    world.pending.pop()[1]()  # The read takes effect, and its result is on its way.
    world.put(b"k", b"new")
    world.run()
    assert watcher.state[b"k"] == b"new"


@rules.catches("W13", "passed changes count as sent", FEED + "_end_round", "watch.unsure_until =", "_ =")
def test_a_slow_watcher_gets_a_value_that_was_renewed_before_it_caught_up():
    world = World(0, hinted_max=99, changes_bytes=10**6)
    _, slow = Watcher(world), Watcher(world)
    world.run()
    slow.is_paused = True
    for key, value in [(b"k", b"old"), (b"k", b"new"), *[(b"%d" % each, b"") for each in range(9)], (b"k", b"new")]:
        world.put(key, value)
        world.run()
    slow.is_paused = False
    slow.poll()
    world.run()
    assert slow.state[b"k"] == b"new"


@rules.catches("W13", "a late value is ignored", BACKLOG + "add", "if self._skips_renewals:", "if False:")
def test_a_value_that_the_watcher_has_refused_as_late_is_sent_again_when_it_returns():
    world = World(0, hinted_max=99, changes_bytes=10**6)
    watcher = Watcher(world)
    world.put(b"k", b"a")
    world.run()
    world.put(b"k", b"b")
    for _ in "read", "result":
        world.pending.pop()[1]()
    world.store[b"k"] = Item(b"k", b"a", next(world.versions), 10**12)  # Its hint is late.
    watcher.backlog.add(WatchBatch(watcher.read([b"k"])), math.inf)
    world.run()
    world.put(b"k", b"b")
    world.run()
    assert watcher.state[b"k"] == b"b"


@rules.catches("W4", "every round has all polls", FEED + "_begin_round", "else self._due", "else self._waiting")
def test_a_new_watcher_costs_the_waiting_ones_nothing():
    world = World(0)
    for _ in range(20):
        Watcher(world, (b"k", False))
    world.run()
    new = Watcher(world, (b"k", False))
    with mock.patch.object(Feed, "_route", autospec=True, side_effect=Feed._route) as route:
        world.run()
    assert {call.args[1] for call in route.call_args_list} == {new.watch}


@rules.catches("W7", "a late poll stays current", FEED + "poll", "self._is_reading and self._is_slow", "False")
def test_a_watcher_whose_poll_arrives_during_a_slow_round_is_not_current():
    world, batches = World(0, hinted_max=99, changes_bytes=10**6), []
    Watcher(world)
    late = Watcher(world)
    world.run()
    late.is_paused = True
    world.put(b"k", b"old")
    world.run()
    late.watch.feed.shards.timeout_s = 8.0
    world.put(b"k", b"new")
    while not late.watch.feed._is_reading:
        world.pending.pop()[1]()
    world.hub.poll(late.watch, batches.append)
    assert [each.is_current for each in batches] == [False]


@rules.catches("W4", "only the round's polls get its changes", FEED + "_end_round", "!= round_.last", "< 0")
def test_a_change_that_is_found_for_a_new_watcher_reaches_the_waiting_ones():
    world = World(0)
    waiting = Watcher(world, (b"k", False))
    world.run()
    world.store[b"k"] = Item(b"k", b"v", 1, 0)  # Its hint is late.
    Watcher(world, (b"k", False))
    world.run()
    assert waiting.state[b"k"] == b"v"


test_mutant = rules.mutant_test()
