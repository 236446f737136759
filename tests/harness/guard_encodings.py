"""Hypothesis strategies for guards and the operations on them, and malformed examples of both."""

import msgpack
from hypothesis import strategies as st

from paxoskv.core import guard, guard_operations, operations
from paxoskv.core.guard import Lock, Place
from paxoskv.core.guard_operations import Acquire, Change, Commit, Evict, Receipt, Release, Reserve, Retry, Write

_versions = st.integers(0, 2**63 - 1)
_nodes = st.integers(1, 255)
_data = st.binary(max_size=6)
_writes = st.builds(Write, st.none() | _data, _versions, _versions)
_receipts = st.lists(st.builds(Receipt, st.just(bytes(17)), st.booleans(), _data), max_size=2).map(tuple)
_changes = st.builds(Change, _versions, st.none() | _writes, _receipts)
_decisions = st.dictionaries(st.binary(min_size=1, max_size=4), _changes, max_size=2).map(guard.encode_decision)
_locks = st.builds(Lock, _versions, _nodes, st.integers(0, 255), _data, _versions, _decisions)

guards = st.builds(
    guard.encode, st.none() | _locks, st.lists(st.builds(Place, _nodes, _versions), max_size=2).map(tuple)
)
"""Encoded guards, including the empty one."""
guard_arguments = st.one_of(
    st.builds(Acquire, _data, _versions, st.integers(0, 255), st.booleans(), st.booleans(), st.tuples(_data)),
    st.builds(Commit, _versions, st.none() | _writes, _decisions, _data),
    st.builds(Release, _versions, st.none() | _writes, st.booleans(), _receipts),
    st.just(Reserve()),
    st.builds(Evict, _versions),
    st.builds(Retry, _versions, st.booleans(), st.just(operations.PUT), _data),
).map(guard_operations.encode)

# Only the size of the stack limits the depth.
_DEEP = b"\x91" * 500_000 + b"\xc0"
VALID_ARGUMENT = msgpack.packb((1, 7, None, msgpack.packb({b"k": (8, (b"v", 0))}), b""))
MALFORMED_ARGUMENTS = {
    "no argument": None,
    "a number": 1,
    "no bytes": b"",
    "truncated": VALID_ARGUMENT[:-1],
    "an unknown tag": msgpack.packb((6, 1)),
    "a receipt without an id": msgpack.packb((2, 7, None, False, [(b"", True, b"")])),
    "deep nesting": b"\x93\x03\x01" + _DEEP,
    "a name above all versions": msgpack.packb((1, 2**63, None, b"", b"")),
    "a negative expiry": msgpack.packb((2, 7, (b"v", -1), False)),
    "a malformed decision": msgpack.packb((1, 7, None, b"\x01", b"")),
    "a decision for the empty key": msgpack.packb((1, 7, None, msgpack.packb({b"": (8, (b"v", 0))}), b"")),
    "a decision with a negative name": msgpack.packb((1, 7, None, msgpack.packb({b"k": (-1, (b"v", 0))}), b"")),
    "a retried get": msgpack.packb((4, 1, True, operations.GET, None)),
    "a retried transaction": msgpack.packb((4, 1, True, operations.TRANSACTION, b"")),
    "a retried guard operation": msgpack.packb((4, 1, True, operations.GUARD, VALID_ARGUMENT)),
    "a retried put without a value": msgpack.packb((4, 1, True, operations.PUT, None)),
}
VALID_GUARD = guard.encode(Lock(7, 1, 0, b"", 0), (Place(2, 8),))
MALFORMED_GUARDS = {
    "one byte": b"\x90",
    "truncated": VALID_GUARD[:-1],
    "neither a lock nor a queue": b"\x92\xc0\x90",
    "a long array header, which looks like a lock": b"\xdc\x00\x02\xc0\x91\x92\x02\x08",
    "deep nesting": b"\x93\xc0\x90" + _DEEP,
    "a malformed decision": guard.encode(Lock(7, 1, 0, b"", 0, b"\x01"), ()),
}
