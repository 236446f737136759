"""Large values: a log's leader sends every value itself, and Paxos mode copies a value with every change."""

import json
from dataclasses import asdict, replace
from typing import Final

from comparison.install import driver
from comparison.systems.etcd import Etcd
from paxoskv.tools.compare.load import Load, LoadProcess
from paxoskv.tools.compare.modes import Mode
from paxoskv.tools.compare.results import Results
from paxoskv.tools.compare.scenario import Scenario, Trial
from paxoskv.tools.compare.system import System
from paxoskv.tools.compare.tables import Column, Table

SLOW_LINKS: Final = "slow links"
EXPIRE: Final = "expire"
_MBIT_PER_S: Final = 40
# Keys are used in turn, because Paxos mode would combine concurrent writes to one key and send only the last value.
_PUTS: Final = Load(16, keys=256, value_size=16 << 10, distribution="sequential", driver="client", warmup_s=0.5)
_EXPIRES: Final = replace(_PUTS, keys=64, value_size=256 << 10)


class LargeValues(Scenario):
    name = "large-values"
    title = "Large values"
    method = (
        f"{_PUTS.clients} tasks share a client. On slow links, relays limit what each node sends to the others to "
        f"{_MBIT_PER_S} Mbit/s in total; client traffic is not limited. `expire` changes only a key's TTL, on fast "
        "links. It is not measured for etcd, which keeps TTLs in separate leases."
    )
    samples, other_s = (2, 2), (8.0, 8.0)

    def why_unfit(self, system: type[System]) -> str | None:
        return None if issubclass(system, Mode | Etcd) else "only paxoskv and etcd are set up for it"

    def run(self, trial: Trial) -> None:
        system = trial.system
        if trial.wants({"case": SLOW_LINKS}):
            trial.start_linked({}, 0.0)
            trial.warm_up(replace(_PUTS, fill=True), 0.1)
            assert system.layout.links is not None
            system.layout.links.limit_bandwidth(_MBIT_PER_S * 1e6 / 8)
            trial.sample({"case": SLOW_LINKS}, _PUTS)
        if trial.wants({"case": EXPIRE}) and isinstance(system, Mode):
            trial.show(f"case={EXPIRE}")
            trial.start()
            load = replace(_EXPIRES, seconds=trial.pace.seconds)
            arguments = [system.endpoints(system.numbers()), json.dumps(asdict(load))]
            running = LoadProcess([system.program[0], "-P", str(driver("expire_load.py")), *arguments], load)
            trial.stack.callback(running.stop)
            trial.record({"case": EXPIRE}, running.result())

    def tables(self, results: Results) -> list[Table]:
        columns = [
            Column(f"{_PUTS.value_size >> 10} KiB puts on slow links", "ops_per_s", {"case": SLOW_LINKS}),
            Column(f"expire on {_EXPIRES.value_size >> 10} KiB values", "ops_per_s", {"case": EXPIRE}),
        ]
        return [Table("Operations per second", columns, "bars", "higher")]
