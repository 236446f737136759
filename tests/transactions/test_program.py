"""An action in a transaction does what the single-key operation does."""

import pytest
from harness.transactions import START_MS, World, get, incr

from paxoskv.core import operations
from paxoskv.core.operations import EXISTS, KEEP, NEVER, OK
from paxoskv.core.transaction import Action, decode_answer

LATER = START_MS + 60_000
ACTIONS = [
    (operations.GET,),
    (operations.PUT, b"7"),
    (operations.PUT, b"7", EXISTS, KEEP),
    (operations.PUT, b"7", None, KEEP),
    (operations.DELETE,),
    (operations.DELETE, None, b"12"),
    (operations.CAS, b"7", b"12"),
    (operations.CAS, b"7"),
    (operations.INCR, 3),
    (operations.APPEND, b"3"),
    (operations.SWAP, b"7"),
    (operations.EXPIRE, None, None, LATER + 1),
    (operations.EXPIRE, None, None, NEVER),
    (operations.TAKE,),
    (operations.RENEW, None, None, LATER + 1),
    (operations.SETRANGE, operations.range_argument(1, b"7")),
    (operations.INCRFLOAT, b"0.5"),
]


def observe(fields, key, exists, is_transaction):
    """Return the action's result and the key's state after it, without versions."""
    world = World()
    if exists:
        world.call(1, Action(operations.PUT, key, b"12", expiry=LATER))
    action = Action(fields[0], key, *fields[1:])
    if is_transaction:
        call = world.wait(world.begin(1, action, incr(b"m")))
        result = decode_answer(call.result.value).results[0]
        assert ("m" in world.settle()) == (call.status == OK)
    else:
        result = world.wait(world.submit(1, action)).result
    return [(each.status, each.value, each.expires_at) for each in (result, world.call(2, get(key)))]


@pytest.mark.parametrize("fields", ACTIONS, ids=lambda fields: operations.KIND_NAMES[fields[0]])
def test_an_action_has_the_result_and_effect_of_its_operation(fields):
    for key in (b"anchor", b"other"):
        for exists in (True, False):
            assert observe(fields, key, exists, True) == observe(fields, key, exists, False)


def test_every_kind_is_compared():
    assert {fields[0] for fields in ACTIONS} == set(range(operations.TRANSACTION))
