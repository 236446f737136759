"""A compiled generator keeps its locals after it has ended, and so can close a reference cycle."""

from harness.compiled import TESTS, output_words, start_compiled


def test_compiled_transactions_leave_no_reference_cycles() -> None:
    code = "import sys; from paxoskv.core.build import COMPILED; sys.path.insert(0, sys.argv[1])\n"
    code += "from harness.transaction_garbage import count_garbage; print(COMPILED, count_garbage())"
    assert output_words(start_compiled(code, str(TESTS))) == ["True", "{}"]
