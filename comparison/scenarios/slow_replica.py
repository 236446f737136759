"""One slow disk, or one slow link."""

from typing import Final

from comparison import disks
from paxoskv.tools.compare import machine
from paxoskv.tools.compare.load import Load
from paxoskv.tools.compare.results import Results
from paxoskv.tools.compare.scenario import Scenario, Trial
from paxoskv.tools.compare.system import Layout
from paxoskv.tools.compare.tables import Column, Table

_LINK_S: Final = 0.05
_CASES: Final = {
    "nothing": "baseline",
    "disk of the leader": "slow leader disk",
    "disk of a follower": "slow follower disk",
    "links, all quick": "baseline through relays",
    "link of the leader": "slow leader link",
}


class SlowReplica(Scenario):
    name = "slow-replica"
    title = "Slow replica"
    method = (
        "64 load-generator clients write. strace makes one node's syncs ten times slower (at least 1 ms), or a relay "
        "adds 50 ms each way to one link. Without a leader, any node takes that role. strace cannot delay io_uring, so "
        "paxoskv's slow node uses a thread."
    )
    samples, other_s = (5, 5), (20.0, 20.0)
    needs_replicas = True

    def run(self, trial: Trial) -> None:
        system = trial.system
        wrapper = disks.slowed(max(1.0, 9 * machine.sync_ms(trial.folder)))
        trial.start()
        _measure(trial, "nothing")
        for case, wants_leader in (("disk of the leader", True), ("disk of a follower", False)):
            # Not every system can move its leader, so try each node as the slow one.
            for slow in (1, 3, 2):
                trial.start(Layout(trial.folders(), wrappers={slow: wrapper}))
                system.move_leader(slow if wants_leader else 1 + slow % 3)
                leader = system.require_leader()
                if leader is None or (leader == slow) == wants_leader:
                    _measure(trial, case)
                    break
        trial.start_linked({}, 0.0)
        _measure(trial, "links, all quick")
        leader = system.require_leader() or 1
        assert system.layout.links is not None
        system.layout.links.set_delays({frozenset((leader, 1 + leader % 3)): _LINK_S})
        trial.sample({"case": "link of the leader"}, Load())

    def tables(self, results: Results) -> list[Table]:
        def columns(figure: str) -> list[Column]:
            return [Column(label, figure, {"case": case}) for case, label in _CASES.items()]

        return [Table("Writes per second", columns("ops_per_s"), "bars"), Table("p99 latency in ms", columns("p99_ms"))]


def _measure(trial: Trial, case: str) -> None:
    trial.warm_up(Load(fill=True))
    trial.sample({"case": case}, Load())
