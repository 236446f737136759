"""Ties the test of a rule to the mutants that it must catch."""

import pytest

from harness.mutants import Mutant, planted


class Rules:
    """The mutants of one test module."""

    def __init__(self):
        self._cases = []

    def catches(self, rule, name, where, old, new, *arguments, also=()):
        """Declare that the decorated test, called with `arguments`, fails once `old` becomes `new` in `where`."""
        mutant = Mutant(name, rule, f"paxoskv.{where}", old, new, tuple([f"paxoskv.{module}" for module in also]))
        return self.catches_mutant(mutant, *arguments)

    def catches_mutant(self, mutant, *arguments):
        """Like `catches`, for a mutant that the simulators share."""

        def register(test):
            self._cases.append(pytest.param(test, arguments, mutant, id=f"{mutant.rule}-{mutant.name}"))
            return test

        return register

    def mutant_test(self):
        """Return the test of all mutants that have been declared."""

        @pytest.mark.interpreted
        @pytest.mark.parametrize(("test", "arguments", "mutant"), self._cases)
        def test_mutant(test, arguments, mutant):
            with planted(mutant), pytest.raises(AssertionError):
                test(*arguments)

        return test_mutant
