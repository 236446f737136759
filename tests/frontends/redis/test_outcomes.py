"""How commands report rare results."""

from typing import cast

import pytest

from paxoskv.core import errors
from paxoskv.core.context import NO_QUORUM
from paxoskv.core.operations import OK, VALUE_TOO_LARGE
from paxoskv.core.results import Result
from paxoskv.frontends.redis.commands.counters import incrbyfloat
from paxoskv.frontends.redis.commands.keyspace import _Flush
from paxoskv.frontends.redis.commands.table import write_failure
from paxoskv.frontends.redis.session import Session

QUORUM_TIMEOUT = Result(errors.Unavailable.status, b"no majority answered this scan in time", 0)


def test_a_partial_flush_is_not_a_definite_failure() -> None:
    flush = _Flush(None)
    assert (flush.failure(QUORUM_TIMEOUT) or b"").startswith(b"-UNAVAILABLE no majority")
    flush.deleted = 1
    assert (flush.failure(QUORUM_TIMEOUT) or b"").startswith(b"-UNKNOWN only some of the keys were changed")


def test_a_partial_write_is_not_a_definite_failure() -> None:
    assert write_failure([Result(OK, None, 1), NO_QUORUM]) == (
        b"-UNKNOWN only some of the keys were changed: this node is cut off from the majority\r\n"
    )


@pytest.mark.interpreted
def test_a_sum_that_is_too_long_for_a_value_is_an_error() -> None:
    """The node must neither crash nor return the old value as the sum."""
    answer = incrbyfloat(cast(Session, None), [b"k", b"1e4000"])
    for value in (None, b"5"):
        assert answer.finish(Result(VALUE_TOO_LARGE, value, 0), 2).startswith(
            b"-ERR string exceeds maximum allowed size"
        )
