"""What the client connections of one node or gateway share."""

import re
from typing import Any, Final, Protocol

from paxoskv.frontends.redis.cursors import Cursors
from paxoskv.frontends.refusals import error_of
from paxoskv.frontends.request_stats import RequestStats
from paxoskv.runtime.output_backlog import OutputBudget
from paxoskv.runtime.partial_requests import PartialRequests
from paxoskv.runtime.pauses import Pauses
from paxoskv.wire.net.machine import current_machine

_REFUSAL_LOG_INTERVAL_S: Final = 10.0
_UNSUPPORTED_MAX: Final = 100
"""How many unsupported commands and databases the log names. Clients choose those names."""
_NAME: Final = re.compile(r"[A-Za-z_.]{1,32}( [A-Za-z_-]{1,32})?|-?[0-9]{1,10}")
"""What can be the name of a command or the number of a database. Other text may be data that was sent by mistake."""


class Log(Protocol):
    """The log of the node or gateway."""

    def warning(self, event: str, **fields: Any) -> None: ...

    def error(self, event: str, **fields: Any) -> None: ...


class Resources:
    """The limits, memory budgets and counters of one process. A node's native connections use them too."""

    def __init__(
        self,
        *,
        name: str,
        log: Log,
        pauses: Pauses,
        output_budget: OutputBudget,
        cursors: Cursors,
        clients_max: int,
        runs_scripts: bool,
    ) -> None:
        self.name = name
        """What error messages call this process: "node" or "gateway". No behaviour depends on it."""
        self.log = log
        self.pauses = pauses
        self.output_budget = output_budget
        """Memory accounting for unsent replies."""
        self.partial_requests = PartialRequests(self.log_refusal)
        """Memory accounting for partially received requests."""
        self.cursors = cursors
        """The SCAN cursors, which a node shares with its peers."""
        self.clients_max = clients_max
        self.runs_scripts = runs_scripts
        """False if the operator has turned Lua scripts off."""
        self.stats: RequestStats | None = None
        """Set if the metrics are served."""
        self._machine = current_machine()
        self._next_refusal_log_at = -float("inf")
        self._unsupported: set[tuple[str, str]] = set()

    def count_request(self, name: str, status: int, seconds: float | None = None) -> None:
        """Count a request that the host does not see as one operation. An immediate refusal has no duration."""
        if self.stats is not None:
            self.stats.record(name, status, seconds)

    def admit_reply(self, size: int, may_have_written: bool = False) -> None:
        """Raise PaxosKVError unless there is room for a reply. The caller must write it without yielding."""
        if (error := self.output_budget.check(size, may_have_written)) is not None:
            raise error_of(error)

    def log_refusal(self, reason: str) -> None:
        """Log a refused client, at a limited rate."""
        if (now := self._machine.monotonic()) >= self._next_refusal_log_at:
            self._next_refusal_log_at = now + _REFUSAL_LOG_INTERVAL_S
            self.log.warning("client refused", reason=reason)

    def log_unsupported(self, what: str, name: str) -> None:
        """Log a refused "command" or "database" once, because some libraries hide the error from their users."""
        entry = what, name.upper() if _NAME.fullmatch(name) else "(malformed)"
        if entry in self._unsupported or len(self._unsupported) >= _UNSUPPORTED_MAX:
            return
        self._unsupported.add(entry)
        self.log.warning(f"unsupported {what}", name=entry[1])
        if len(self._unsupported) == _UNSUPPORTED_MAX:
            self.log.warning("unsupported names are no longer logged", logged=_UNSUPPORTED_MAX)
