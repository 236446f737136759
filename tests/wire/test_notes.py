"""The transaction layer's message round-trips, and invalid ones are rejected."""

import msgpack
import pytest
from hypothesis import given
from hypothesis import strategies as st

from paxoskv.core.errors import ProtocolError
from paxoskv.transactions.notes import NOTES, Notes
from paxoskv.wire import framing, peer

keys = st.binary(min_size=1, max_size=4)
names = st.integers(0, 2**63 - 1)
times = st.floats(0, 1e9)
notes = st.builds(
    Notes,
    times,
    st.lists(st.tuples(keys, names), max_size=2),
    st.lists(st.tuples(keys, names, st.booleans()), max_size=2),
    times,
    st.lists(keys, max_size=2),
)


@given(notes, st.data())
def test_notes_round_trip_and_a_truncated_one_is_refused(message, data):
    encoded = framing.encode(message)
    assert peer.parse_frame(encoded) == message
    with pytest.raises(ProtocolError):
        peer.parse_frame(encoded[: data.draw(st.integers(0, len(encoded) - 1))])


@pytest.mark.parametrize(
    "fields",
    [(), ("now",), (1.0, [(b"", 1)]), (1.0, [(b"k", -1)]), (1.0, [], [(b"k", 1)]), (1.0, [], [], 0.0, [b""])],
    ids=[
        "no time",
        "text for a time",
        "the empty key",
        "a negative name",
        "a reply without an answer",
        "an empty turn",
    ],
)
def test_invalid_notes_are_refused(fields):
    with pytest.raises(ProtocolError):
        peer.parse_frame(msgpack.packb((NOTES, *fields)))
