"""Virtual time, and one asyncio event loop for each simulated process.

All loops share a `Scheduler`, which jumps from one event to the next. A loop runs its ready callbacks in batches, as a
real one does, and each batch takes a little time, so input that arrives meanwhile joins the next batch. Having its own
loop lets a process be paused or killed alone.
"""

import asyncio
import contextvars
import heapq
import random
from collections.abc import Callable, Coroutine
from typing import TYPE_CHECKING, Any, Final, NoReturn

from paxoskv.net.machine import Machine

if TYPE_CHECKING:
    from paxoskv.sim.system.network import Network

_EPOCH_MS: Final = 1_800_000_000_000
_THREAD_S_MAX: Final = 0.002
# Batches in which a killed process's tasks are cancelled, in case some catch the cancellation.
_UNWIND_BATCHES_MAX: Final = 100


class Scheduler:
    """The true time in seconds, and the queue of future events. Simultaneous events run in the order of creation."""

    def __init__(self) -> None:
        self.now = 0.0
        self.steps = 0
        self.is_stopped = False
        self._events: list[tuple[float, int, Callable[[], None]]] = []

    def at(self, when: float, event: Callable[[], None]) -> None:
        """Queue an event. One in the past runs next."""
        self.steps += 1
        heapq.heappush(self._events, (when if when > self.now else self.now, self.steps, event))

    def run(self) -> None:
        """Run events until `is_stopped` is set or none is left."""
        events = self._events
        while events and not self.is_stopped:
            self.now, _, event = heapq.heappop(events)
            event()


class Host(Machine):
    """A simulated machine. Its clocks have their own origins, and its wall clock may be wrong."""

    def __init__(self, scheduler: Scheduler, name: str, address: str, rng: random.Random) -> None:
        self.scheduler = scheduler
        self.name = name
        self.address = address
        self.rng = rng
        self.has_power = True
        self.wall_error_s = 0.0
        self.boot_offset_s = rng.uniform(1, 10_000)

    def monotonic(self) -> float:
        return self.scheduler.now + self.boot_offset_s

    def wall_ms(self) -> int:
        return _EPOCH_MS + int(1000 * (self.scheduler.now + self.wall_error_s))


class ProcessExit(BaseException):
    """Unwinds the callback in which a process has ended itself."""


class _Handle:
    """A scheduled callback, with the interface of `asyncio.TimerHandle`."""

    __slots__ = ("_loop", "_when", "arguments", "callback", "context")

    def __init__(
        self,
        loop: "ProcessLoop",
        when: float,
        callback: Callable[..., object],
        arguments: tuple[Any, ...],
        context: contextvars.Context | None,
    ) -> None:
        self._loop = loop
        self._when = when
        self.callback: Callable[..., object] | None = callback
        self.arguments = arguments
        self.context = context

    def cancel(self) -> None:
        self.callback, self.arguments = None, ()

    def cancelled(self) -> bool:
        return self.callback is None

    def when(self) -> float:
        return self._when

    def expire(self) -> None:
        if self.callback is not None and self._loop.is_alive:
            self._loop.enqueue(self)


class ProcessLoop:
    """The event loop of one process. It has the methods of `asyncio.AbstractEventLoop` that paxoskv uses.

    `on_error` gets the exceptions that the process does not handle. A batch takes up to `batch_s`.
    """

    def __init__(
        self, machine: Host, network: "Network", batch_s: float, on_error: Callable[[BaseException], None]
    ) -> None:
        self.machine = machine
        self.is_alive = True
        self.on_exit: list[Callable[[], None]] = []
        """Releases the process's sockets and files."""
        self._scheduler = machine.scheduler
        self._network = network
        self._batch_s = batch_s
        self._on_error = on_error
        self._handler: Callable[[Any, dict[str, Any]], object] | None = None
        self._ready: list[_Handle] = []
        self._tasks: dict[asyncio.Task[Any], None] = {}
        self._is_scheduled = False
        self._resumes_at = 0.0
        self._batches = 0
        self._interruptions: dict[int, Callable[[], object]] = {}

    # Control from outside the process.

    def pause(self, seconds: float) -> None:
        """Run nothing for this long, or resume at once if it is 0. Timers and input queue up meanwhile."""
        self._resumes_at = self._scheduler.now + seconds
        if not seconds:
            self._scheduler.at(self._resumes_at, self._run_batch)

    def after_batches(self, count: int, action: Callable[[], object]) -> None:
        """Call `action` after `count` more batches, which is a point at which every task is at an await."""
        self._interruptions[self._batches + count] = action

    def kill(self) -> None:
        """End the process. Its tasks unwind soon, cut off from the world, instead of at some garbage collection."""
        if self.is_alive:
            self.is_alive, self._resumes_at, self._batches, self._interruptions = False, 0.0, 0, {}
            for release in self.on_exit:
                release()
            self._scheduler.at(self._scheduler.now, self._unwind)

    def exit(self) -> NoReturn:
        """Kill the process from one of its own callbacks."""
        self.kill()
        raise ProcessExit

    def _unwind(self) -> None:
        while (self._tasks or self._ready) and self._batches < _UNWIND_BATCHES_MAX:
            for task in list(self._tasks):
                task.cancel()
            self._run_ready()

    # Running.

    def enqueue(self, handle: _Handle) -> None:
        """Add a callback to the next batch."""
        self._ready.append(handle)
        if not self._is_scheduled:
            self._is_scheduled = True
            self._scheduler.at(self._scheduler.now + self._batch_s * self.machine.rng.random(), self._run_batch)

    def _run_batch(self) -> None:
        if self._resumes_at > self._scheduler.now:
            self._scheduler.at(self._resumes_at, self._run_batch)
        elif self.is_alive:
            self._is_scheduled = False
            self._run_ready()
            if self._interruptions and (action := self._interruptions.pop(self._batches, None)):
                action()

    def _run_ready(self) -> None:
        ready, self._ready = self._ready, []
        self._batches += 1
        asyncio._set_running_loop(self)  # type: ignore[arg-type]
        try:
            for handle in ready:
                if handle.callback is None:
                    continue
                try:
                    if handle.context is None:
                        handle.callback(*handle.arguments)
                    else:
                        handle.context.run(handle.callback, *handle.arguments)
                except ProcessExit:
                    pass
                except (Exception, asyncio.CancelledError) as error:
                    self.call_exception_handler({"message": "a callback failed", "exception": error})
        finally:
            asyncio._set_running_loop(None)

    # The asyncio interface.

    def time(self) -> float:
        return self._scheduler.now + self.machine.boot_offset_s

    def call_soon(
        self, callback: Callable[..., object], *arguments: Any, context: contextvars.Context | None = None
    ) -> _Handle:
        handle = _Handle(self, 0.0, callback, arguments, context)
        self.enqueue(handle)
        return handle

    call_soon_threadsafe = call_soon

    def call_at(
        self, when: float, callback: Callable[..., object], *arguments: Any, context: contextvars.Context | None = None
    ) -> _Handle:
        handle = _Handle(self, when, callback, arguments, context)
        # The extra nanosecond outweighs rounding, which could otherwise fire a timer before its time.
        self._scheduler.at(when - self.machine.boot_offset_s + 1e-9, handle.expire)
        return handle

    def call_later(
        self, delay: float, callback: Callable[..., object], *arguments: Any, context: contextvars.Context | None = None
    ) -> _Handle:
        return self.call_at(self.time() + delay, callback, *arguments, context=context)

    def create_future(self) -> "asyncio.Future[Any]":
        return asyncio.Future(loop=self)  # type: ignore[arg-type]

    def create_task(self, coroutine: Coroutine[Any, Any, Any], **options: Any) -> "asyncio.Task[Any]":
        options.pop("eager_start", None)
        task = asyncio.Task(coroutine, loop=self, **options)  # type: ignore[arg-type]
        self._tasks[task] = None
        task.add_done_callback(self._tasks.pop)
        return task

    def run_in_executor(self, executor: None, function: Callable[..., Any], *arguments: Any) -> "asyncio.Future[Any]":
        """Run the function a little later. Like a thread, it runs even if its caller is cancelled."""
        future = self.create_future()

        def run() -> None:
            result = function(*arguments)
            if not future.done():
                future.set_result(result)

        self.call_later(_THREAD_S_MAX * self.machine.rng.random(), run)
        return future

    async def create_connection(
        self, factory: Callable[[], Any], host: str, port: int, ssl: None = None, server_hostname: None = None
    ) -> tuple[asyncio.Transport, Any]:
        return await self._network.connect(self, factory, host, port)

    async def create_server(self, factory: Callable[[], Any], host: str, port: int, backlog: int = 0) -> Any:
        return self._network.listen(self, factory, host, port)

    def set_exception_handler(self, handler: Callable[[Any, dict[str, Any]], object]) -> None:
        self._handler = handler

    def call_exception_handler(self, context: dict[str, Any]) -> None:
        if not self.is_alive:
            return
        if self._handler is None:
            self._on_error(context.get("exception") or RuntimeError(context["message"]))
            return
        try:
            self._handler(self, context)
        except ProcessExit:
            return

    def get_debug(self) -> bool:
        return False

    def is_closed(self) -> bool:
        return not self.is_alive
