"""The two kinds of load that a run can apply, behind one interface: single-key operations or transactions."""

import contextlib
from collections.abc import Callable, Sequence
from pathlib import Path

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


class KeyLoad:
    """Single-key operations and watches, which must be linearizable."""

    def __init__(self, plan: Plan, endpoints: dict[int, str], recorder: CallRecorder) -> None:
        self.clients = Clients(endpoints, plan.clients, plan.keys, plan.seed, recorder, plan.workload, plan.prefix)
        self._endpoints = endpoints
        self._recorder = recorder
        self._written = History()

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
        self.clients = TransactionClients(endpoints, plan.clients, plan.keys, plan.seed, recorder.now, plan.prefix)
        self._faults: Sequence[Fault] = ()

    def running(self) -> contextlib.AbstractAsyncContextManager[None]:
        """Return the context of the load and the final reads."""
        return contextlib.nullcontext()

    def write(self, out: Path, faults: Sequence[Fault]) -> None:
        """Write both histories, with the faults."""
        self._faults = faults
        write_transactions(out, self.clients.workloads, faults)

    def judge(self, out: Path, source: str, say: Callable[[str], None]) -> TransactionReport:
        """Check the histories that were written."""
        return judge_transactions(self.clients.workloads, out, self._faults, source, say)


Load = KeyLoad | TransactionLoad
