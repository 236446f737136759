"""Key names and key distributions for the load generator."""

import bisect
import itertools
import os
import random
from collections.abc import Callable
from typing import Final

from paxoskv.tools.load.plan import Plan

# YCSB's constant.
_ZIPF_THETA: Final = 0.99
_SHUFFLED: Final = "hot keys are spread over all keys"


class Keys:
    """All keys of one process's part of a load, by index."""

    def __init__(self, plan: Plan, rng: random.Random) -> None:
        self._prefix = os.fsencode(plan.prefix)
        self.names = [
            self._prefix + b"%d" % number for number in range(1 if plan.distribution == "one-key" else plan.keys)
        ]
        self._inserts = itertools.count(plan.keys + plan.part, plan.parts)
        self.draw = self._new_sampler(plan, rng)
        """Draws a key index from the plan's distribution."""

    def insert(self) -> int:
        """Add a new key and return its index."""
        self.names.append(self._prefix + b"%d" % next(self._inserts))
        return len(self.names) - 1

    def draw_pair(self) -> tuple[bytes, bytes]:
        """Draw two different keys."""
        first, second = self.draw(), self.draw()
        return self.names[first], self.names[second - 1 if second == first else second]

    def _new_sampler(self, plan: Plan, rng: random.Random) -> Callable[[], int]:
        names = self.names
        count = len(names)
        uniform = rng.random
        if plan.distribution in ("zipf", "latest"):
            weights = list(itertools.accumulate(1 / rank**_ZIPF_THETA for rank in range(1, count + 1)))
            total = weights[-1]
            if plan.distribution == "latest":
                return lambda: len(names) - 1 - bisect.bisect_left(weights, uniform() * total)
            order = list(range(count))
            # Use a fixed seed, so that all processes agree on the hot keys.
            random.Random(_SHUFFLED).shuffle(order)
            return lambda: order[bisect.bisect_left(weights, uniform() * total)]
        if plan.distribution == "sequential":
            cycle = itertools.cycle(range(plan.part % count, count, plan.parts))
            return lambda: next(cycle)
        return lambda: int(uniform() * count)
