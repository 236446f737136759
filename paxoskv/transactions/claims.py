"""Orders this node's own work on a key, so that it holds at most one place in the key's queue.

A *claim* is a local lock that is granted in order of arrival. A transaction claims each key before locking it, in the
same order, so claims add no deadlock. The writes that wait for a key share one claim.
"""

from collections import deque

from paxoskv.transactions.scheduler import Routine, Scheduler, Task


class Claims:
    """The claims of one node."""

    def __init__(self, scheduler: Scheduler) -> None:
        self.by_key: dict[bytes, deque[Task]] = {}
        """The owner of each claimed key, followed by the tasks that wait for it."""
        self._called: set[bytes] = set()
        self._scheduler = scheduler

    def request(self, key: bytes, task: Task) -> None:
        """Queue a task for a key. It is woken when it becomes the owner."""
        tasks = self.by_key.get(key)
        if tasks is None:
            self.by_key[key] = deque((task,))
        else:
            tasks.append(task)

    def owns(self, key: bytes) -> bool:
        """Whether the current task, which has requested the key, has got it."""
        return self.by_key[key][0] is self._scheduler.current

    def claim(self, key: bytes, deadline: float) -> Routine[bool]:
        """Wait for a key. Returns False, without the claim, at the deadline."""
        self.request(key, self._scheduler.current)
        if (yield from self._scheduler.wait_behind(self.by_key[key], lambda: self.owns(key), deadline)):
            return True
        self.release(key)
        return False

    def try_claim(self, key: bytes) -> bool:
        """Claim a key if it is free."""
        if key in self.by_key:
            return False
        self.by_key[key] = deque((self._scheduler.current,))
        return True

    def release(self, key: bytes) -> None:
        """Give up the current task's claim or request."""
        tasks = self.by_key[key]
        tasks.remove(self._scheduler.current)
        if tasks:
            self._scheduler.wake(tasks[0])
        else:
            del self.by_key[key]
            self._called.discard(key)

    def call(self, key: bytes) -> None:
        """Tell the key's owner that another node has seen this one become first in the queue."""
        if (tasks := self.by_key.get(key)) is not None:
            self._called.add(key)
            self._scheduler.wake(tasks[0])

    def is_called(self, key: bytes) -> bool:
        """Whether `call` has named the key since `forget_call`."""
        return key in self._called

    def forget_call(self, key: bytes) -> None:
        """Discard earlier calls, before using the node's turn."""
        self._called.discard(key)
