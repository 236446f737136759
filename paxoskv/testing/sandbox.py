"""Runs an application's code in the simulator: its event loop, its clocks and its randomness.

The replaced functions and the audit hook act only while an `ApplicationLoop` is the calling thread's running loop.
Other threads, and references that outlive a run, therefore behave as usual.
"""

import asyncio
import contextlib
import functools
import gc
import importlib
import ipaddress
import os
import random
import socket
import ssl
import sys
import threading
import time
from collections.abc import AsyncGenerator, Callable, Iterator
from types import CodeType, FrameType
from typing import Any, Final, NoReturn

from paxoskv.client.blocking.loop_thread import USE_EVENT
from paxoskv.client.nodes.connection import Connection
from paxoskv.client.nodes.link import Link
from paxoskv.sim.system.loop import ProcessLoop
from paxoskv.sim.system.world import World
from paxoskv.testing.tasks import WatchedFuture, WatchedGathering, WatchedTask, WatchingLoop

_BUSY_BATCHES_MAX: Final = 100_000
_CLOCK_READS_MAX: Final = 1_000_000
_REFUSALS_MAX: Final = 100
_CLIENT_ADDRESSES: Final = ipaddress.IPv4Network("198.18.0.0/15")
_REAL_CLUSTER: Final = "or test this code on a real cluster"
_NO_THREADS: Final = (
    "the simulator cannot run threads; use the asyncio client, make FastAPI's endpoints and dependencies `async def`, "
    f"call other functions directly, {_REAL_CLUSTER}"
)
_NO_SOCKETS: Final = (
    "the simulator has no network beyond its cluster; connect to `cluster.endpoints`, replace other services with "
    f"fakes, {_REAL_CLUSTER}"
)
_NO_PROCESSES: Final = f"the simulator cannot run subprocesses; replace the call with a fake, {_REAL_CLUSTER}"
_REFUSED_EVENTS: Final = {
    USE_EVENT: f"a blocking client cannot reach the simulated cluster; use the asyncio client, {_REAL_CLUSTER}",
    **dict.fromkeys(("_thread.start_new_thread", "_thread.start_joinable_thread"), _NO_THREADS),
    **dict.fromkeys(("socket.connect", "socket.sendto", "socket.getaddrinfo", "socket.gethostbyname"), _NO_SOCKETS),
    **dict.fromkeys(("subprocess.Popen", "os.system", "os.fork", "os.forkpty", "os.posix_spawn"), _NO_PROCESSES),
}


class SimulationError(Exception):
    """The simulator cannot run this code, the test did not end, or a simulated node failed by itself."""


class ApplicationLoop(WatchingLoop):
    """The loop of the application's process. `fail` gets each error that ends the run.

    With `separates_clients`, each paxoskv client connects from its own address, so a fault can cut it off alone.
    """

    def __init__(self, world: World, fail: Callable[[BaseException], None], separates_clients: bool) -> None:
        super().__init__(world.add_host("application"), world.network, world.scenario.batch_s, fail)
        self.rng = world.new_rng("urandom")
        self.separates_clients = separates_clients
        self._world = world
        self._client_addresses: dict[object, str] = {}
        self._call_site: list[tuple[CodeType, int]] = []
        self._hashes: dict[int, tuple[int, object]] = {}
        """By `id`. Each entry keeps its object alive, so that the id is not reused."""
        self._node_addresses = set(world.network.hosts) - {self.machine.address}
        self._busy_batches = self._clock_reads = self._refusals = 0
        self._thread = threading.get_ident()

    def refuse(self, reason: str) -> NoReturn:
        """Raise an error, which fails the run even if the application catches it."""
        error = SimulationError(reason)
        self._refusals += 1
        if self._refusals > _REFUSALS_MAX:  # A loop that retries every exception would never return to the simulator.
            raise asyncio.CancelledError
        if self.is_alive:
            self._on_error(error)
        raise error

    def describe_tasks(self) -> str:
        """Say where each task waits in the application's own code."""
        places = [place for task in self._tasks if (place := _waiting_place(task.get_coro()))]
        return "".join([f"\n  a task waits in {place}" for place in dict.fromkeys(places)])

    def read_clock(self, is_wall: bool) -> float:
        """Return the wall clock or the monotonic clock, in seconds."""
        self._clock_reads += 1
        if self._clock_reads > _CLOCK_READS_MAX:
            self.refuse("the code polls the clock, but virtual time passes only in an await; use asyncio.sleep()")
        return self.machine.wall_ms() / 1000 if is_wall else self.time()

    def hash_in_order(self, target: object) -> int:
        """Return a hash that follows the order of first use instead of the object's address."""
        return self._hashes.setdefault(id(target), (len(self._hashes), target))[0]

    def take_call_site(self) -> object:
        """Return and forget the application's stack at its latest call of a client."""
        site, self._call_site = tuple(self._call_site), []
        return site

    def create_future(self) -> asyncio.Future[Any]:
        """Record the call site. A client creates a call's future on the caller's stack, but sends the request later."""
        frame, site = sys._getframe(1), []
        if frame.f_globals.get("__name__", "").startswith("paxoskv.client."):
            while frame.f_back is not None and frame.f_globals.get("__name__") != ProcessLoop.__module__:
                if _is_application(frame):
                    site.append((frame.f_code, frame.f_lineno))
                frame = frame.f_back
        elif frame.f_code is asyncio.shield.__code__:
            return WatchedFuture(loop=self)  # type: ignore[arg-type]
        self._call_site = site or self._call_site
        return super().create_future()

    def _source_address(self, protocol: object) -> str:
        link = getattr(protocol._on_lost, "__self__", None) if isinstance(protocol, Connection) else None
        if not (self.separates_clients and isinstance(link, Link)):
            return self.machine.address
        unused = str(_CLIENT_ADDRESSES[len(self._client_addresses) + 1])
        address = self._client_addresses.setdefault(link._pin, unused)  # All links of a client share its pin.
        self._world.network.hosts[address] = self.machine
        return address

    def _run_ready(self) -> None:
        self._clock_reads = 0
        super()._run_ready()
        self._busy_batches = self._busy_batches + 1 if self._ready else 0
        if self._busy_batches == _BUSY_BATCHES_MAX:
            self._on_error(SimulationError(f"the code spins without waiting for time or I/O{self.describe_tasks()}"))

    # The parts of the asyncio interface that nodes and clients do not need, or may use freely.

    async def create_connection(  # type: ignore[override]
        self, factory: Callable[[], Any], host: str = "", port: int = 0, **options: Any
    ) -> tuple[asyncio.Transport, Any]:
        if host not in self._node_addresses or options.get("ssl"):
            self.refuse(f"cannot connect to {host}:{port}{' with TLS' if options.get('ssl') else ''}: {_NO_SOCKETS}")
        protocol = factory()
        return await self._world.network.connect(self, lambda: protocol, host, port, self._source_address(protocol))

    def create_server(self, *arguments: Any, **options: Any) -> NoReturn:
        self.refuse(f"the simulator cannot open ports; call the application with httpx.ASGITransport, {_REAL_CLUSTER}")

    def run_in_executor(self, *arguments: Any) -> NoReturn:
        self.refuse(_NO_THREADS)

    def call_soon_threadsafe(self, *arguments: Any, **options: Any) -> Any:
        if threading.get_ident() != self._thread:  # A thread that was started before the run.
            self.refuse(_NO_THREADS)
        return self.call_soon(*arguments, **options)

    def add_signal_handler(self, *arguments: Any) -> None:
        """Do nothing: a simulated process gets no signals."""

    def remove_signal_handler(self, number: int) -> bool:
        return False

    def get_task_factory(self) -> None:
        return None

    def get_exception_handler(self) -> object:
        return self._handler

    def default_exception_handler(self, context: dict[str, Any]) -> None:
        self._on_error(context.get("exception") or RuntimeError(context["message"]))


def _refusing(name: str) -> Callable[..., NoReturn]:
    reason = _NO_PROCESSES if name.startswith("subprocess") else f"the simulator has no loop.{name}(): {_NO_SOCKETS}"
    return lambda loop, *arguments, **options: loop.refuse(reason)


for _name in vars(asyncio.AbstractEventLoop):
    if not _name.startswith("_") and not hasattr(ApplicationLoop, _name):
        setattr(ApplicationLoop, _name, _refusing(_name))


def _is_application(frame: FrameType) -> bool:
    return frame.f_globals.get("__name__", "").partition(".")[0] not in ("paxoskv", "asyncio", "contextlib")


def _waiting_place(awaitable: Any) -> str:
    """Return the innermost frame of a chain of awaits that belongs neither to paxoskv nor to asyncio."""
    place = ""
    while (frame := getattr(awaitable, "cr_frame", None)) is not None:
        if _is_application(frame):
            place = f"{frame.f_code.co_name} ({frame.f_code.co_filename}:{frame.f_lineno})"
        awaitable = awaitable.cr_await
    return place


def _audit(event: str, arguments: tuple[Any, ...]) -> None:
    if event in _REFUSED_EVENTS:
        loop: object = asyncio._get_running_loop()
        if isinstance(loop, ApplicationLoop):
            loop.refuse(_REFUSED_EVENTS[event])


@functools.cache
def _install_audit_hook() -> None:
    """A hook cannot be removed, so there is one for all runs."""
    sys.addaudithook(_audit)


def _either(real: Callable[..., Any], simulated: Callable[..., Any]) -> Callable[..., Any]:
    def call(*arguments: Any, **options: Any) -> Any:
        loop: object = asyncio._get_running_loop()
        if isinstance(loop, ApplicationLoop):
            return simulated(loop, *arguments, **options)
        return real(*arguments, **options)

    return call


def _local_only(send: Callable[..., Any]) -> Callable[..., Any]:
    """Refuse to send on a network connection from before the run, such as a blocking Redis client's. Logs may."""

    def call(loop: ApplicationLoop, own: socket.socket, *arguments: Any, **options: Any) -> Any:
        if own.family != socket.AF_UNIX and sys._getframe(2).f_globals.get("__name__") != "logging.handlers":
            loop.refuse(_NO_SOCKETS)
        return send(own, *arguments, **options)

    return call


_REPLACEMENTS: Final[list[tuple[object, str, Callable[..., Any]]]] = [
    (time, "time", lambda loop: loop.read_clock(True)),
    (time, "time_ns", lambda loop: round(1000 * loop.read_clock(True)) * 1_000_000),
    (time, "monotonic", lambda loop: loop.read_clock(False)),
    (time, "monotonic_ns", lambda loop: int(1e9 * loop.read_clock(False))),
    (time, "perf_counter", lambda loop: loop.read_clock(False)),
    (time, "perf_counter_ns", lambda loop: int(1e9 * loop.read_clock(False))),
    (time, "sleep", lambda loop, _: loop.refuse("time.sleep() cannot pass virtual time; use asyncio.sleep()")),
    (os, "urandom", lambda loop, size: loop.rng.randbytes(size)),  # Behind uuid4().
    (random, "_urandom", lambda loop, size: loop.rng.randbytes(size)),  # Behind `secrets`.
    *[(socket.socket, name, _local_only(getattr(socket.socket, name))) for name in ("send", "sendall", "sendmsg")],
    (ssl.SSLSocket, "send", _local_only(ssl.SSLSocket.send)),
]


def _close_generator(generator: AsyncGenerator[Any, Any]) -> None:
    """Close an abandoned asynchronous generator in a task, as a real loop does."""
    loop: object = asyncio._get_running_loop()
    if isinstance(loop, ProcessLoop) and loop.is_alive:
        loop.create_task(generator.aclose())


@contextlib.contextmanager
def sandbox(seed: int) -> Iterator[None]:
    """Make the standard library's clocks and randomness follow the run, and refuse real I/O."""
    _install_audit_hook()
    replacements = list(_REPLACEMENTS)
    with contextlib.suppress(ImportError):  # anyio cancels a task group in the order of a set of scopes.
        replacements.append((importlib.import_module("anyio").CancelScope, "__hash__", ApplicationLoop.hash_in_order))
    with contextlib.ExitStack() as undo:
        for module, name, simulated in replacements:
            real = getattr(module, name)
            undo.callback(setattr, module, name, real)
            setattr(module, name, _either(real, simulated))
        for module, name, watched in (
            (asyncio, "Task", WatchedTask),
            (asyncio.tasks, "_GatheringFuture", WatchedGathering),
        ):
            undo.callback(setattr, module, name, getattr(module, name))
            setattr(module, name, watched)
        undo.callback(random.setstate, random.getstate())
        random.seed(seed)
        undo.callback(sys.set_asyncgen_hooks, *sys.get_asyncgen_hooks())
        sys.set_asyncgen_hooks(None, _close_generator)
        if gc.isenabled():  # The collector would run finalizers at moments that the seed does not determine.
            undo.callback(gc.enable)
            gc.disable()
        yield
