"""The workload of a Redis client whose pipelines share commits: many commands, scripts and MULTIs on the same keys.

The history checker finds a write that was lost or applied twice, but it sees the calls of a pipeline as concurrent.
Their order therefore has checks of its own. On the ledgers, which other clients write too, the lengths in the replies
must never fall. On new keys, which have no other writer, every reply must be that of a serial execution.
"""

from typing import Any, Final, NamedTuple

from paxoskv.core import operations
from paxoskv.sim.system.clients import LEDGERS
from paxoskv.sim.system.redis_client import Command, RedisClient, command_of
from paxoskv.sim.workload import Request

_LENGTHS: Final = (5, 8, 14)
_LEDGER_KINDS: Final = (operations.APPEND, operations.APPEND, operations.GET)
_ALL_KINDS: Final = (*_LEDGER_KINDS, operations.GET, operations.PUT, operations.CAS, operations.CAS, operations.DELETE)
"""A CAS expects an absent key, and is sent as SETNX."""
_SCRIPT: Final = b"""local replies = {}
for i, key in ipairs(KEYS) do
    local name, argument = ARGV[2 * i - 1], ARGV[2 * i]
    if argument == '' then replies[i] = redis.call(name, key) else replies[i] = redis.call(name, key, argument) end
end
return replies"""


class _Unit(NamedTuple):
    """One plain command, script or MULTI. Its last reply has the results of `requests`."""

    requests: list[Request]
    commands: list[Command]
    numbers: list[int]
    """The requests' calls in the history."""


class BusyKeysWorkload(RedisClient):
    """One client process. It connects to gateways and to nodes."""

    def _addresses(self) -> list[str]:
        return [*self._cluster.gateway_addresses * 2, *self._cluster.endpoints()[:2]]

    def _draw(self) -> Request:
        return operations.GET, LEDGERS[0], None, None

    async def _call(self) -> None:
        rng, has_other_writers = self._rng, self._rng.random() < 0.5
        # With a hash tag, or else often in different shards.
        start = rng.choice((b"redis/%b", b"redis/{%b}")) % self._history.new_token()
        keys = list(LEDGERS[:2]) if has_other_writers else [start + b"a", start + b"b"]
        kinds = _LEDGER_KINDS if has_other_writers else _ALL_KINDS
        share_of_both = rng.choice((0, 0.7, 1))
        units = [
            self._send_unit(keys if rng.random() < share_of_both else [keys[rng.random() < 0.15]], kinds)
            for _ in range(rng.choice(_LENGTHS))
        ]
        results: list[tuple[int, Request, Any]] = []
        is_known = True
        for unit in units:
            reply = [await self._read_reply() for _ in unit.commands][-1]
            if outcome := self._outcome_of_error(reply):
                is_known = is_known and outcome != "unknown"
                for number in unit.numbers:
                    self._history.complete(number, outcome)
                continue
            replies = reply if isinstance(reply, list) else [reply]
            for number, request, each in zip(unit.numbers, unit.requests, replies, strict=True):
                self._record(number, request[0], each)
                if is_known or has_other_writers:
                    results.append((number, request, each))
        self._world.marks["redis pipeline on busy keys"] += len(results) > 3
        self._check_lengths(results) if has_other_writers else self._check_serial(results)

    def _send_unit(self, keys: list[bytes], kinds: tuple[int, ...]) -> _Unit:
        rng, history = self._rng, self._history
        requests: list[Request] = []
        for key in keys:
            kind = rng.choice(kinds)
            requests.append(
                (kind, key, None if kind in (operations.GET, operations.DELETE) else history.new_token(), None)
            )
        commands = [_command_of(each) for each in requests]
        if len(keys) > 1 or rng.random() < 0.25:
            arguments = [word for name, _, *rest in commands for word in (name, *(rest or [b""]))]
            script = [b"EVAL", _SCRIPT, b"%d" % len(keys), *keys, *arguments]
            commands = rng.choice(([script], [[b"MULTI"], *commands, [b"EXEC"]]))
        numbers = [history.begin(self._name, operations.KIND_NAMES[each[0]], *each[1:]) for each in requests]
        self._send(commands)
        return _Unit(requests, commands, numbers)

    def _record(self, number: int, kind: int, reply: Any) -> None:
        if kind == operations.CAS:
            self._history.complete(number, "ok" if reply else "failed")
        else:
            result = None if kind == operations.PUT else bool(reply) if kind == operations.DELETE else reply
            self._history.complete(number, "ok", result)

    def _check_lengths(self, results: list[tuple[int, Request, Any]]) -> None:
        lengths: dict[bytes, int] = {}
        for number, (_, key, argument, _), reply in results:
            length = reply if isinstance(reply, int) else len(reply or b"")
            if length < lengths.get(key, 0) + (len(argument) if isinstance(argument, bytes) else 0):
                self._world.fail("order", f"call {number} has overtaken an earlier call of its pipeline")
            lengths[key] = length

    def _check_serial(self, results: list[tuple[int, Request, Any]]) -> None:
        values: dict[bytes, bytes] = {}
        for number, (kind, key, argument, _), reply in results:
            expected: object
            if not isinstance(argument, bytes):
                expected = values.get(key) if kind == operations.GET else int(values.pop(key, None) is not None)
            elif kind == operations.APPEND:
                values[key] = values.get(key, b"") + argument
                expected = len(values[key])
            elif kind == operations.PUT:
                values[key], expected = argument, b"OK"
            else:
                expected = int(values.setdefault(key, argument) is argument)
            if reply != expected:
                self._world.fail("order", f"call {number} has got {reply!r}, and not {expected!r}")


def _command_of(request: Request) -> Command:
    kind, key, argument, _ = request
    return [b"SETNX", key, argument] if kind == operations.CAS and isinstance(argument, bytes) else command_of(request)
