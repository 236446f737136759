"""Runs Ivy's `ivy_check`, and restarts the solver when it takes too long.

    python -O tools/ivy_check.py [action=NAME] [trace=true] MODEL.ivy

Z3 settles almost every obligation of these proofs within a second, but now and then wanders off for hours, depending on
its random choices. Each obligation therefore gets a limit, and another try with another seed if it reaches that limit.
Ivy alone turns the model into obligations, and none passes unless Z3 has proved it. The limit counts the solver's
steps, not time, so the outcome does not depend on the machine's speed.

`-O` skips the checks that Ivy makes of its own data structures, which take much of its time.
"""

import gc
import sys
from types import ModuleType
from typing import Any, Final

import z3

# Ivy imports this module for its windows, which the checks never open. Python no longer has it.
sys.modules["tkinter.tix"] = ModuleType("tkinter.tix")

from ivy import ivy_check, ivy_solver, ivy_utils  # noqa: E402

_STEPS_AT_FIRST: Final = 300_000
_TRIES: Final = 40


def decide(solver: Any) -> Any:
    """Return whether the solver's assertions are satisfiable. This replaces Ivy's function of the same name."""
    solver.set(rlimit=_STEPS_AT_FIRST)
    result = solver.check()
    for seed in range(_TRIES):
        if result != z3.unknown:
            return result
        # Some obligations need Z3's instantiation of quantifiers by pattern, and others drown in it.
        retry = z3.SimpleSolver() if seed % 2 else z3.Solver()
        retry.set(rlimit=_STEPS_AT_FIRST * (3 + seed), random_seed=seed, ematching=seed % 2 == 0)
        retry.add(solver.assertions())
        result = retry.check()
        if result == z3.sat:
            solver.model = retry.model  # For `trace=true`.
    if result == z3.unknown:
        raise ivy_utils.IvyError(None, f"Z3 can neither prove nor refute this in {_TRIES + 1} tries")
    return result


if __name__ == "__main__":
    gc.disable()  # Ivy builds millions of small objects, and keeps most of them.
    ivy_solver.decide = decide
    # The models compare numbers under quantifiers, which is outside the fragment that Ivy knows to be decidable.
    sys.argv.insert(1, "complete=fo")
    try:
        ivy_check.main()
    finally:
        if ivy_check.failures:  # With `trace=true`, Ivy prints the first example and then exits as if it had passed.
            sys.exit("The proof has failed. Search the output for FAIL.")
