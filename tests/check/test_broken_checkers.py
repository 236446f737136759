"""Checkers that are broken on purpose: the comparison with the model notices each of them."""

import pytest
from harness.mutants import Mutant, planted

from check.test_agreement import compare_seed

_CHAIN = "paxoskv.check.chain:Chain."
_TRANSITIONS = "paxoskv.check.gaps.transitions:Transitions."
_ZONES = "paxoskv.check.zones:Zones."
_SEARCH = "paxoskv.check.search:Search."
_CHECKER = ("paxoskv.check.key_value",)

MUTANTS = (
    Mutant(
        "a chain does not look at the clock",
        "rule 4",
        _CHAIN + "_put_in_order",
        "if not any(map(operator.gt, latest, ended)):",
        "if True:",
    ),
    Mutant(
        "what was seen need not be what was made", "rule 1", _CHAIN + "_check_reads", "if not matches:", "if False:"
    ),
    Mutant(
        "one version may be made twice",
        "rule 3",
        _CHAIN + "_number_states",
        "if len(writers) < len(numbered_mutations):",
        "if False:",
    ),
    Mutant(
        "a mutation that nobody saw never happened",
        "unknown outcomes",
        _TRANSITIONS + "_useful_effects",
        "if value is REFUSED or value == content:",
        "if True:",
    ),
    Mutant(
        "deletes without a version go anywhere",
        "gaps",
        _CHAIN + "first_gap",
        "return bisect.bisect_left(self.numbers, self._numbers_in_order[at - 1])",
        "return 0",
    ),
    Mutant(
        "zones may overlap",
        "rule 5",
        _ZONES + "_blocks",
        "if any(map(operator.gt, begun, ended[1:])):",
        "if False:",
    ),
    Mutant(
        "a chain of tied values does not look at the clock",
        "rule 4",
        _ZONES + "_blocks",
        "if earliest[cluster] < start:",
        "if False:",
    ),
    Mutant(
        "zones are believed where they are not exact",
        "unknown outcomes",
        "paxoskv.check.key_value:_by_value",
        "if finding.verdict is Verdict.ILLEGAL and not zones.exact:",
        "if False:",
    ),
    Mutant(
        "a state is visited once, whatever was used up",
        "memory",
        "paxoskv.check.search:_remember",
        "if any(used & ~node.used == 0 for used in before):",
        "if before:",
    ),
    Mutant(
        "a value that only unknown mutations bring back is not left",
        "pruning",
        _SEARCH + "_may_leave",
        "if last >= following or unknown & ~used or any",
        "if last >= following or any",
    ),
    Mutant(
        "a value that was shown is like any other",
        "lost writes",
        "paxoskv.check.symmetry:Symmetry.canonical",
        "is_observed = at < len(self._observed) and self._observed[at] == value",
        "is_observed = False",
    ),
    Mutant(
        "appends that nobody saw came in any order",
        "lists",
        "paxoskv.check.numbering:number_list",
        "unobserved.sort(key=columns.starts.__getitem__)",
        "unobserved.reverse()",
        _CHECKER,
    ),
    Mutant(
        "the length that an append told is not looked at",
        "texts",
        "paxoskv.check.append_rewrite:AppendRewrite._build_register",
        "if length is not None and (after is None or len(after) != length):",
        "if False:",
    ),
    Mutant(
        "a delete that found nothing removed something",
        "normal form",
        "paxoskv.check.normal:_may_have_deleted",
        "columns.results[row] is not False and ",
        "",
    ),
    Mutant(
        "unanswered writes do not count as writes",
        "reachability",
        "paxoskv.check.reachability:Writes.__init__",
        "[*form.mutations, *form.unknowns]",
        "form.mutations",
    ),
    Mutant(
        "an unanswered write cannot reset an appended value",
        "reachability",
        "paxoskv.check.reachability:Prefixes._can_write",
        "if self._unanswered_writers.get(value, 0) & ~used:",
        "if False:",
    ),
    Mutant(
        "a later write cannot reset an appended value",
        "reachability",
        "paxoskv.check.reachability:Prefixes._can_write",
        "return at < len(writers) and",
        "return False and",
    ),
)
SEEDS = 20_000
# Where the search begins, so that it is short; the others are tried after that.
BEGIN = {
    "a state is visited once, whatever was used up": 19_442,
    "appends that nobody saw came in any order": 4160,
    "the length that an append told is not looked at": 1428,
    "an unanswered write cannot reset an appended value": 2725,
}


@pytest.mark.parametrize("mutant", MUTANTS, ids=str)
def test_a_broken_checker_is_noticed(mutant: Mutant) -> None:
    begin = BEGIN.get(mutant.name, 0)
    with planted(mutant):
        for seed in (*range(begin, SEEDS), *range(begin)):
            try:
                wrong = compare_seed(seed)[1]
            except Exception as error:  # An order that its own assertions refuse is noticed as well.
                wrong = repr(error)
            if wrong:
                return
    pytest.fail(f"{SEEDS:,} histories did not notice it")
