"""The checker agrees with exhaustive search on small random histories.

To compare the seeds from FIRST up to LAST, run in tests/: python -m check.transactions.test_agreement FIRST LAST
"""

import collections
import sys
from dataclasses import replace

import pytest

from check.transactions.agreement import checks, disagreement
from check.transactions.evidence import FORBIDDEN
from check.transactions.generator import MODELS, generate, generate_dirty
from check.transactions.oracle import LEVELS, SESSION, SNAPSHOT, STRICT, UNCOMMITTED
from paxoskv.check.transactions import checker, forcing, open_orders
from paxoskv.check.transactions.history import TransactionHistory


def _smaller(history):
    """Yield the history without one transaction, or without one step."""
    for at, each in enumerate(history):
        shorter = [each.steps[:cut] + each.steps[cut + 1 :] for cut in range(len(each.steps))]
        for rest in [[], *[[replace(each, steps=steps)] for steps in shorter if history.model != "bank"]]:
            transactions = [*history.transactions[:at], *rest, *history.transactions[at + 1 :]]
            yield TransactionHistory(history.model, transactions, initial=history.initial)


def _describe(history, level, options):
    """Minimise a history on which the two disagree, and print it."""
    scratch = collections.Counter()
    while smaller := next((each for each in _smaller(history) if disagreement(each, level, options, scratch)), None):
        history = smaller
    lines = [f"{history.model}, {level} {options}: {disagreement(history, level, options, scratch)}"]
    lines += [f"initially {history.initial}"]
    lines += [f"{each.number}: {each.start} to {each.finish}, {each.outcome}, {each.steps}" for each in history]
    return "\n    ".join(lines)


def compare_seed(seed, tally):
    """Return the first disagreement on a seed's histories, or None."""
    general = generate(seed)
    cases = [(general, *check) for check in checks(general.model)]
    for history, level, options in [*cases, (generate_dirty(seed), SESSION * (seed % 2) + UNCOMMITTED, {})]:
        if disagreement(history, level, options, tally if history is general else collections.Counter()):
            return f"seed {seed}, {_describe(history, level, options)}"
    return None


@pytest.mark.parametrize("seeds", [range(400), range(400, 2000)], ids=str)
def test_the_checker_agrees_with_exhaustive_search(seeds):
    tally = collections.Counter()
    for seed in seeds:
        found = compare_seed(seed, tally)
        assert not found, found
    for model in MODELS:
        for level, _ in checks(model):
            # Registers hide the order of writes, so few of their histories prove a write cycle.
            least = len(seeds) // (200 if model == "rw-register" and level.endswith("read-uncommitted") else 40)
            assert min(tally[model, level, True], tally[model, level, False]) >= least, (model, level)
    assert FORBIDDEN[STRICT] <= set(tally), "the sample lacks an anomaly"
    assert tally["proof"], "the sample lacks a contradiction among forced orders"
    searched = [("list-append", SNAPSHOT), ("bank", STRICT), *(("rw-register", level) for level in LEVELS[:-1])]
    assert all(tally[model, level, "no-valid-order"] for model, level in searched), "the sample lacks a failed search"


@pytest.mark.parametrize("forces", [True, False])
def test_forcing_and_the_search_each_agree_on_their_own(monkeypatch, forces):
    """Otherwise a short search confirms these small histories first, and forcing refutes them first."""
    if forces:
        monkeypatch.setattr(open_orders, "_finds_order", lambda search, budget: False)
    else:
        monkeypatch.setattr(forcing, "_ROUNDS_MAX", 0)
    tally = collections.Counter()
    for seed in (seed for seed in range(800) if MODELS[seed % len(MODELS)] == "rw-register"):
        found = compare_seed(seed, tally)
        assert not found, found
    assert tally["no-valid-order"] > 20
    assert bool(tally["proof"]) == forces


def test_a_stronger_level_confirms_only_what_exhaustive_search_does(monkeypatch):
    def decide(inference, budget, holds_at_stronger_level):
        tally["implied"] += (holds := holds_at_stronger_level(budget))
        return None if holds else open_orders.decide_open_orders(inference, budget, lambda budget: False)

    monkeypatch.setattr(checker, "decide_open_orders", decide)
    tally = collections.Counter()
    for seed in range(1, 300, len(MODELS)):
        found = compare_seed(seed, tally)
        assert not found, found
    assert tally["implied"] > 20


def main():
    tally = collections.Counter()
    seeds = range(int(sys.argv[1]), int(sys.argv[2]))
    disagreements = 0
    for seed in seeds:
        if found := compare_seed(seed, tally):
            disagreements += 1
            print(found, flush=True)
    anomalies = {name: tally[name] for name in sorted(FORBIDDEN[STRICT])}
    print(f"{len(seeds):,} histories of transactions, {disagreements} disagreements: {anomalies}")
    sys.exit(bool(disagreements))


if __name__ == "__main__":
    main()
