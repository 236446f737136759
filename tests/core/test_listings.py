"""Short scans that skip storage return the same keys as those that use it."""

import random

import pytest
from harness.mutants import Mutant, planted

from paxoskv.core import listings
from paxoskv.core.scan import LocalPages
from paxoskv.paxos.records import Record, Records

KEYS = [b"%02d" % number for number in range(30)]


class Store:
    """A cache over a dictionary."""

    def __init__(self):
        self.records, self.disk, self.requests, self.reads = Records(1 << 20), {}, [], 0
        self.pages = LocalPages(self.records, self.requests.append)

    def write(self, key, promised):
        record = self.records.admit(key, self.disk.get(key))
        record.promised = promised
        self.records.mark_dirty(record)

    def checkpoint(self, cache_bytes):
        self.records.begin_checkpoint()
        saved = dict(self.records.checkpoint_slice(1024))
        self.disk = {key: blob for key, blob in (self.disk | saved).items() if blob}
        self.records.flushed(list(saved))
        self.records.cache_bytes = cache_bytes
        self.records.evict()

    def scan(self, start, end, limit):
        answers = []
        self.pages.page(start, end, lambda *page: answers.append(page), 0.0, limit, is_awaited=True)
        self.pages.advance()
        while self.requests:
            self.reads += 1
            rows = sorted(row for row in self.disk.items() if start <= row[0] < (end or b"z"))
            self.pages.scanned(self.requests.pop().number, rows[:limit], rows[limit - 1][0] if rows[limit:] else None)
            self.pages.advance()
        [(keys, blobs, following)] = answers
        assert len(keys) <= limit
        assert following is None or following > start
        records = [self.records.resident.get(key) or Record.from_blob(key, blobs[key]) for key in keys]
        return [(record.key, record.promised) for record in records if record.promised], following


def check_random_histories():
    for seed in range(30):
        rng, store, model = random.Random(seed), Store(), {}
        for step in range(1, 150):
            key = rng.choice(KEYS)
            model[key] = rng.choice((0, step, step))
            store.write(key, model[key])
            if rng.random() < 0.2:
                store.checkpoint(rng.choice((5000, 1 << 20)))
            if rng.random() < 0.03:
                store.pages.tick(100.0)
            start, end = rng.choice(KEYS), rng.choice((None, None, rng.choice(KEYS)))
            found, following = store.scan(start, end, rng.choice((*range(1, 9), 1000)))
            assert found == sorted(
                row for row in model.items() if row[1] and start <= row[0] < (following or end or b"z")
            )


@pytest.mark.parametrize("budget", [500, 1 << 20])
def test_pages_match_a_model_under_writes_checkpoints_and_evictions(budget, monkeypatch):
    monkeypatch.setattr(listings, "_BYTES_MAX", budget)
    check_random_histories()


@pytest.mark.parametrize(
    ("where", "old", "new"),
    [
        ("scan:LocalPages._list", "if newer else", "if False else"),
        ("scan:LocalPages._serve", " and self._records.resident.has_all(keys)", ""),
        ("listings:Listings.first", "is_covered or len(keys) == count", "True"),
        ("listings:Listings.first", "not position % 2", "False"),
    ],
)
def test_the_model_catches_a_mutant(where, old, new):
    with (
        planted(Mutant(old, "section 4", f"paxoskv.core.{where}", old, new)),
        pytest.raises((AssertionError, KeyError)),
    ):
        check_random_histories()


def test_a_resident_range_is_read_from_storage_once():
    store = Store()
    for key in KEYS:
        store.write(key, 1)
    store.checkpoint(1 << 20)
    store.scan(KEYS[0], None, 20)
    store.write(b"05+", 2)
    assert store.scan(KEYS[5], None, 3)[0] == [(b"05", 1), (b"05+", 2), (b"06", 1)]
    assert store.reads == 1
