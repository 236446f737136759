"""The two kinds of load that a run can apply, behind one interface: single-key operations or transactions."""

import contextlib
import secrets
from collections.abc import AsyncIterator, Callable, Sequence
from pathlib import Path
from typing import Final

import paxoskv
from paxoskv.check.history import Fault, History
from paxoskv.sim.history.calls import CallRecorder
from paxoskv.tools.verify.clients import Clients
from paxoskv.tools.verify.histories import write_history
from paxoskv.tools.verify.key_history import HISTORY_NAME, KeyReport, judge_keys
from paxoskv.tools.verify.plan import Plan
from paxoskv.tools.verify.transaction_clients import TransactionClients
from paxoskv.tools.verify.transaction_history import TransactionReport, judge_transactions, write_transactions
from paxoskv.tools.verify.watchers import watching

_RUN_NAME_BYTES: Final = 4


class KeyLoad:
    """Single-key operations and watches, which must be linearizable."""

    def __init__(self, plan: Plan, endpoints: dict[int, str], recorder: CallRecorder) -> None:
        self.clients = Clients(endpoints, plan.clients, plan.keys, plan.seed, recorder, plan.workload, plan.prefix)
        self._plan = plan
        self._endpoints = endpoints
        self._recorder = recorder
        self._written = History()

    async def prepare(self) -> None:
        """Establish the initial state. An external cluster may hold keys from an earlier run."""
        if self._plan.endpoints:
            await self.clients.record_initial_state()

    def running(self) -> contextlib.AbstractAsyncContextManager[None]:
        """Return the context of the load and the final reads."""
        return watching(paxoskv.connect(list(self._endpoints.values())), self.clients.workload.keys, self._recorder)

    def write(self, out: Path, faults: Sequence[Fault]) -> None:
        """Write the history, with the faults."""
        self._written = self._recorder.history()
        self._written.faults = list(faults)
        write_history(out / HISTORY_NAME, self._written)

    def judge(self, out: Path, source: str, say: Callable[[str], None]) -> KeyReport:
        """Check the history that was written."""
        return judge_keys(self._written, out, source, say)


class TransactionLoad:
    """The list-append and bank workloads, which must be strictly serializable."""

    def __init__(self, plan: Plan, endpoints: dict[int, str], recorder: CallRecorder) -> None:
        # Lists must start empty, so each run has its own keys in an external cluster.
        prefix = plan.prefix + f"{secrets.token_hex(_RUN_NAME_BYTES)}/".encode() if plan.endpoints else b""
        self.clients = TransactionClients(endpoints, plan.clients, plan.keys, plan.seed, recorder.now, prefix)
        self._plan = plan
        self._faults: Sequence[Fault] = ()

    async def prepare(self) -> None:
        """Establish the initial state."""
        await self.clients.prepare()

    @contextlib.asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        """Return the context of the load and the final reads. A complete run cleans up in an external cluster."""
        yield
        if self._plan.endpoints:
            await self.clients.delete_keys()

    def write(self, out: Path, faults: Sequence[Fault]) -> None:
        """Write both histories, with the faults."""
        self._faults = faults
        write_transactions(out, self.clients.workloads, faults)

    def judge(self, out: Path, source: str, say: Callable[[str], None]) -> TransactionReport:
        """Check the histories that were written."""
        return judge_transactions(self.clients.workloads, out, self._faults, source, say)


Load = KeyLoad | TransactionLoad
