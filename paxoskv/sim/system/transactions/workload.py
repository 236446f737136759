"""Draws transactions and plain operations on a few shared keys. Conditions use recently observed states."""

import random
from collections import deque
from typing import Final

from paxoskv.check.history import Argument
from paxoskv.core import operations
from paxoskv.sim.history.transaction import EXISTS, Action, Reply
from paxoskv.sim.system.history import TRANSACTION_PREFIX
from paxoskv.sim.system.world import World
from paxoskv.sim.workload import Request, key_names

_WRITES: Final = ("append", "append", "append", "put", "put", "swap", "delete")
# The longest must not end within a run.
_TTLS_S: Final = (None, None, None, 0.005, 0.03, 0.2, 3600.0)
_SIZES: Final = (1, 2, 2, 2, 3, 4)
_STATES_KEPT: Final = 3


class TransactionWorkload:
    """Shared by all clients of a run."""

    def __init__(self, world: World) -> None:
        self.keys = [TRANSACTION_PREFIX + name for name in key_names(world.scenario.transaction_keys)]
        self.only_appends = world.scenario.workload in ("append", "counter")
        self._history = world.history
        self._seen = {key: deque([Reply(None, 0)], _STATES_KEPT) for key in self.keys}
        self._history.keys.update(dict.fromkeys(self.keys))

    def saw(self, key: bytes, value: bytes | None, version: int) -> None:
        """Record a key's state for later conditions."""
        self._seen[key].append(Reply(value, version))

    def draw_keys(self, rng: random.Random) -> list[bytes]:
        """Return distinct keys in any order."""
        return rng.sample(self.keys, min(rng.choice(_SIZES), len(self.keys)))

    def draw_write(self, rng: random.Random, key: bytes) -> Action:
        """Return an unconditional write."""
        kind = "append" if self.only_appends else rng.choice(_WRITES)
        token = None if kind == "delete" else self._history.new_token()
        return Action(kind, key, token, ttl=rng.choice(_TTLS_S) if kind in ("put", "swap") else None)

    def draw_actions(self, rng: random.Random, has_conditions: bool) -> list[Action]:
        """Return a transaction. Some keys are only read or checked, and some have several actions."""
        keys = self.draw_keys(rng)
        actions = [self._draw_action(rng, key) for key in keys + rng.choices(keys, k=rng.choice((0, 0, 1, 2)))]
        if has_conditions and rng.random() < 0.4:
            for position in rng.sample(range(len(keys)), rng.choice((1, 1, len(keys)))):
                action = actions[position]
                if action.kind in ("put", "delete"):
                    actions[position] = action._replace(condition=self._recent(rng, action.key).version)
                else:
                    actions.append(Action("check", action.key, None, self._draw_condition(rng, action.key)))
        return actions

    def draw_plain(self, rng: random.Random) -> Request:
        """Return an operation on one key."""
        kind, key, token, _, _ = self._draw_action(rng, rng.choice(self.keys))
        value, version, _ = self._recent(rng, key)
        if kind == "put" and rng.random() < 0.2:
            return operations.CAS, key, token, value
        condition = version if kind in ("put", "delete") and rng.random() < 0.3 else None
        return operations.KIND_NAMES.index(kind), key, token, condition

    def _draw_action(self, rng: random.Random, key: bytes) -> Action:
        return Action("get", key) if rng.random() < 0.35 else self.draw_write(rng, key)

    def _draw_condition(self, rng: random.Random, key: bytes) -> Argument:
        value, version, _ = self._recent(rng, key)
        return rng.choice((value or 0, version, EXISTS))

    def _recent(self, rng: random.Random, key: bytes) -> Reply:
        return self._seen[key][-1] if rng.random() < 0.8 else rng.choice(self._seen[key])
