"""Register encoding."""

from harness.guard_encodings import guards
from hypothesis import given
from hypothesis import strategies as st

from paxoskv.core import operations
from paxoskv.core.operations import Operation
from paxoskv.paxos import ballot as ballots
from paxoskv.paxos import register
from paxoskv.paxos.propose.evaluate import Draft
from paxoskv.paxos.register import Register

ORIGIN = 2
u64 = st.integers(0, 2**64 - 1)


@st.composite
def any_register(draw: st.DrawFn) -> Register:
    found = Register()
    found.value = draw(st.none() | st.binary(max_size=40))
    found.modified, found.horizon = draw(u64), draw(u64)
    found.expires_at = 0 if found.value is None else draw(u64)
    found.lineage = draw(st.dictionaries(st.integers(1, 255), st.tuples(u64, u64), max_size=9))
    found.had_guard = draw(st.booleans())
    found.guard = draw(guards) if found.had_guard else b""
    return found


@given(any_register())
def test_encoding_round_trips(given_register: Register) -> None:
    encoded = register.encode(given_register)
    decoded = register.decode(encoded)
    for name in Register.__slots__:
        assert getattr(decoded, name) == getattr(given_register, name)
    assert register.encode(decoded) == encoded
    assert register.user_view(encoded) == (
        given_register.value,
        given_register.version,
        given_register.expires_at,
    )


@given(any_register())
def test_the_header_alone_shows_the_version_expiry_and_guard(whole: Register) -> None:
    head = register.encode(whole)[: register.HEAD_BYTES]
    assert register.user_view(head) == (None if whole.value is None else b"", whole.version, whole.expires_at)
    assert register.has_guard(head) == bool(whole.guard)
    assert register.is_tombstone(head) == (whole.value is None and not whole.guard)


@st.composite
def plain(draw: st.DrawFn) -> Register:
    """Generate mostly simple registers with few coordinators."""
    found = draw(any_register())
    found.guard = b""
    if draw(st.booleans()):
        found.horizon, found.expires_at = draw(st.sampled_from((0, 2**28 + 1))), 0
    if draw(st.booleans()):
        found.lineage = draw(st.dictionaries(st.integers(1, 3), st.tuples(u64, u64)))
    if ORIGIN in found.lineage:
        found.lineage[ORIGIN] = (draw(st.integers(0, 9)), found.modified)
    return found


@given(
    plain(),
    st.integers(10, 19),
    st.integers(1, 2**40),
    st.integers(0, 9),
    st.binary(max_size=40),
    st.integers(-1, 1),
    st.booleans(),
)
def test_the_put_shortcut_matches_general_evaluation(
    before: Register, number: int, ballot: int, step: int, value: bytes, late_ms: int, expires: bool
) -> None:
    draft = Draft(ballot << ballots.STEP_BITS | step, register.EMPTY)
    draft.register = before
    wall_ms = min(max(before.expires_at + late_ms, 0), 2**62)
    operation = Operation(operations.PUT, b"k", value, expiry=wall_ms + 1 if expires else None)
    operation.number, operation.exposed = number, ballot
    if ballots.ballot_of(before.horizon) >= ballot:
        before.horizon = 0  # An owner's ballot is always above the horizon.
    encoded = register.encode(before)
    is_plain = not 0 < before.expires_at <= wall_ms
    draft.apply(ORIGIN, operation, 1000, wall_ms)
    version = ballot << ballots.STEP_BITS | step + 1
    found = register.successor(encoded, ORIGIN, number, version, value, operation.expiry or 0, wall_ms)
    assert found == (register.encode(before) if is_plain else None)


@given(st.binary(max_size=80))
def test_any_bytes_are_a_register_or_a_value_error(data: bytes) -> None:
    try:
        register.check([data])
    except ValueError:
        return
    decoded = register.decode(data)
    meaningless = bool(data) and (data[0] & register.KIND_MASK == register.EXPIRING) != any(data[10:18])
    assert register.encode(decoded) == data or not data or meaningless or _repeats_an_origin(data)
    assert register.user_view(data) == (decoded.value, decoded.version, decoded.expires_at)


def _repeats_an_origin(data: bytes) -> bool:
    return len(register.decode(data).lineage) < data[1]


def test_a_key_that_was_never_written_is_absent_at_version_0() -> None:
    assert register.user_view(register.EMPTY) == (None, 0, 0)
    assert register.decode(register.EMPTY).version == 0
