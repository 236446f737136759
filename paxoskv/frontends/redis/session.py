"""Per-connection settings, and the registry of a node's Redis connections."""

import itertools
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from typing import Final, Protocol

from paxoskv.frontends.access import Session as Access
from paxoskv.frontends.backend import Host
from paxoskv.frontends.redis.atomic.executor import Executor
from paxoskv.frontends.redis.atomic.process import Worker
from paxoskv.frontends.redis.fair_queue import FairQueue
from paxoskv.frontends.redis.script_cache import ScriptCache
from paxoskv.frontends.redis.transaction import Transaction

ON: Final = "on"
OFF: Final = "off"
SKIP_NEXT: Final = "skip next"
SKIP: Final = "skip"
# Buffer statistics in CLIENT LIST. Client libraries expect the fields, but only `oll` is measured.
_MEMORY: Final = ("qbuf", "qbuf-free", "argv-mem", "multi-mem", "rbs", "rbp", "obl", "oll", "omem", "tot-mem")


@dataclass(slots=True, eq=False)
class Session:
    """One connection's state, as CLIENT and HELLO show and change it."""

    host: Host
    sessions: Sessions
    address: str
    local_address: str
    access: Access = field(init=False)
    """The client's login and rights. Set by the connection."""
    id: int = 0
    connected_at: float = 0.0
    protocol: int = 2
    name: bytes = b""
    library: dict[str, bytes] = field(default_factory=lambda: {"lib-name": b"", "lib-ver": b""})
    no_evict: bool = False
    no_touch: bool = False
    replies: str = ON
    last_command: str = "NULL"
    last_command_at: float = 0.0
    pending: Callable[[], int] = int
    """Returns the number of unanswered commands."""
    in_transaction: bool = False
    """True between MULTI and EXEC, DISCARD or RESET."""
    transaction: Transaction = field(default_factory=Transaction)
    full_order: bool = True
    """Whether commands on different keys keep their order too. CLIENT ORDER changes it."""
    select_failed: bool = False
    """The client asked for a database other than 0. Data commands are refused until SELECT 0 or RESET."""
    closing: bool = False
    """Set by QUIT."""
    is_isolated: bool = False
    """True in the worker, where commands run on a private copy of their keys and are therefore atomic."""

    def reset(self) -> None:
        """Apply RESET."""
        self.access.log_out()
        self.protocol = 2
        self.name = b""
        self.no_touch = False
        self.end_transaction()
        self.full_order = self.sessions.serial
        self.select_failed = False
        if self.replies != SKIP:
            self.replies = ON

    def end_transaction(self) -> None:
        """Forget the queued commands and the watched keys."""
        self.sessions.transaction_bytes -= self.transaction.size
        self.transaction = Transaction()
        self.in_transaction = False

    def describe(self) -> str:
        """One line of CLIENT LIST. It has only Redis' fields, because go-redis rejects any other."""
        now = self.host.now()
        parts = {
            "id": self.id,
            "addr": self.address,
            "laddr": self.local_address,
            "fd": -1,
            "name": self.name.decode(),
            "age": int(now - self.connected_at),
            "idle": int(now - self.last_command_at),
            "flags": "".join(("x" * self.in_transaction, "e" * self.no_evict, "T" * self.no_touch)) or "N",
            "db": 0,
            "sub": 0,
            "psub": 0,
            "ssub": 0,
            "multi": len(self.transaction.commands) if self.in_transaction else -1,
            **dict.fromkeys(_MEMORY, 0),
            "oll": self.pending(),
            "events": "r",
            "cmd": self.last_command,
            "user": self.access.user or "default",
            "redir": -1,
            "resp": self.protocol,
            "lib-name": self.library["lib-name"].decode(),
            "lib-ver": self.library["lib-ver"].decode(),
        }
        return " ".join(f"{name}={value}" for name, value in parts.items())


class Closable(Protocol):
    """The part of a connection that the node uses for its metrics and at shutdown."""

    def queued_bytes(self) -> int: ...

    def leave(self) -> Awaitable[None]: ...

    def drain(self) -> Awaitable[None]: ...

    def close(self) -> None: ...


class Sessions:
    """The Redis connections of one node, and the state they share."""

    def __init__(self, serial: bool = True, worker: Worker | None = None) -> None:
        self.serial = serial
        """The `full_order` of a new connection."""
        self.open: dict[int, Session] = {}
        self.connections: dict[Closable, None] = {}
        self.fair_queue = FairQueue()
        self.executor = Executor(worker)
        self.scripts = ScriptCache()
        self.transaction_bytes = 0
        """Queued commands of all open transactions."""
        self.commands_processed = 0
        self.error_replies = 0
        self.unparsed_bytes = 0
        """Buffered input of all connections."""
        self.connections_received = 0
        self._ids = itertools.count(1)

    def queued_bytes(self) -> int:
        """Estimate the size of the commands that all connections have received, and have not started."""
        return sum([connection.queued_bytes() for connection in self.connections])

    def add(self, session: Session) -> None:
        session.id, session.full_order = next(self._ids), self.serial
        session.connected_at = session.last_command_at = session.host.now()
        self.open[session.id] = session
        self.connections_received += 1

    def remove(self, session: Session) -> None:
        session.end_transaction()
        self.open.pop(session.id, None)
