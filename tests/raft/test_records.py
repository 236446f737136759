"""The encoding of Raft records."""

from harness.guard_encodings import guards
from hypothesis import given
from hypothesis import strategies as st

from paxoskv.core.limits import HEAD_BYTES
from paxoskv.raft import records
from paxoskv.raft.records import Guarded, Record

versions = st.integers(1, 2**63 - 1)


@st.composite
def any_record(draw):
    value = draw(st.none() | st.binary(max_size=40))
    expires_at = 0 if value is None else draw(st.just(0) | versions)
    guarded = draw(st.none() | st.builds(Guarded, st.just(0) if value is None else versions, guards))
    return Record(b"k", value, draw(versions), expires_at, guarded)


@given(any_record())
def test_encoding_round_trips(record):
    assert records.parse(record.to_blob()) == (record.value, record.version, record.expires_at, record.guarded)


@given(any_record())
def test_the_head_alone_shows_the_versions_expiry_and_guard(record):
    head = record.to_blob()[:HEAD_BYTES]
    value, version, expires_at, guarded = records.parse(head)
    assert (value is None, version, expires_at) == (record.value is None, record.version, record.expires_at)
    assert (guarded is None) == (record.guarded is None)
    if guarded is not None:
        assert (guarded.modified, bool(guarded.guard)) == (record.guarded.modified, bool(record.guarded.guard))
    assert bool(records.tombstone_version(head)) == (record.value is None and record.guarded is None)
