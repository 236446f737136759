"""The rules of a node's lock queues that whole-system runs rarely reach."""

from paxoskv.server.clients.lock_queues import WAITERS_MAX, LockQueues
from paxoskv.wire.lock_queue import Ask


class Keeper:
    def __init__(self):
        self.places = {}
        self.queues = LockQueues(lambda via, place: self.places.update({int(place.waiter): (via, place)}))

    def ask(self, waiter, serial=1, ticket=0, via=1, leaves=False, name=b"l", now=0.0, wall_ms=1000):
        self.queues.on_ask(via, Ask(name, b"%016d" % waiter, serial, ticket, leaves=leaves), now, wall_ms)
        return self.places.get(waiter, (0, None))[1]


def test_a_clock_that_steps_back_does_not_reorder_waiters():
    keeper = Keeper()
    first, second = keeper.ask(2), keeper.ask(1, wall_ms=5)
    assert (first.is_first, second.is_first) == (True, False)
    assert first.ticket < second.ticket


def test_a_late_request_through_an_abandoned_node_changes_nothing():
    keeper = Keeper()
    keeper.ask(1)
    keeper.ask(2, serial=5, via=2)
    keeper.ask(2, serial=4, via=3)
    keeper.ask(2, serial=4, via=3, leaves=True)
    keeper.ask(1, serial=2, leaves=True)
    via, place = keeper.places[2]
    assert (via, place.serial, place.is_first) == (2, 5, True)


def test_a_dropped_waiter_regains_its_place_and_silent_queues_disappear():
    keeper = Keeper()
    ticket = keeper.ask(1).ticket
    keeper.ask(2)
    keeper.queues.tick(1.0)
    assert keeper.places[2][1].is_first
    assert keeper.ask(1, serial=2, ticket=ticket, now=1.0).is_first
    assert not keeper.ask(2, serial=2, now=1.0).is_first
    keeper.queues.tick(10.0)
    assert not keeper.queues


def test_waiters_beyond_the_limit_compete_without_a_place():
    keeper = Keeper()
    places = [keeper.ask(waiter) for waiter in range(WAITERS_MAX + 1)]
    assert [place.is_first for place in places] == [True, *[False] * (WAITERS_MAX - 1), True]
    assert len(keeper.queues) == WAITERS_MAX
