"""A connection's answers are divided into frames by the size of their values."""

from paxoskv.server.clients.connection import _ANSWERS_BYTES_MAX, _split_answers
from paxoskv.wire.client import Answer


def test_answers_are_split_in_order_and_an_oversized_one_still_gets_a_frame():
    half = bytes(_ANSWERS_BYTES_MAX // 2)
    values = [half * 3, None, half, 7, half, b"x"]
    parts = _split_answers([Answer(number, 0, value, 1) for number, value in enumerate(values)])
    assert [[answer.id for answer in part] for part in parts] == [[0, 1], [2, 3, 4], [5]]
