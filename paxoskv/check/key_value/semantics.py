"""What each operation does to a key, restated from the documentation and not from the store.

A key holds bytes or is absent. put and swap set it; delete makes it absent; cas sets it if it holds the expected value;
incr adds to its value, read as a signed 64-bit decimal, where an absent key counts as 0; append adds bytes at its end,
where an absent key counts as empty. put and delete may require a version, where 0 means absent. An absent key satisfies
no other version, even if the store reports the version at which it was deleted.
"""

from typing import Final

from paxoskv.check.history import APPEND, CAS, DELETE, INCR, PUT, SWAP, Answer, Argument, Value

INTEGER_MIN: Final = -(2**63)
INTEGER_MAX: Final = 2**63 - 1

REFUSED: Final = object()
"""Returned by `effect` if the operation, or its result, is impossible."""


def number_of(value: Value) -> int | None:
    """Parse a value as a signed 64-bit decimal. Returns 0 for an absent key, and None if it is not such a number."""
    if value is None:
        return 0
    if len(value) > 20:
        return None
    try:
        number = int(value)
    except ValueError:
        return None
    # int() also accepts non-canonical forms: +1, 01, 1_0.
    return number if b"%d" % number == value and INTEGER_MIN <= number <= INTEGER_MAX else None


def text_of(number: int) -> bytes:
    """Encode a number as a value."""
    return b"%d" % number


def effect(
    kind: int,
    argument: Argument,
    condition: Argument,
    result: Answer,
    answered: bool,
    value: Value,
    version: int | None,
) -> object:
    """The value after a mutation takes effect on `value`, or REFUSED.

    `version` is the current version. If it is None, a condition on a version above 0 fails. `result` is checked only if
    `answered` is true.
    """
    if kind == PUT:
        if condition is None:
            return argument
        return argument if condition == (0 if value is None else version) else REFUSED
    if kind == DELETE:
        # Only an unconditional delete without a result can count as a mutation of an absent key.
        if value is None and not (answered and result is None and condition is None):
            return REFUSED
        return None if condition is None or (condition != 0 and condition == version) else REFUSED
    if kind == CAS:
        return argument if value == condition else REFUSED
    if kind == SWAP:
        return REFUSED if answered and value != result else argument
    if kind == INCR:
        number = number_of(value)
        if number is None:
            return REFUSED
        assert isinstance(argument, int)
        number += argument
        if not INTEGER_MIN <= number <= INTEGER_MAX or (answered and result is not None and result != number):
            return REFUSED
        return text_of(number)
    assert kind == APPEND
    assert isinstance(argument, bytes)
    longer = argument if value is None else value + argument
    return REFUSED if answered and result is not None and result != len(longer) else longer


def can_produce(kind: int, argument: Argument, result: Answer, value: Value) -> bool:
    """Whether a mutation can produce `value` from some state. `result` is None if it reported none."""
    if kind == DELETE:
        return value is None
    if value is None:
        return False
    if kind == INCR:
        return number_of(value) is not None and (result is None or result == number_of(value))
    if kind == APPEND:
        assert isinstance(argument, bytes)
        return value.endswith(argument) and result in (None, len(value))
    return argument == value
