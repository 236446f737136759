"""The pace of the sweep, and the CPU budget of background scans."""

import pytest

from paxoskv.core.records.sweep import Findings, Sweep
from paxoskv.core.scan_budget import SHARE, ScanBudget


class Pages:
    """A store of `count` pages, of one key each, that answers at once."""

    checkpoints = 0

    def __init__(self, count):
        self.count = count
        self.pages_with_unsaved_keys = 0

    def page(self, start, end, found, now, limit):
        self.pages_with_unsaved_keys += 1
        self.saved(start, found, limit)

    def saved(self, start, found, limit):
        number = int(start or 0)
        found([b"%d" % number], {}, b"%d" % (number + 1) if number + 1 < self.count else None)


def pass_durations(cpu_share, findings, pages=20, expiring=False):
    """Return the durations of two passes. `findings` maps page numbers to keys to remove."""
    budget = ScanBudget()
    budget.charge(100 * cpu_share, 100.0)
    sweep = Sweep(Pages(pages), lambda keys, blobs: Findings(findings.get(int(keys[0]), 0), expiring), budget)
    durations = []
    for number in range(2):
        began = now = sweep.deadline()
        while sweep.counters["sweeps"] == number:
            now = sweep.deadline()
            sweep.tick(now, False, False, pages)
        durations.append(now - began)
    return durations


def test_a_pass_lists_unsaved_keys_only_if_no_checkpoint_has_begun_since_the_last_pass():
    pages, counts = Pages(3), []
    sweep = Sweep(pages, lambda keys, blobs: Findings(0, False), ScanBudget())
    for number, checkpoints in enumerate([0, 0, 1, 2, 2]):
        pages.checkpoints, pages.pages_with_unsaved_keys = checkpoints, 0
        while sweep.counters["sweeps"] == number:
            sweep.tick(sweep.deadline(), False, False, 3)
        counts.append(pages.pages_with_unsaved_keys)
    assert counts == [0, 3, 0, 0, 3]


def test_a_sweep_that_finds_nothing_slows_down_but_finishes_when_the_budget_is_spent():
    assert pass_durations(1.0, {})[0] > 4 * pass_durations(0.0, {})[0]


def test_pages_with_findings_are_exempt_from_the_budget():
    findings = dict.fromkeys(range(20), 1)
    assert pass_durations(1.0, findings) == pass_durations(0.0, findings)


def test_the_pass_after_one_with_many_findings_is_exempt_from_the_budget():
    assert pass_durations(1.0, {18: 100})[1] == pytest.approx(pass_durations(0.0, {18: 100})[1])


def test_a_slowed_sweep_finds_expiring_keys_before_the_timer_wheel_needs_them():
    assert max(pass_durations(1.0, {}, 2000, True)) < 600


def test_only_a_finished_pass_shows_that_no_key_expires():
    first, second = pass_durations(1.0, {}, 2000, False)
    assert first < 600 < second


def test_a_small_store_with_expiring_keys_is_still_swept_slowly():
    assert pass_durations(1.0, {}, 20, True)[1] > 4 * pass_durations(0.0, {}, 20, True)[1]


def test_the_budget_holds_scans_to_its_share_and_recovers_from_load():
    budget, used = ScanBudget(), 0.0
    budget.charge(1000.0, 1000.0)
    assert budget.is_spent
    for _ in range(1000):
        cpu_s = 0.01 if budget.is_spent else 0.2
        budget.charge(cpu_s, 1.0)
        used += cpu_s
    assert used / 1000 == pytest.approx(SHARE, rel=0.05)


@pytest.mark.parametrize("expiring", [False, True])
def test_the_sweep_of_a_large_store_rests_until_it_changes_unless_keys_expire(expiring):
    sweep = Sweep(Pages(400), lambda keys, blobs: Findings(0, expiring), ScanBudget())

    def passes_until(end, state):
        while sweep.deadline() < end:
            sweep.tick(sweep.deadline(), False, False, 400, state)
        return sweep.counters["sweeps"]

    before = passes_until(1000, "first")
    assert (before == 3) != expiring
    assert passes_until(1110, "changed") > before
