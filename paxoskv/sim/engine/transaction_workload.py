"""Draws transactions and pipelines on the keys of a run's workload."""

from typing import Final

from msgspec.structs import replace

from paxoskv.core import operations, transaction
from paxoskv.core.stamps import Seen
from paxoskv.core.transaction import CHECK, Action
from paxoskv.sim.engine import transaction_calls
from paxoskv.sim.engine.call import RecordedCall
from paxoskv.sim.engine.carrier import LIFETIMES_MS
from paxoskv.sim.engine.parameters import Configuration
from paxoskv.sim.workload import Request, Workload

_KEYS_MAX: Final = 4
_SNAPSHOT_SHARE: Final = 0.25
_HOLD_SHARE: Final = 0.1
_ABANDONED_HOLD_SHARE: Final = 0.2
# One failed condition fails all actions, so most writes of a transaction have none.
_CONDITIONAL_SHARE: Final = 0.3
_NO_RESULTS_SHARE: Final = 0.1


class TransactionWorkload:
    """Its writes come from `workload`, so their values are unique and suit the plain operations on the same keys.

    A transaction writes a key at most once, and afterwards only reads it. So every version in an answer is committed.
    """

    def __init__(self, configuration: Configuration, workload: Workload) -> None:
        self._configuration = configuration
        self._workload = workload
        self._rng = configuration.new_rng("transaction workload")
        self._checks_rng = configuration.new_rng("checked transactions")

    def draw(self) -> Request | None:
        """Return a transaction, or None if the next request is not one."""
        rng, keys = self._rng, self._workload.keys
        if rng.random() >= self._configuration.transactions:
            return None
        keys = rng.sample(keys, min(rng.choice((1, 2, 2, 2, 2, 3, 3, _KEYS_MAX)), len(keys)))
        gets = [Action(operations.GET, key) for key in keys]
        shape = rng.random()
        if shape < _SNAPSHOT_SHARE or self._checks_rng.random() < self._configuration.checks / 2:
            request = transaction.Request(gets)
        elif shape < _SNAPSHOT_SHARE + _HOLD_SHARE:
            request = transaction.Request(gets, hold=1 + rng.getrandbits(32), begins_hold=True)
            if self._checks_rng.random() < self._configuration.checks / 2:
                request = replace(request, expects_checks=True)
        else:
            actions = [action for key in keys for action in self._draw_actions(key)]
            request = transaction.Request(actions, wants_results=rng.random() >= _NO_RESULTS_SHARE)
        return transaction_calls.encode(request)

    def draw_pipeline(self) -> list[tuple[float, Request]]:
        """Return writes to one key with their ascending delays, or nothing if the next request is not a pipeline."""
        rng, configuration = self._rng, self._configuration
        if not configuration.transactions or rng.random() >= configuration.pipelines:
            return []
        key, spread_s = rng.choice(self._workload.keys), configuration.round_s * rng.choice((0, 1, 4))
        delays = sorted(rng.uniform(0, spread_s) for _ in range(rng.choice((2, 3, 4))))
        writes = [self._draw_write(key) for _ in delays]
        return [(at, (each.kind, key, each.argument, each.condition)) for at, each in zip(delays, writes, strict=True)]

    def learn(self, call: RecordedCall) -> Request | None:
        """Note what a transaction has read, and return any request that takes over its hold or checks its reads."""
        request, answer = transaction_calls.decode(call.request), transaction_calls.answer_of(call)
        actions = request.actions if answer.failed is None else [request.actions[answer.failed]]
        seen = list(zip(actions, answer.results, strict=False))
        for action, result in seen:
            value = action.argument if action.writes and result.status == operations.OK else result.value
            if action.kind != CHECK or action.condition is not None:
                self._workload.saw(action.key, value if isinstance(value, bytes) else None, result.version)
        is_snapshot = not request.begins_hold and all([action.kind == operations.GET for action in request.actions])
        if is_snapshot and seen and self._checks_rng.random() < self._configuration.checks:
            return self._draw_checked({action.key: result.version for action, result in seen})
        if not request.begins_hold or self._rng.random() < _ABANDONED_HOLD_SHARE:
            return None
        checks = [Action(CHECK, action.key, None, result.version) for action, result in seen]
        written = self._rng.sample(request.keys(), self._rng.randint(1, len(seen)))
        successor = transaction.Request([*checks, *map(self._draw_write, written)], hold=request.hold)
        if self._checks_rng.random() < self._configuration.checks:
            others = sorted(set(self._workload.keys).difference(request.keys()))
            recent = {key: self._workload.recent(key)[1] for key in others[:1]}
            successor = replace(successor, checks={key: version for key, version in recent.items() if version})
        return transaction_calls.encode(successor)

    def _draw_checked(self, versions: dict[bytes, int]) -> Request:
        """Return a transaction on one or two keys that depends on these versions of some others."""
        rng, keys = self._checks_rng, self._workload.keys
        own = rng.sample(keys, rng.randint(1, 2) if len(keys) > 2 else 1)
        actions = [action for key in own for action in self._draw_actions(key)]
        checks: dict[bytes, Seen] = {
            key: version for key, version in versions.items() if (rng.random() < 0.2 if key in own else version)
        }
        return transaction_calls.encode(transaction.Request(actions, checks=checks))

    def _draw_actions(self, key: bytes) -> list[Action]:
        get = Action(operations.GET, key)
        shape = self._rng.randrange(10)
        if shape < 2:
            return [get]
        if shape < 3:
            value, version = self._workload.recent(key)
            return [Action(CHECK, key, None, self._rng.choice((None, version, version, value)))]
        write = self._draw_write(key)
        if write.kind == operations.PUT and self._rng.random() < self._configuration.expiring:
            write = replace(write, lifetime_ms=self._rng.choice(LIFETIMES_MS))
        return [write] if shape < 6 else [get, write] if shape < 9 else [write, get]

    def _draw_write(self, key: bytes) -> Action:
        kind, _, argument, condition = self._workload.draw_write(key)
        if self._rng.random() < _CONDITIONAL_SHARE:
            return Action(kind, key, argument, condition)
        return Action(operations.PUT if kind == operations.CAS else kind, key, argument)
