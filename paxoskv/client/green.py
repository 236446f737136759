"""Support for gevent and eventlet, which replace threads with greenlets.

An event loop in a greenlet would look like the running loop of the application's thread. That breaks a second client,
and libraries that refuse to run inside a loop, such as Django's ORM. So the loop gets a real thread, and wakes its
callers through a socket, because green locks cannot be released from another thread.

If threads are left unpatched, a call blocks all greenlets of its thread. It must not switch to another, because the
application may hold an unpatched lock around it. A long wait for a lock or an event therefore only logs the cause.
"""

import _thread
import contextlib
import functools
import os
import posix
import socket
import sys
import threading
from collections import deque
from collections.abc import Callable
from typing import Any, Final

from paxoskv.client.mistakes import log_mistake

_SILENT_WAIT_S: Final = 2.0
_BLOCKS_GREENLETS: Final = (
    "a wait for a lock or an event is blocking all greenlets, so none of them can end it; let gevent or eventlet "
    "patch threads too, as monkey.patch_all() does by default"
)


def native_thread_starter() -> Any:
    """Return the original `_thread.start_new_thread` if threads are monkey-patched, else None."""
    return _unpatched("start_new_thread")


def block_thread(seconds: float) -> None:
    """Sleep in a thread of the operating system. The patched `time.sleep` would give it an event loop of its own."""
    lock = (_unpatched("allocate_lock") or threading.Lock)()
    lock.acquire()
    lock.acquire(timeout=seconds)


def _unpatched(name: str) -> Any:
    gevent, eventlet = sys.modules.get("gevent.monkey"), sys.modules.get("eventlet.patcher")
    if gevent is not None and gevent.is_module_patched("threading"):
        return gevent.get_original("_thread", name)
    if eventlet is not None and eventlet.is_monkey_patched("thread"):
        return getattr(eventlet.original("_thread"), name)
    return None


def _uses_greenlets() -> bool:
    """Whether sockets are patched, or the caller is a greenlet of gevent."""
    gevent, monkey, eventlet = [sys.modules.get(name) for name in ("gevent", "gevent.monkey", "eventlet.patcher")]
    return bool(
        (eventlet and eventlet.is_monkey_patched("socket"))
        or (monkey and monkey.is_module_patched("socket"))
        or (gevent and isinstance(gevent.getcurrent(), gevent.Greenlet))
    )


@functools.cache
def _warn_once() -> None:
    log_mistake(_BLOCKS_GREENLETS)


class _Relay:
    """A greenlet that runs callbacks on behalf of other threads."""

    def __init__(self) -> None:
        self._process = os.getpid()
        self._callbacks: deque[Callable[[], None]] = deque()
        self._reader, self._writer = socket.socketpair()
        self._reader.settimeout(None)

    def post(self, callback: Callable[[], None]) -> None:
        self._callbacks.append(callback)
        with contextlib.suppress(BlockingIOError):  # Enough wakeups are pending.
            posix.write(self._writer.fileno(), b"\0")

    def run(self) -> None:
        # A greenlet survives a fork. In the child it must not consume the parent's wakeups.
        while self._reader.recv(1, socket.MSG_PEEK) and self._process == os.getpid():
            self._reader.recv(4096)
            while self._callbacks:
                self._callbacks.popleft()()


@functools.cache
def _thread_state(process: int) -> Any:
    """Return storage for each operating-system thread. Thread ids would not do, because they are reused."""
    return _unpatched("_local")()


class Signal:
    """A one-time event for the thread or greenlet that creates it. Any thread may set it, without blocking."""

    def __init__(self, is_open_ended: bool = False) -> None:
        self._relay = None if native_thread_starter() is None else _own_relay()
        self._may_block_greenlets = is_open_ended and self._relay is None and _uses_greenlets()
        self._lock = threading.Lock()
        self._lock.acquire()

    def wait(self) -> None:
        """Block until the signal is set."""
        if self._may_block_greenlets:
            if self._lock.acquire(timeout=_SILENT_WAIT_S):
                return
            _warn_once()
        self._lock.acquire()

    def set(self) -> None:
        """Wake the waiter."""
        if self._relay is None:
            self._release()
        else:
            self._relay.post(self._release)

    def _release(self) -> None:
        try:  # noqa: SIM105  # `contextlib.suppress` would slow every call down.
            self._lock.release()
        except RuntimeError:
            pass  # Already released.


def _own_relay() -> _Relay:
    state = _thread_state(os.getpid())
    relay: _Relay | None = getattr(state, "relay", None)
    if relay is None:
        relay = state.relay = _Relay()
        # Patched, this starts a greenlet. A `threading.Thread` would fail on ending in a forked child, because
        # `threading` forgets the parent's threads there.
        _thread.start_new_thread(relay.run, ())
    return relay
