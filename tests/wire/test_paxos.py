"""Paxos messages round-trip, and invalid ones are rejected."""

import contextlib
import tracemalloc
from collections.abc import Callable

import msgpack
import pytest
from harness.guard_encodings import (
    MALFORMED_ARGUMENTS,
    MALFORMED_GUARDS,
    VALID_ARGUMENT,
    VALID_GUARD,
    guard_arguments,
    guards,
)
from hypothesis import given
from hypothesis import strategies as st

from paxoskv.core import errors, operations
from paxoskv.core.errors import ProtocolError
from paxoskv.core.results import Result
from paxoskv.paxos import messages, register
from paxoskv.paxos.messages import Message
from paxoskv.wire import paxos

numbers = st.integers(0, 2**40)
keys = st.binary(min_size=1, max_size=12)
ballots = st.integers(1, 2**40)
versions = st.integers(1, 2**60)


@st.composite
def registers(draw: st.DrawFn) -> bytes:
    made = register.Register()
    made.value = draw(st.none() | st.binary(max_size=20))
    made.modified = draw(st.integers(0, 2**60))
    made.expires_at = draw(st.integers(0, 2**60)) if made.value is not None else 0
    made.horizon = draw(st.integers(0, 2**60))
    made.lineage = draw(st.dictionaries(st.integers(1, 255), st.tuples(versions, versions), max_size=4))
    made.had_guard = draw(st.booleans())
    made.guard = draw(guards) if made.had_guard else b""
    return register.encode(made)


def guarded(guard: bytes) -> bytes:
    made = register.Register()
    made.guard, made.had_guard = guard, True
    return register.encode(made)


refusals = st.lists(st.builds(messages.Refusal, keys, st.integers(0, 2**40), st.booleans()), max_size=3).map(tuple)
arguments = st.none() | st.binary(max_size=8) | st.integers(-(2**63), 2**63 - 1)


@st.composite
def proposals(draw: st.DrawFn) -> Message:
    prepares = draw(st.lists(st.tuples(keys, ballots, st.integers(0, 2**60)), max_size=4))
    accepts = draw(st.lists(st.tuples(keys, versions, registers()), max_size=4))
    columns = [tuple(column) for column in zip(*prepares, strict=True)] or [(), (), ()]
    columns += [tuple(column) for column in zip(*accepts, strict=True)] or [(), (), ()]
    return messages.Proposals(draw(numbers), *columns)


@st.composite
def promises(draw: st.DrawFn) -> Message:
    pairs = draw(st.lists(st.tuples(st.integers(0, 2**60), st.none() | st.just(b"") | registers()), max_size=4))
    accepted, found = [tuple(column) for column in zip(*pairs, strict=True)] or [(), ()]
    return messages.Promised(draw(numbers), draw(numbers), accepted, found, draw(refusals), draw(st.integers(0, 2**60)))


@st.composite
def relayed(draw: st.DrawFn) -> messages.ForwardedOperation:
    if draw(st.booleans()):
        return messages.ForwardedOperation(draw(numbers), draw(ballots), operations.GUARD, draw(guard_arguments), None)
    kind = draw(st.integers(1, operations.TRANSACTION - 1))
    parts = st.tuples(arguments, arguments, st.none() | st.integers(-1, 2**63 - 1))
    drawn = draw(parts.filter(lambda drawn: operations.is_well_formed(kind, *drawn)))
    return messages.ForwardedOperation(draw(numbers), draw(ballots), kind, *drawn)


statuses = st.sampled_from([*range(operations.ID_USED + 1), *errors.BY_STATUS])
any_message: st.SearchStrategy[Message] = st.one_of(
    proposals(),
    promises(),
    st.builds(messages.Accepted, numbers, refusals),
    st.builds(messages.Refused, numbers, refusals),
    st.builds(messages.Reads, numbers, st.lists(keys, max_size=4).map(tuple)),
    st.builds(messages.Versions, numbers, st.lists(st.integers(0, 2**60), max_size=4).map(tuple), numbers),
    st.builds(messages.StampedReads, numbers, st.lists(keys, max_size=4).map(tuple)),
    st.just(messages.StampedVersions(1, (0, 7, 0), 9, ((3, 9), (0, 0)))),
    st.builds(messages.Fetches, st.lists(st.builds(messages.Fetch, numbers, keys), max_size=3).map(tuple)),
    st.builds(
        messages.Registers,
        st.lists(st.builds(messages.Fetched, numbers, st.integers(0, 2**60), registers()), max_size=3).map(tuple),
    ),
    st.builds(
        messages.Forwards,
        st.lists(
            st.builds(
                messages.ForwardItem, numbers, keys, ballots, st.lists(relayed(), min_size=1, max_size=3).map(tuple)
            ),
            max_size=2,
        ).map(tuple),
    ),
    st.builds(
        messages.ForwardReplies,
        st.lists(
            st.builds(
                messages.ForwardReply,
                numbers,
                st.integers(0, 2**40),
                numbers,
                st.lists(
                    st.builds(Result, statuses, arguments, st.integers(0, 2**60), st.integers(0, 2**63 - 1)),
                    max_size=3,
                ).map(tuple),
            ),
            max_size=2,
        ).map(tuple),
    ),
    st.builds(
        messages.Evaluations,
        st.tuples(
            st.builds(
                messages.Evaluated,
                keys,
                ballots,
                st.integers(1, 9),
                st.tuples(numbers),
                st.tuples(st.builds(Result, statuses, arguments, st.integers(0, 2**60))),
            )
        ),
    ),
    st.builds(messages.ChecksumPages, numbers, keys, st.none() | keys),
    st.just(messages.ChecksumPage(1, b"", (b"k",), (7,), None, checksums=(2**32 - 1,))),
    st.builds(messages.Pages, numbers, keys, st.none() | keys, st.none() | st.integers(1, 2**60), st.booleans()),
    st.lists(st.tuples(keys, st.integers(0, 2**60)), max_size=4).flatmap(
        lambda found: st.builds(
            messages.Page,
            numbers,
            keys,
            st.just(tuple(key for key, _ in found)),
            st.just(tuple(version for _, version in found)),
            st.none() | keys,
        )
    ),
)


@given(any_message)
def test_messages_round_trip(message: Message) -> None:
    arrived = paxos.CODEC.decode(paxos.CODEC.encode(message))
    assert arrived == message


@given(any_message, st.data())
def test_a_damaged_message_is_a_message_or_a_protocol_error(message: Message, data: st.DataObject) -> None:
    encoded = bytearray(paxos.CODEC.encode(message))
    for _ in range(data.draw(st.integers(1, 3))):
        encoded[data.draw(st.integers(0, len(encoded) - 1))] = data.draw(st.integers(0, 255))
    try:
        arrived = paxos.CODEC.decode(bytes(encoded))
    except ProtocolError:
        return
    assert type(arrived) in messages.Message.__args__  # type: ignore[attr-defined]


def test_stamped_versions_need_bounds_for_each_key_without_a_vote() -> None:
    with pytest.raises(ProtocolError):
        paxos.CODEC.decode(paxos.CODEC.encode(messages.StampedVersions(1, (0, 7, 0), 9, ((3, 9),))))


structures = st.recursive(
    st.none() | st.booleans() | st.integers(-(2**63), 2**64 - 1) | st.binary(max_size=40) | st.text(max_size=3),
    lambda inner: st.lists(inner, max_size=8),
    max_leaves=30,
)


@given(st.integers(-1, 19), st.lists(structures, max_size=8))
def test_any_structure_is_a_message_or_a_protocol_error(tag: int, rest: list[object]) -> None:
    with contextlib.suppress(ProtocolError):
        paxos.CODEC.decode(msgpack.packb([tag, *rest]))


TOMBSTONE = bytes(26)
NO_REGISTERS = [b"\x01\xff" + bytes(24), TOMBSTONE + b"x", b"\x02" + bytes(25), b"\x01", "text"]
# A message template, a valid value for its field, and invalid values.
GAPS: dict[str, tuple[Callable[[object], object], object, list[object]]] = {
    "ballots": (lambda x: (0, 1, [b"k"], x, [0], [], [], []), [1], [[], [0], [2**43], [True], [1.0]]),
    "known versions": (lambda x: (0, 1, [b"k"], [1], x, [], [], []), [0], [[], [-1], [2**63]]),
    "a key": (lambda x: (0, 1, [x], [1], [0], [], [], []), b"k", [b"", "k", None]),
    "versions": (lambda x: (0, 1, [], [], [], [b"k"], x, [TOMBSTONE]), [1], [[], [0], [2**63]]),
    "a register": (lambda x: (0, 1, [], [], [], [b"k"], [1], [x]), TOMBSTONE, [b"", *NO_REGISTERS]),
    "what follows": (lambda x: (1, 1, [], *x), [], [[0]]),  # type: ignore[misc]
    "promised registers": (lambda x: (2, 1, 0, [1], x, [], 0), [None], [[], *[[each] for each in NO_REGISTERS]]),
    "a fetched register": (lambda x: (7, [(1, 0, x)]), b"", [*NO_REGISTERS]),
    "a relay": (
        lambda x: (8, [(1, b"k", 1, x)]),
        [(1, 1, operations.PUT, b"v", None)],
        [[], [(1, 1, operations.GET, None, None)], [(1, 1, operations.PUT, 1, None)], [(1, 1, 99, None, None)]],
    ),
    "a relayed transaction": (
        lambda x: (8, [(1, b"k", 1, [(1, 1, x, VALID_ARGUMENT, None)])]),
        operations.GUARD,
        [operations.TRANSACTION, operations.GUARD + 1],
    ),
    "a guard operation": (
        lambda x: (8, [(1, b"k", 1, [(1, 1, operations.GUARD, x, None)])]),
        VALID_ARGUMENT,
        [*MALFORMED_ARGUMENTS.values()],
    ),
    "a guard operation's condition": (
        lambda x: (8, [(1, b"k", 1, [(1, 1, operations.GUARD, VALID_ARGUMENT, x)])]),
        None,
        [1, b"v"],
    ),
    "a guard": (
        lambda x: (0, 1, [], [], [], [b"k"], [1], [x]),
        guarded(VALID_GUARD),
        [
            *map(guarded, MALFORMED_GUARDS.values()),
            *[guarded(VALID_GUARD)[:size] for size in range(len(guarded(VALID_GUARD)))],
            guarded(VALID_GUARD)[: register.HEAD_BYTES] + bytes(4),
        ],
    ),
    "a result": (
        lambda x: (9, [(1, 0, 0, [x])]),
        (0, None, 1, 0),
        [
            (99, None, 1, 0),
            (operations.ID_USED + 1, None, 1, 0),
            (0, "v", 1, 0),
            (0, None, -1, 0),
            (0, None, 1, 2**63),
        ],
    ),
    "a page's limit": (lambda x: (10, 1, b"", None, x), 1, [0]),
    "a page's versions": (lambda x: (11, 1, b"", [b"k"], x, None), [0], [[]]),
    "tombstones": (lambda x: (12, 1, True, *x), ([b"k"], [1]), [([], []), ([b"k"], []), ([b"k"], [0])]),  # type: ignore[misc]
    "copied registers": (lambda x: (15, 1, b"", [b"k"], [1], [1], x, None, 0), [TOMBSTONE], [[], [b""], [b"x"]]),
    "copied promises": (lambda x: (15, 1, b"", [b"k"], x, [0], [b""], None, 0), [1], [[], [0]]),
}


@pytest.mark.parametrize("gap", GAPS)
def test_invalid_field_values_are_refused(gap: str) -> None:
    around, right, wrong = GAPS[gap]
    paxos.CODEC.decode(msgpack.packb(around(right)))
    for each in wrong:
        with pytest.raises(ProtocolError):
            paxos.CODEC.decode(msgpack.packb(around(each)))


def test_declared_lengths_allocate_no_memory() -> None:
    reads = b"\x93\x04\x01\xdd" + (10_000_000).to_bytes(4, "big")
    tracemalloc.start()
    try:
        with pytest.raises(ProtocolError):
            paxos.CODEC.decode(reads)
        assert tracemalloc.get_traced_memory()[1] < 1_000_000
    finally:
        tracemalloc.stop()
