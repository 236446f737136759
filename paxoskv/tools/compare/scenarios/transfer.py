"""Transactions on two keys, with and without contention."""

from dataclasses import replace
from typing import Final

from paxoskv.tools.compare.load import Load, LoadFailed, Measurement
from paxoskv.tools.compare.results import Results
from paxoskv.tools.compare.scenario import Scenario, Trial
from paxoskv.tools.compare.system import System
from paxoskv.tools.compare.tables import Column, Table

_MANY: Final = Load(64, keys=10_000, driver="client", transaction=True, fill=True)
_FEW: Final = replace(_MANY, clients=16, keys=10)
_FORMS: Final = {"rmw": "read and write", "incr": "two increments", "put": "two puts"}


class Transfer(Scenario):
    name = "transfer"
    title = "Transfers"
    method = (
        "Tasks share the client library, and change two random accounts in each transaction. Conflicts are rare with "
        f"{_MANY.clients} tasks on {_MANY.keys:,} accounts, and constant with {_FEW.clients} on {_FEW.keys}. 'Read and "
        "write' reads both balances in one request and writes the computed ones if neither has changed; its latency "
        "includes the retries. After each sample of transfers, the total of all balances must be unchanged."
    )
    samples, other_s = (6, 2), (10.0, 2.0)

    def why_unfit(self, system: type[System]) -> str | None:
        return "its driver has no transactions" if "transaction" in system.lacks else None

    def run(self, trial: Trial) -> None:
        trial.start_warm(Load(keys=100, fill=not trial.pace.quick))
        for case in (_MANY, _FEW):
            for op in trial.pace.pick(list(_FORMS), ["rmw"]):
                if op not in trial.system.lacks and trial.wants({"op": op, "accounts": case.keys}):
                    _measure(trial, replace(case, op=op, prefix=f"transfer-{op}-{case.keys}/"))

    def tables(self, results: Results) -> list[Table]:
        return [
            table
            for case in (_MANY, _FEW)
            for table in (
                _throughput(case),
                Table(f"Median latency in ms on {case.keys:,} accounts", _columns(case, "p50_ms")),
                Table(f"p99 latency in ms on {case.keys:,} accounts", _columns(case, "p99_ms"), None, "lower"),
            )
        ]

    def notes(self, results: Results) -> list[str]:
        notes = []
        if set(results.points(self.name, "op")) - {"rmw"}:
            notes.append("'Two increments' is the same transfer in one request, and 'two puts' overwrites both keys.")
        if "etcd" in results.systems(self.name):
            notes.append(
                "etcd reads with one Txn and writes with another on both revisions, which returns the new balances if "
                "it fails."
            )
        return notes


def _measure(trial: Trial, load: Load) -> None:
    trial.show(f"{_FORMS[load.op]}, {load.keys:,} accounts")
    trial.record({"op": load.op, "accounts": load.keys, "clients": load.clients}, measure_transactions(trial, load))


def measure_transactions(trial: Trial, load: Load) -> Measurement:
    """Preload the load's own accounts and take one sample. Raises LoadFailed if transfers change their total."""
    found = trial.system.drive(replace(load, seconds=trial.pace.seconds))
    if load.op != "put" and not found["total"]["correct"]:
        raise LoadFailed(f"the total of all balances has changed or could not be read: {found['total']}")
    return found


def _throughput(case: Load) -> Table:
    return Table(f"Transactions per second on {case.keys:,} accounts", _columns(case, "ops_per_s"), "bars", "higher")


def _columns(case: Load, figure: str) -> list[Column]:
    return [Column(label, figure, {"op": op, "accounts": case.keys}) for op, label in _FORMS.items()]
