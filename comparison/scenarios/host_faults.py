"""The failures that hosts have, with each node and the client on a host of its own.

Each failure is a scenario, so that its systems are measured within a minute or two of each other. The hosts are network
namespaces, so TCP meets lost packets as it would on a network. The failure strikes the busiest node: the leader, or the
node that Paxos mode's client prefers.
"""

import functools
import os
import time
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass, replace
from typing import Final, NamedTuple

from comparison import disks
from comparison.network import Host, Network, find_missing_requirement
from comparison.systems.etcd import Etcd
from paxoskv.runtime.child import Child
from paxoskv.tools.compare import processes
from paxoskv.tools.compare.load import Load, LoadFailed, Measurement
from paxoskv.tools.compare.modes import Mode
from paxoskv.tools.compare.results import Results
from paxoskv.tools.compare.scenario import Pace, Scenario, Trial
from paxoskv.tools.compare.scenarios.failure import PREFERRED_NODE, RESOLUTION_MS, measure_outage
from paxoskv.tools.compare.scenarios.throttled import throttle
from paxoskv.tools.compare.system import Layout, System
from paxoskv.tools.compare.tables import Column, Table

LOAD: Final = Load(16, keys=1000, rate=500, driver="client", timeline=True, warmup_s=1.0)
_BEFORE_S: Final = 0.3
# Finding the leader delays the fault. After a longer delay, the sample could end before the outage does.
_DELAY_MAX_S: Final = 0.5
# One and a half times the longest wait for an election, which is twice the timeout of 1 s.
_ONCE_S: Final = 3.0
# A lasting condition acts at random, so it needs longer to show its worst.
_LASTING_S: Final = 6.0
_SLOW_SYNC_MS: Final = 50
_FLAP_DOWN_S, _FLAP_UP_S = 0.5, 0.7
_SPINNERS_PER_CORE: Final = 8
_missing_requirement: Final = functools.cache(find_missing_requirement)


@dataclass(slots=True)
class _Cluster:
    """What a fault acts on."""

    trial: Trial
    network: Network
    hosts: dict[int, Host]
    mounted: disks.Disks | None
    seconds: float
    victim: int = PREFERRED_NODE

    @property
    def host(self) -> Host:
        return self.hosts[self.victim]

    @property
    def peers(self) -> dict[int, Host]:
        return {number: host for number, host in self.hosts.items() if number != self.victim}

    def deafen(self) -> None:
        for peer in self.peers.values():
            self.network.block(peer, self.host)

    def lose_packets(self, percent: int) -> None:
        self.network.lose_packets(self.host, percent, percent)
        time.sleep(self.seconds)
        self.network.heal()

    def flap(self) -> None:
        for _ in range(max(1, int(self.seconds / (_FLAP_DOWN_S + _FLAP_UP_S)))):
            self.network.lose_packets(self.host)
            time.sleep(_FLAP_DOWN_S)
            self.network.heal()
            time.sleep(_FLAP_UP_S)

    def hang_disk(self) -> None:
        assert self.mounted is not None
        self.mounted.freeze(self.victim)

    def occupy_cores(self) -> None:
        command = processes.tied_to_parent(["sh", "-c", "while :; do :; done"])
        end = time.monotonic() + self.seconds
        with ExitStack() as spinners:
            for _ in range(_SPINNERS_PER_CORE * len(os.sched_getaffinity(0))):
                spinners.callback(Child(command, self.trial.folder / "spinners.log", os.environ).kill)
            time.sleep(max(0.0, end - time.monotonic()))


class Fault(NamedTuple):
    """One row of the matrix."""

    name: str
    title: str
    description: str
    inject: Callable[[_Cluster], None] = lambda _: None
    seconds: float = _ONCE_S
    load: Load = LOAD

    @property
    def scenario(self) -> str:
        """The name of its scenario."""
        return f"hosts-{self.name}"


def _loss(percent: int) -> Fault:
    text = f"The node's link drops {percent}% of the packets in each direction."
    return Fault(
        f"loss-{percent}",
        f"{percent}% loss",
        text,
        lambda on: on.lose_packets(percent),
        _LASTING_S,
    )


FROZEN: Final = Fault(
    "frozen", "Frozen", "The process stops, and its connections stay open.", lambda on: on.trial.system.pause(on.victim)
)
KILLED: Final = Fault(
    "killed", "Killed", "The process dies, which closes its connections.", lambda on: on.trial.system.kill(on.victim)
)
THROTTLED: Final = Fault(
    "throttled",
    "Throttled",
    "The process stops for 50 ms in every 100, as under a CPU quota.",
    lambda on: throttle(on.trial.system, on.seconds, on.victim),
    _LASTING_S,
)
HEAVY_LOSS: Final = _loss(20)
BUSY: Final = Fault(
    "busy",
    "Busy cores",
    f"{_SPINNERS_PER_CORE} spinning processes per core compete with all nodes and the client.",
    _Cluster.occupy_cores,
    _LASTING_S,
)
ONE_KEY: Final = Fault(
    "one-key",
    "One key through all nodes",
    "Nothing fails, but all writes go to one key, a third through each node.",
    load=replace(LOAD, keys=1, distribution="one-key", through_all_nodes=True),
)
_SLOW_DISK: Final = Fault(
    "slow-disk", "Slow disk", f"Each of the node's syncs takes {_SLOW_SYNC_MS} ms longer, from its start."
)
_HUNG_DISK: Final = Fault("hung-disk", "Hung disk", "The node's file system blocks all writes.", _Cluster.hang_disk)
FAULTS: Final = (
    Fault("healthy", "No failure", "Nothing fails."),
    FROZEN,
    KILLED,
    THROTTLED,
    Fault("vanished", "Vanished", "The host leaves the network without a word.", lambda on: on.network.unplug(on.host)),
    Fault(
        "no-peers",
        "Cut off from its peers",
        "Only the client still reaches the node.",
        lambda on: on.network.cut(on.host, *on.peers.values()),
    ),
    Fault(
        "deaf",
        "Deaf to its peers",
        "Packets from its peers do not reach the node, including TCP's acknowledgements.",
        _Cluster.deafen,
    ),
    _loss(5),
    HEAVY_LOSS,
    Fault(
        "flapping",
        "Flapping",
        f"The node's link is down for {_FLAP_DOWN_S} s and up for {_FLAP_UP_S} s, in turn.",
        _Cluster.flap,
        3.6,
    ),
    _SLOW_DISK,
    _HUNG_DISK,
    BUSY,
    ONE_KEY,
)


class HostFault(Scenario):
    """The scenario of one fault. A subclass supplies the fault."""

    fault: Fault
    samples = (0, 0)
    # Timeouts decide these figures far more than the CPU does, and a round has up to twelve systems.
    attempts_max = 2

    def expected_s(self, pace: Pace) -> float:
        return self.fault.seconds + 5

    def why_unfit(self, system: type[System]) -> str | None:
        if not issubclass(system, Mode | Etcd):
            return "only paxoskv and etcd are set up for it"
        return _missing_requirement()

    def run(self, trial: Trial) -> None:
        fault, system = self.fault, trial.system
        cluster = self._start(trial)
        trial.warm_up(replace(fault.load, fill=True, timeline=False), 0.1)
        if fault is _SLOW_DISK:
            system.move_leader(cluster.victim)
        trial.show(fault.title.lower())
        load = replace(fault.load, seconds=_BEFORE_S + fault.seconds)
        running = system.start_load(load)
        trial.stack.callback(running.stop)
        running.wait_measuring()
        time.sleep(_BEFORE_S)
        # With a short timeout, the leader can change at any time, so it is looked up at the last moment.
        leader = system.require_leader()
        if fault is not _SLOW_DISK:
            cluster.victim = leader or cluster.victim
        first_term = system.term(list(cluster.peers))
        injected_at = time.time()
        fault.inject(cluster)
        found = running.result()

        last_term = system.term(list(cluster.peers))
        found |= _summarize(found, injected_at - found["began_unix"], load)
        found |= {"victim": cluster.victim, "leader": leader}
        if first_term is not None and last_term is not None:
            found["elections"] = last_term - first_term
        if fault is not FROZEN:  # Only that timeline is drawn, and the others would make most of the file.
            del found["timeline"]
        trial.record({"fault": fault.name}, found)

    def _start(self, trial: Trial) -> _Cluster:
        network = trial.stack.enter_context(Network(trial.folder, processes.environment()))
        network.start_switch()
        hosts = {number: network.add_host(f"node{number}") for number in (1, 2, 3)}
        trial.stack.enter_context(network.add_host("client").entered())
        wrappers = {number: host.wrapper for number, host in hosts.items()}
        if self.fault is _SLOW_DISK:
            wrappers[PREFERRED_NODE] += disks.slowed(_SLOW_SYNC_MS)
        mounted = disks.mount_for(trial) if self.fault is _HUNG_DISK else None
        if mounted is None:
            trial.stack.callback(trial.system.stop)
        addresses = {number: host.address for number, host in hosts.items()}
        trial.start(Layout(mounted.folders if mounted else trial.folders(), wrappers, addresses=addresses))
        return _Cluster(trial, network, hosts, mounted, self.fault.seconds)

    def tables(self, results: Results) -> list[Table]:
        def column(figure: str) -> list[Column]:
            return [Column(self.fault.title.lower(), figure, {})]

        return [
            Table("p99 latency of successful calls in ms", column("p99_ms"), "bars", "lower"),
            Table("Outage in ms", column("nobody_ms"), None, "lower", RESOLUTION_MS),
            Table("Failed calls", column("errors_count"), None, "lower"),
            Table("Elections", column("elections")),
        ]


def _summarize(found: Measurement, fault_s: float, load: Load) -> Measurement:
    if fault_s > _BEFORE_S + _DELAY_MAX_S:
        raise LoadFailed(f"the fault began {fault_s - _BEFORE_S:.1f} s late, so the sample may miss its effect")
    return measure_outage(found["timeline"]["ok"], fault_s, load.seconds) | {
        "fault_s": fault_s,
        "errors_count": sum(found["errors"].values()),
        "calls": round(load.rate * load.seconds),
    }


def _scenario(fault: Fault) -> HostFault:
    method = (
        f"One client starts {LOAD.rate:g} writes per second, with each node on a host of its own. {fault.description} "
        f"The sample begins {_BEFORE_S} s before that, and ends {fault.seconds:g} s after. A call fails after "
        f"{LOAD.timeout_s:g} s."
    )
    members = {"fault": fault, "name": fault.scenario, "title": f"Hosts: {fault.title.lower()}", "method": method}
    kind: type[HostFault] = type(HostFault.__name__, (HostFault,), members)
    return kind()


SCENARIOS: Final = tuple(map(_scenario, FAULTS))
