"""The cost of a write in disk and network traffic, and of a key in memory."""

from pathlib import Path
from typing import Final

from paxoskv.tools.compare.load import Load
from paxoskv.tools.compare.results import Results
from paxoskv.tools.compare.scenario import Scenario, Trial
from paxoskv.tools.compare.tables import Column, Table

_KEYS: Final = 1000


class Bytes(Scenario):
    name = "bytes"
    title = "Bytes per write"
    method = (
        f"16 load-generator clients overwrite {_KEYS:,} keys. Disk bytes come from /proc/PID/io of all nodes, and "
        "network bytes from the loopback interface, including clients. File sizes include preallocation."
    )
    samples, other_s = (3, 3), (15.0, 10.0)

    def run(self, trial: Trial) -> None:
        system = trial.system
        for size in (16, 4096):
            trial.start()
            load = Load(16, keys=_KEYS, value_size=size, fill=True)
            trial.warm_up(load)
            found = trial.sample({"what": "write", "size": size}, load)
        disk_bytes = max(_disk_bytes(system.folder(number)) for number in system.numbers())
        trial.record({"what": "overwritten"}, {"disk_bytes": disk_bytes, "operations": found["operations"]})
        trial.start()
        count = trial.pace.pick(50_000, 20_000)
        trial.show(f"memory of {count:,} keys")
        before = system.usage()
        system.drive(Load(16, 0.1, keys=count, fill=True))
        growth = [end.resident_bytes - start.resident_bytes for start, end in zip(before, system.usage(), strict=True)]
        trial.record({"what": "memory"}, {"bytes_per_key": sum(growth) / len(growth) / count, "keys": count})

    def tables(self, results: Results) -> list[Table]:
        traffic = [
            Column(f"{medium}, {size:,}-byte value", f"{medium}_bytes_per_op", {"size": size})
            for medium in ("disk", "network")
            for size in results.points(self.name, "size")
        ]
        space = [
            Column("memory per key with a 64-byte value", "bytes_per_key", {}),
            Column("files after the last overwrites", "disk_bytes", {}),
        ]
        return [Table("Bytes per write", traffic), Table("Bytes per node", space)]


def _disk_bytes(folder: Path) -> int:
    return sum(path.stat().st_blocks * 512 for path in folder.rglob("*") if path.is_file())
