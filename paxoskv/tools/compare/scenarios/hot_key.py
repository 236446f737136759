"""Contention on a single key."""

from dataclasses import replace
from typing import Final

from paxoskv.tools.compare.load import Load, LoadFailed
from paxoskv.tools.compare.results import Results
from paxoskv.tools.compare.scenario import Scenario, Trial
from paxoskv.tools.compare.tables import Column, Table

_CLIENTS: Final = 16
_OPERATIONS: Final = {"rmw": "read-and-swap loop", "incr": "server-side increment"}
ALL_NODES: Final = {"op": "put", "through": "all nodes"}


class HotKey(Scenario):
    name = "hot-key"
    title = "Hot key"
    method = (
        f"{_CLIENTS} tasks update one key through the client library. The read-and-swap loop is the same on every "
        "system: read, write if unchanged, and repeat at once on a conflict. A server-side increment needs no loop, "
        "so compare within a column only. For the puts, the tasks are divided among all nodes, so that several nodes "
        "compete for the key in Paxos mode."
    )
    samples, other_s = (3, 3), (3.0, 2.0)

    def run(self, trial: Trial) -> None:
        load = Load(_CLIENTS, keys=1, distribution="one-key", driver="client")
        trial.start_warm(Load(keys=100, fill=True))
        for op in _OPERATIONS:
            if op not in trial.system.lacks:
                found = trial.sample({"op": op, "clients": _CLIENTS}, replace(load, op=op, prefix=f"hot-{op}/"))
                if not found.get("counter", {}).get("correct", True):
                    raise LoadFailed(f"the counter does not match the acknowledged increments: {found['counter']}")
        if trial.system.nodes_max > 1:
            trial.sample(ALL_NODES | {"clients": _CLIENTS}, replace(load, prefix="hot-put/", through_all_nodes=True))

    def tables(self, results: Results) -> list[Table]:
        columns = [Column(label, "ops_per_s", {"op": op}) for op, label in _OPERATIONS.items()]
        columns.append(Column("puts through all nodes", "ops_per_s", ALL_NODES))
        return [Table("Updates per second", columns, "bars", "higher")]
