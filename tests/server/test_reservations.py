"""A reservation delays only its key, keeps the order, and always ends."""

import asyncio

from paxoskv.core.operations import GET, Operation
from paxoskv.server.clients.reservations import Reservations


async def test_delayed_operations_run_in_order_after_the_block():
    announced, submitted = [], []
    reservations = Reservations(1, lambda: announced.append(reservations.announced_keys()))
    first, other, second = (Operation(GET, key) for key in (b"a", b"b", b"a"))
    with reservations.reserve(b"a"):
        assert reservations.delay([first, other, second], submitted.extend) == [other]
        reservations.update(2, ())
        assert submitted == []
    assert submitted == [first, second]
    assert announced == [(b"a",), ()]


async def test_the_reservation_of_a_failed_node_expires():
    reservations = Reservations(1, lambda: None)
    reservations.update(2, (b"a",))
    submitted = asyncio.get_running_loop().create_future()
    operations = [Operation(GET, b"a")]
    assert reservations.delay(operations, submitted.set_result) == []
    assert await asyncio.wait_for(submitted, 30) == operations


async def test_too_many_delayed_operations_end_the_reservation():
    reservations, submitted = Reservations(1, lambda: None), []
    reservations.update(2, (b"a",))
    operations = [Operation(GET, b"a") for _ in range(5000)]
    others = reservations.delay(operations, submitted.extend)
    assert submitted + others == operations
