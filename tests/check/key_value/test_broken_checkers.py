"""Mutation tests: the comparison with the oracle catches each deliberate bug in the checker."""

import pytest
from harness.mutants import Mutant, planted

from check.key_value.agreement import compare_seed

_CHAIN = "paxoskv.check.key_value.chain:Chain."
_TRANSITIONS = "paxoskv.check.key_value.gaps.transitions:Transitions."
_ZONES = "paxoskv.check.key_value.zones:Zones."
_SEARCH = "paxoskv.check.key_value.search:Search."
_CHECKER = ("paxoskv.check.key_value.checker",)

MUTANTS = (
    Mutant(
        "a chain ignores real time",
        "rule 4",
        _CHAIN + "_put_in_order",
        "if not any(map(operator.gt, latest, ended, strict=False)):",
        "if True:",
    ),
    Mutant(
        "a read need not match the writer of its version",
        "rule 1",
        _CHAIN + "_check_reads",
        "if not matches:",
        "if False:",
    ),
    Mutant(
        "two mutations may create the same version",
        "rule 3",
        _CHAIN + "_number_states",
        "if len(writers) < len(numbered_mutations):",
        "if False:",
    ),
    Mutant(
        "unobserved mutations never take effect",
        "unknown outcomes",
        _TRANSITIONS + "_useful_effects",
        "if value is REFUSED or value == content:",
        "if True:",
    ),
    Mutant(
        "unversioned deletes may move to any earlier gap",
        "gaps",
        _CHAIN + "first_gap",
        "return bisect.bisect_left(self.numbers, self._numbers_in_order[at - 1])",
        "return 0",
    ),
    Mutant(
        "zones may overlap",
        "rule 5",
        _ZONES + "_blocks",
        "if any(map(operator.gt, begun, ended[1:], strict=False)):",
        "if False:",
    ),
    Mutant(
        "linked clusters ignore real time",
        "rule 4",
        _ZONES + "_blocks",
        "if earliest[cluster] < start:",
        "if False:",
    ),
    Mutant(
        "an inexact zones verdict is trusted",
        "unknown outcomes",
        "paxoskv.check.key_value.checker:_by_value",
        "if finding.verdict is Verdict.ILLEGAL and not zones.exact:",
        "if False:",
    ),
    Mutant(
        "memoization ignores which unanswered operations were used",
        "memory",
        "paxoskv.check.key_value.search:_remember",
        "if any(used & ~node.used == 0 for used in before):",
        "if before:",
    ),
    Mutant(
        "pruning ignores unanswered writes that restore a value",
        "pruning",
        _SEARCH + "_may_leave",
        "if last >= following or unknown & ~used or any",
        "if last >= following or any",
    ),
    Mutant(
        "observed values are merged with unobserved ones",
        "symmetry",
        "paxoskv.check.key_value.symmetry:Symmetry.canonical",
        "is_observed = at < len(self._observed) and self._observed[at] == value",
        "is_observed = False",
    ),
    Mutant(
        "unobserved appends are not sorted by start",
        "lists",
        "paxoskv.check.key_value.numbering:number_list",
        "unobserved.sort(key=columns.starts.__getitem__)",
        "unobserved.reverse()",
        _CHECKER,
    ),
    Mutant(
        "the length that an append reported is ignored",
        "append rewrite",
        "paxoskv.check.key_value.append_rewrite:AppendRewrite._build_register",
        "if length is not None and (after is None or len(after) != length):",
        "if False:",
    ),
    Mutant(
        "a delete that found nothing counts as a mutation",
        "normal form",
        "paxoskv.check.key_value.normal:_may_have_deleted",
        "columns.results[row] is not False and ",
        "",
    ),
    Mutant(
        "unanswered writes do not count as writes",
        "reachability",
        "paxoskv.check.key_value.reachability:Writes.__init__",
        "[*form.mutations, *form.unknowns]",
        "form.mutations",
    ),
    Mutant(
        "an unanswered write cannot reset an appended value",
        "reachability",
        "paxoskv.check.key_value.reachability:Prefixes._can_write",
        "if self._unanswered_writers.get(value, 0) & ~used:",
        "if False:",
    ),
    Mutant(
        "a later write cannot reset an appended value",
        "reachability",
        "paxoskv.check.key_value.reachability:Prefixes._can_write",
        "return at < len(writers) and",
        "return False and",
    ),
)
SEEDS = 20_000
# Seeds known to catch a mutant, to save time. The other seeds are tried afterwards.
FIRST_SEEDS = {
    "memoization ignores which unanswered operations were used": 19_442,
    "unobserved appends are not sorted by start": 4160,
    "the length that an append reported is ignored": 1428,
    "an unanswered write cannot reset an appended value": 2725,
}


@pytest.mark.parametrize("mutant", MUTANTS, ids=str)
def test_the_oracle_catches_a_broken_checker(mutant: Mutant) -> None:
    first = FIRST_SEEDS.get(mutant.name, 0)
    with planted(mutant):
        for seed in (*range(first, SEEDS), *range(first)):
            try:
                disagreement = compare_seed(seed)[1]
            except Exception as error:  # A failed assertion in the checker also catches the mutant.
                disagreement = repr(error)
            if disagreement:
                return
    pytest.fail(f"{SEEDS:,} histories did not catch the mutant")
