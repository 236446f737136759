"""Glob matching: agreement with a backtracking reference, and worst-case patterns."""

from hypothesis import given
from hypothesis import strategies as st

from paxoskv.frontends.redis.commands.globs import matcher


def matches(pattern: bytes, key: bytes) -> bool:
    """Reference matcher for `*` and `?`."""
    if not pattern:
        return not key
    if pattern[:1] == b"*":
        return any(matches(pattern[1:], key[start:]) for start in range(len(key) + 1))
    return key != b"" and pattern[:1] in (b"?", key[:1]) and matches(pattern[1:], key[1:])


def strings_of(letters: bytes) -> st.SearchStrategy[bytes]:
    return st.lists(st.sampled_from(letters), max_size=10).map(bytes)


@given(members=strings_of(b"abc-^"), key=strings_of(b"abcd-^"))
def test_a_character_class_matches_its_bytes(members: bytes, key: bytes) -> None:
    negated, named = members[:1] == b"^", members.removeprefix(b"^")
    allowed: set[int] = set()
    while named:
        if named[1:2] == b"-":
            # If the range has no end, Redis uses the closing bracket as its end, and closes the class there.
            end = named[2] if len(named) > 2 else ord("]")
            allowed.update(range(min(named[0], end), max(named[0], end) + 1))
            named = named[3:]
        else:
            allowed.add(named[0])
            named = named[1:]
    assert matcher(b"[" + members + b"]", 10)(key) is (len(key) == 1 and (key[0] in allowed) is not negated)


@given(pattern=strings_of(b"ab*?"), key=strings_of(b"ab"))
def test_matching_agrees_with_the_reference(pattern: bytes, key: bytes) -> None:
    assert matcher(pattern, 10)(key) is matches(pattern, key)


def test_no_pattern_keeps_a_node_busy() -> None:
    """Backtracking would take exponential time."""
    nested = matcher(b"a*" * 500 + b"b", 1024)
    assert not nested(b"a" * 1024)
    assert nested(b"a" * 1023 + b"b")
    assert not matcher(b"*a" * 512 + b"[bc]*?b", 1024)(b"a" * 1000)
    # Each part consumes a byte, so a pattern with too many cannot match.
    assert not matcher(b"*?" * 32_768, 1024)(b"a" * 1024)


def test_a_pattern_may_have_one_part_per_key_byte() -> None:
    assert matcher(b"*?" * 1024, 1024)(b"a" * 1024)
    assert not matcher(b"*?" * 1024, 1024)(b"a" * 1023)
