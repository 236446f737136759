"""The prefix that reports leave out."""

import pytest

from paxoskv.check.report.key_prefix import common_prefix


@pytest.mark.parametrize(
    ("keys", "prefix"),
    [
        ([b"tests/run/k10", b"tests/run/k1\xff"], "tests/run/"),
        (["accounts:eu:", "accounts:eu:1"], "accounts:"),
        ([b"tests/\xff/a", b"tests/\xff/b"], ""),
        (["tests/run/a", "tests/run/b", 1], ""),
        (["tests/run/a", "tests/run/a"], ""),
        ([":a", ":b"], ""),
        ([], ""),
    ],
)
def test_a_prefix_is_long_text_that_ends_at_a_separator_and_leaves_each_key_a_name(keys, prefix):
    assert common_prefix(keys) == prefix
