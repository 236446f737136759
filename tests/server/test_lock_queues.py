"""The rules of a node's lock queues that whole-system runs rarely reach."""

from paxoskv.server.clients.lock_queues import WAITERS_MAX, LockQueues
from paxoskv.wire.lock_queue import Ask


class QueueNode:
    def __init__(self):
        self.places = {}
        self.queues = LockQueues(lambda via, place: self.places.update({int(place.waiter): (via, place)}))

    def ask(self, waiter, serial=1, ticket=0, via=1, leaves=False, name=b"l", now=0.0, wall_ms=1000):
        self.queues.on_ask(via, Ask(name, b"%016d" % waiter, serial, ticket, leaves=leaves), now, wall_ms)
        return self.places.get(waiter, (0, None))[1]


def test_a_clock_that_steps_back_does_not_reorder_waiters():
    node = QueueNode()
    first, second = node.ask(2), node.ask(1, wall_ms=5)
    assert (first.is_first, second.is_first) == (True, False)
    assert first.ticket < second.ticket


def test_a_late_request_through_an_abandoned_node_changes_nothing():
    node = QueueNode()
    node.ask(1)
    node.ask(2, serial=5, via=2)
    node.ask(2, serial=4, via=3)
    node.ask(2, serial=4, via=3, leaves=True)
    node.ask(1, serial=2, leaves=True)
    via, place = node.places[2]
    assert (via, place.serial, place.is_first) == (2, 5, True)


def test_a_challenge_learns_that_its_waiter_is_first():
    node = QueueNode()
    node.ask(1)
    node.ask(2)
    assert not node.ask(2, serial=0).is_first
    node.ask(1, serial=2, leaves=True)
    assert node.ask(2, serial=0).is_first


def test_a_dropped_waiter_regains_its_place_and_silent_queues_disappear():
    node = QueueNode()
    ticket = node.ask(1).ticket
    node.ask(2)
    node.queues.tick(1.0)
    assert node.places[2][1].is_first
    assert node.ask(1, serial=2, ticket=ticket, now=1.0).is_first
    assert not node.ask(2, serial=2, now=1.0).is_first
    node.queues.tick(10.0)
    assert not node.queues


def test_waiters_beyond_the_limit_compete_without_a_place():
    node = QueueNode()
    places = [node.ask(waiter) for waiter in range(WAITERS_MAX + 1)]
    assert [place.is_first for place in places] == [True, *[False] * (WAITERS_MAX - 1), True]
    assert len(node.queues) == WAITERS_MAX
