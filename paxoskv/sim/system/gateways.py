"""The machines that run gateways, and the workload of the Redis clients that use them."""

import asyncio
import math
from typing import Any, Final

from paxoskv.core.address import Address
from paxoskv.core.errors import Unavailable
from paxoskv.gateway.service import Gateway, Settings
from paxoskv.runtime.logs import Log, format_fields
from paxoskv.sim.history.pipelines import Command
from paxoskv.sim.system.expiry import Expirer
from paxoskv.sim.system.loop import ProcessLoop
from paxoskv.sim.system.nodes import Cluster, InlineWorker
from paxoskv.sim.system.redis_client import RedisWorkload, command_of
from paxoskv.sim.system.world import World, new_client
from paxoskv.sim.workload import Request, Workload

_REDIS_PORT: Final = 6379
_API_PORT: Final = 8080
_COUNTER: Final = b"redis/counter"
_SCRIPT: Final = b"return redis.call(ARGV[1], KEYS[1], unpack(ARGV, 2))"


class GatewayServer:
    """A machine that runs `paxoskv gateway`. Once one exists, Redis clients connect only to gateways."""

    def __init__(self, cluster: Cluster, serves_api: bool = False) -> None:
        self.host = cluster.world.add_host(f"gateway-{len(cluster.gateway_addresses) + 1}")
        self.redis_address = Address(self.host.address, _REDIS_PORT)
        self.api_address = Address(self.host.address, _API_PORT) if serves_api else None
        self.loop: ProcessLoop | None = None
        """The latest process."""
        self.gateway: Gateway | None = None
        """Set once that process has begun to accept connections."""
        self.endpoints: list[str] = []
        """The members' addresses when that process started."""
        self._cluster = cluster
        self._stop_wanted = asyncio.Event()
        cluster.gateway_addresses.append(str(self.redis_address))

    @property
    def is_running(self) -> bool:
        """Whether a process exists, even if it is paused or stopping."""
        return self.loop is not None and self.loop.is_alive

    @property
    def in_flight(self) -> int:
        """The number of operations that have no result yet."""
        return self.gateway.host.in_flight if self.gateway is not None and self.is_running else 0

    def start(self) -> None:
        """Power the machine on and start a process, unless one is running."""
        world = self._cluster.world
        if not self.is_running and not world.is_over:
            self.host.power_on()
            world.network.retransmit()
            self.gateway, self.endpoints, self._stop_wanted = None, self._cluster.endpoints(), asyncio.Event()
            self.loop = world.start_process(self.host, self._serve)

    def kill(self, cuts_power: bool = False) -> None:
        """End the process at once. After a power cut, its peers get no reset."""
        if self.loop is not None and self.is_running:
            self.host.has_power = not cuts_power
            self.loop.kill()

    def request_stop(self) -> None:
        """Ask the process to shut down gracefully."""
        if self.loop is not None and self.is_running:
            self.loop.call_soon(self._stop_wanted.set)

    async def _serve(self, loop: ProcessLoop) -> None:
        settings = Settings(self.redis_address, self.api_address, script_worker=InlineWorker(loop))
        gateway = Gateway(new_client(self.endpoints), settings, _GatewayLog(self._cluster.world, loop))

        def on_ready() -> None:
            self.gateway = gateway

        await gateway.run(self._stop_wanted, on_ready)


class _GatewayLog(Log):
    """Counts a gateway's events. An error reports a bug, and so fails the run."""

    def __init__(self, world: World, loop: ProcessLoop) -> None:
        self._world = world
        self._loop = loop

    def traceback(self, error: BaseException | None) -> None:
        if self._loop.is_alive:
            self._world.fail_with(self._loop.machine.name, error or RuntimeError("unknown error"))

    def flush(self, timeout_s: float = 1.0) -> bool:
        return True

    def _log(self, level: str, event: str, fields: dict[str, Any]) -> None:
        if self._loop.is_alive:
            world, name = self._world, self._loop.machine.name
            world.marks[f"gateway {event}"] += 1
            world.log(name, format_fields({"event": event, **fields}))
            if level == "error":
                world.fail("exception", f"{name}: {event}: {fields.get('traceback') or fields}")


class GatewayWorkload(RedisWorkload):
    """Adds what a gateway does in its own way: scripts and TTLs.

    It implements `expiry.ExpiringKeys` for its own `expirer`.
    """

    def __init__(self, cluster: Cluster, name: str, workload: Workload) -> None:
        super().__init__(cluster, name, workload)
        self.expirer = Expirer(cluster.world, name)

    async def _call(self) -> None:
        await (self.expirer.step(self, self._rng) if self._rng.random() < 0.3 else super()._call())

    def _commands_of(self, request: Request) -> list[Command]:
        return [_script_of(command_of(request))] if self._rng.random() < 0.2 else super()._commands_of(request)

    # TTLs (G3).

    async def put(self, key: bytes, value: bytes, *, ttl: float) -> None:
        await self._execute([b"SET", key, value, b"PX", b"%d" % round(1000 * ttl)])

    async def expire(self, key: bytes, ttl: float) -> bool:
        return bool(await self._execute([b"PEXPIRE", key, b"%d" % round(1000 * ttl)]))

    async def persist(self, key: bytes) -> bool:
        return await self._execute([b"GETEX", key, b"PERSIST"]) is not None

    async def ttl(self, key: bytes) -> float | None:
        left_ms: int = await self._execute([b"PTTL", key])
        return None if left_ms == -2 else math.inf if left_ms == -1 else left_ms / 1000

    async def _execute(self, command: Command) -> Any:
        """Return a command's reply. It runs alone, as a script, or in a MULTI on two keys. Raises Unavailable."""
        multi = [[b"MULTI"], [b"GET", _COUNTER], command, [b"EXEC"]]
        self._send(commands := self._rng.choice(([command], [_script_of(command)], multi)))
        reply = [await self._read_reply() for _ in commands][-1]
        if self._outcome_of_error(reply):
            raise Unavailable(repr(reply))
        return reply[-1] if isinstance(reply, list) else reply


def _script_of(command: Command) -> Command:
    name, key, *arguments = command
    return [b"EVAL", _SCRIPT, b"1", key, name, *arguments]
