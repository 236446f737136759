"""Throughput from several client processes. A single one is the best case, because its batches are the largest."""

from dataclasses import replace
from typing import Final

from paxoskv.tools.compare.load import Load
from paxoskv.tools.compare.results import Results
from paxoskv.tools.compare.scenario import Scenario, Trial
from paxoskv.tools.compare.scenarios.transfer import measure_transactions
from paxoskv.tools.compare.system import System
from paxoskv.tools.compare.tables import Column, Table

OVERWRITES: Final = "overwrites"
READS: Final = "reads"
TRANSACTIONS: Final = "transactions"
INSERTS: Final = "inserts"
_LOAD: Final = Load(256, driver="client", processes=4, warmup_s=0.3)
_TRANSFERS: Final = replace(_LOAD, clients=64, op="rmw", transaction=True, fill=True, prefix="transfer/")


class ClientProcesses(Scenario):
    name = "processes"
    title = "Several client processes"
    method = (
        f"{_LOAD.clients} tasks in {_LOAD.processes} processes, each process with one client, use {_LOAD.keys:,} keys "
        f"with {_LOAD.value_size}-byte values. Transactions read and write two keys, from {_TRANSFERS.clients} tasks. "
        f"etcd's {_LOAD.processes} clients have their own connections, but share one Go process, which uses all cores."
    )
    samples, other_s = (5, 5), (12.0, 12.0)

    def why_unfit(self, system: type[System]) -> str | None:
        return "its driver has no transactions" if "transaction" in system.lacks else None

    def run(self, trial: Trial) -> None:
        trial.start()
        trial.warm_up(Load(keys=_LOAD.keys, fill=True), 0.1)
        # The longer warm-up lets the keys collect receipts of several writers.
        overwrites = replace(_LOAD, warmup_s=trial.pace.seconds)
        if not trial.sample({"workload": OVERWRITES}, overwrites):
            # The other samples must find the keys in the same state in every round.
            trial.measure(overwrites)
        trial.sample({"workload": READS}, replace(_LOAD, read_ratio=1.0))
        if trial.wants({"workload": TRANSACTIONS}):
            trial.show(f"workload={TRANSACTIONS}")
            trial.record({"workload": TRANSACTIONS}, measure_transactions(trial, _TRANSFERS))
        # Inserts come last, because they grow the store.
        trial.sample({"workload": INSERTS}, replace(_LOAD, distribution="latest"))

    def tables(self, results: Results) -> list[Table]:
        def columns(figure: str) -> list[Column]:
            return [Column(name, figure, {"workload": name}) for name in (OVERWRITES, INSERTS, READS, TRANSACTIONS)]

        return [
            Table("Operations per second", columns("ops_per_s"), "bars", "higher"),
            Table("p99 latency in ms", columns("p99_ms")),
        ]
