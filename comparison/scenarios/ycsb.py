"""The core workloads of YCSB (Cooper et al., 2010)."""

from dataclasses import replace
from typing import Final

from paxoskv.tools.compare.load import Load
from paxoskv.tools.compare.results import Results
from paxoskv.tools.compare.scenario import Scenario, Trial
from paxoskv.tools.compare.tables import Column, Table

_LOAD: Final = Load(64, distribution="zipf", value_size=1000, driver="client")
_WORKLOADS: Final = {
    "A": ("50% reads", replace(_LOAD, read_ratio=0.5)),
    "B": ("95% reads", replace(_LOAD, read_ratio=0.95)),
    "C": ("reads", replace(_LOAD, read_ratio=1.0)),
    "F": ("read-modify-write", replace(_LOAD, read_ratio=0.5, op="rmw")),
    "D": ("read latest", replace(_LOAD, read_ratio=0.95, distribution="latest")),
    # E has its own records, because D inserts some.
    "E": ("short scans", replace(_LOAD, read_ratio=0.95, op="scan", prefix="scan/")),
}
_NEEDS: Final = {"D": "insert", "E": "scan", "F": "rmw"}
# More than paxoskv's journal holds. Before a checkpoint, it would scan E's records without using its database.
_FLUSH: Final = Load(1, 1.0, keys=2000, value_size=20_000, prefix="flush/", read_ratio=1.0, fill=True)


class Ycsb(Scenario):
    name = "ycsb"
    title = "YCSB"
    method = (
        "64 tasks share the client library, on 10,000 records of 1,000 bytes with a Zipf constant of 0.99. A scan in E "
        "reads 1 to 100 records, after 40 MB of other writes have forced a checkpoint. etcd's scans are snapshots, and "
        "paxoskv's are linearizable per key. etcd walks its index to the end of the range whatever the limit."
    )
    samples, other_s = (6, 6), (12.0, 12.0)

    def run(self, trial: Trial) -> None:
        preload = Load(seconds=0.1, value_size=_LOAD.value_size, fill=True)
        trial.start_warm(preload)
        for name, (_, load) in _WORKLOADS.items():
            if _NEEDS.get(name) in trial.system.lacks:
                continue
            if load.op == "scan":
                trial.system.drive(replace(preload, prefix=load.prefix))
                trial.system.drive(_FLUSH)
            trial.sample({"workload": name}, load)

    def tables(self, results: Results) -> list[Table]:
        def columns(figure: str) -> list[Column]:
            return [Column(f"{name}: {_WORKLOADS[name][0]}", figure, {"workload": name}) for name in sorted(_WORKLOADS)]

        return [
            Table("Operations per second", columns("ops_per_s"), "bars", "higher"),
            Table("p99 latency in ms", columns("p99_ms")),
        ]
