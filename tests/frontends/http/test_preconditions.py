"""A write's attempts honour its headers, however the key changes between them."""

import itertools

import pytest

from paxoskv.core.operations import holds
from paxoskv.frontends.http.preconditions import Preconditions

HEADERS = [None, "*", '"0"', '"2"', 'W/"2"', '"1", "3"', "0, 2", '"other"']
VERSIONS = range(5)


def is_met(condition, version):
    return condition is None or holds(condition, b"" if version else None, version, 0, None)


def check_attempts(kind):
    for match, none_match in itertools.product(HEADERS, repeat=2):
        headers = kind.parse(match, none_match)
        assert all(headers.allows(each) for each in VERSIONS if is_met(headers.first_condition(), each))
        for seen in filter(headers.allows, VERSIONS):
            condition = headers.condition_after(seen)
            assert is_met(condition, seen)
            assert all(headers.allows(later) for later in [0, *VERSIONS[seen:]] if is_met(condition, later))


def test_an_attempt_applies_only_to_a_version_that_the_headers_allow():
    check_attempts(Preconditions)


def test_a_mutant_that_trusts_the_version_that_it_has_seen_is_caught():
    class Trusting(Preconditions):
        def condition_after(self, version):
            return None

    with pytest.raises(AssertionError):
        check_attempts(Trusting)


def test_a_write_that_excludes_only_past_versions_does_not_race_with_other_writers():
    assert Preconditions.parse(None, '"1", "2"').condition_after(3) is None
