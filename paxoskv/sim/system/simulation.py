"""One run: start a cluster and its clients, inject faults, let the cluster recover, and check the history."""

import asyncio
import copy
import gc
import random
from collections.abc import Callable, Coroutine
from functools import partial
from typing import Any, Final

from paxoskv.client.client import Client
from paxoskv.core.rare_branches import branch_counts
from paxoskv.sim.engine.run import Report
from paxoskv.sim.system import redis_client
from paxoskv.sim.system.blanks import Blanks
from paxoskv.sim.system.branches import RARE_BRANCHES
from paxoskv.sim.system.clients import DATA_PREFIX, NativeWorkload, draw_client
from paxoskv.sim.system.commands import Operator
from paxoskv.sim.system.expiry import Expirer
from paxoskv.sim.system.faults import Nemesis
from paxoskv.sim.system.gateways import GatewayServer, GatewayWorkload
from paxoskv.sim.system.history import TRANSACTION_PREFIX
from paxoskv.sim.system.leases import Leases
from paxoskv.sim.system.lockers import Lockers, Quitter
from paxoskv.sim.system.loop import ProcessLoop
from paxoskv.sim.system.nodes import Cluster
from paxoskv.sim.system.pipelines import Pipelines, PipeliningClient
from paxoskv.sim.system.recovery import Recovery, Stalled
from paxoskv.sim.system.scenario import COMMANDS, GATEWAY_FAULTS, ROUTING_COMMANDS, SPIKE, Fault, Scenario
from paxoskv.sim.system.transactions import fencing
from paxoskv.sim.system.transactions.clients import TransactionClient
from paxoskv.sim.system.transactions.redis import RedisTransactions
from paxoskv.sim.system.transactions.workload import TransactionWorkload
from paxoskv.sim.system.trials.catalog import run_trial
from paxoskv.sim.system.watchers import Watcher, run_together
from paxoskv.sim.system.world import World
from paxoskv.sim.workload import Workload

_FORMATION_S_MAX: Final = 10.0
_CLIENTS_END_S_MAX: Final = 60.0


def simulate(scenario: Scenario, write_log: Callable[[str], object] | None = None) -> Report:
    """Run and check one scenario. `write_log` gets a line for each fault, call and event of a node."""
    # The garbage collector would run finalizers at moments that the seed does not determine.
    was_collecting = gc.isenabled()
    gc.disable()
    try:
        return _Simulation(World(scenario, write_log)).run()
    finally:
        if was_collecting:
            gc.enable()


class _Simulation:
    def __init__(self, world: World) -> None:
        self._world = world
        self._cluster = Cluster(world)
        self._gateways = [GatewayServer(self._cluster) for _ in range(world.scenario.gateways)]
        self._nemesis = Nemesis(self._cluster, self._gateways)
        self._operator = Operator(self._cluster)
        self._blanks = Blanks(self._cluster)
        self._lockers = Lockers(world)
        self._quitters: dict[Quitter, ProcessLoop] = {}
        self._leases = Leases(world, self._cluster.first_endpoints)
        self._transactions = TransactionWorkload(world) if world.scenario.has_transactions else None
        self._pipelines = Pipelines(world)
        self._expirers: list[Expirer] = []
        self._watchers: dict[Watcher, ProcessLoop] = {}
        self._writers: list[ProcessLoop] = []
        """The client processes that stop when the fault phase ends."""

    def run(self) -> Report:
        world, scheduler = self._world, self._world.scheduler
        world.log("director", repr(world.scenario))
        world.marks.update(dict.fromkeys(RARE_BRANCHES[world.scenario.mode], 0))
        counts_before = branch_counts(world.scenario.mode) | branch_counts("transactions")
        try:
            world.start_process(world.add_host("director"), self._direct)
            scheduler.run()
            seconds = scheduler.now
        finally:
            world.shut_down()
        counts = branch_counts(world.scenario.mode) | branch_counts("transactions")
        world.marks.update({name: count - counts_before[name] for name, count in counts.items()})
        failure, undecided = world.failure, 0
        if failure is None:
            failure, undecided = world.history.judge(world.trusts_clocks)
        failure = failure or self._pipelines.judge()
        crashes = world.marks.pop("crashes", 0)
        outcomes, segments = world.history.outcomes() + self._pipelines.outcomes(), world.network.segments
        return Report(
            world.scenario.seed, failure, outcomes, world.marks, seconds, scheduler.steps, segments, crashes, undecided
        )

    async def _direct(self, loop: ProcessLoop) -> None:
        world, cluster, rng = self._world, self._cluster, self._world.new_rng("director")
        for server in cluster.servers:
            server.start()
        for gateway in self._gateways:
            gateway.start()
        if rng.random() < 0.8:  # In the other runs, faults and clients start while the cluster is still forming.
            await world.wait_until(cluster.has_formed, _FORMATION_S_MAX)
        world.faults_end_at = world.scheduler.now + world.scenario.duration_s
        self._start_clients(rng)
        faults = [asyncio.create_task(self._inject(fault)) for fault in world.scenario.faults]
        if world.scenario.blanks:
            faults.append(asyncio.create_task(self._damage_rows()))
        await asyncio.sleep(world.scenario.duration_s)
        world.is_calm = True
        world.log("director", "ends all faults")
        for task in faults:
            task.cancel()
        await asyncio.gather(*faults, return_exceptions=True)
        self._operator.stop_commands()
        self._nemesis.heal()
        try:
            await self._check_recovery()
        except Stalled as error:
            world.fail("liveness", str(error))
        world.scheduler.is_stopped = True

    async def _inject(self, fault: Fault) -> None:
        if fault.kind in GATEWAY_FAULTS and not self._gateways:  # After `--change gateways=0`.
            return
        await asyncio.sleep(fault.start_s)
        self._world.marks[f"fault {fault.kind}"] += 1
        self._world.log("director", f"begins {fault.kind}, for {fault.duration_s:.3f} s")
        is_command = fault.kind in COMMANDS or fault.kind in ROUTING_COMMANDS
        inject = getattr(self._operator if is_command else self._nemesis, fault.kind.replace("-", "_"))
        try:
            await inject(random.Random(fault.seed), fault.duration_s)
        except Exception as error:
            self._world.fail_with("director", error)

    async def _damage_rows(self) -> None:
        try:
            await self._blanks.damage_rows()
        except Exception as error:
            self._world.fail_with("director", error)

    async def _check_recovery(self) -> None:
        world, recovery = self._world, Recovery(self._cluster, self._operator)
        if not await world.wait_until(lambda: not any([loop.is_alive for loop in self._writers]), _CLIENTS_END_S_MAX):
            raise Stalled("a client's call has outlasted its timeout")
        if not (world.scenario.excess_blanks and self._blanks.lost_keys()):
            try:
                await self._check_all_service(recovery)
                return
            except Stalled:
                # A move that began after the damage may have left a key with too few intact replicas.
                if not self._blanks.lost_keys():
                    raise
        world.marks["service of blank keys not checked"] += 1
        await recovery.check_other_keys(self._blanks.lost_keys())

    async def _check_all_service(self, recovery: Recovery) -> None:
        world = self._world
        await recovery.repair_membership()
        await recovery.check_service()
        if world.scenario.trial:
            await run_trial(self._cluster)
            return
        if world.scenario.leases:  # First, since its renewals can saturate a cluster with tiny limits.
            await recovery.check_leases(self._leases)
        if self._gateways:
            await recovery.check_gateways(self._gateways)
        if world.scenario.pipeliners:
            await recovery.check_pipelines(self._pipelines)
        if self._transactions is not None:
            await recovery.check_transactions(self._transactions)
        watchers = [watcher for watcher, loop in self._watchers.items() if loop.is_alive]
        if not world.trusts_clocks:
            world.marks["locks and TTLs not checked"] += 1
        await recovery.check_coordination(self._lockers, self._expirers, watchers)
        for quitter, loop in self._quitters.items():
            if loop.is_alive:
                await recovery.check_quitter(quitter)
        if world.marks[f"fault {SPIKE}"]:
            await recovery.check_spikes(self._nemesis.spikes)
        if world.scenario.blanks:
            await recovery.check_blanks(self._blanks)

    def _start_clients(self, rng: random.Random) -> None:
        world, scenario = self._world, self._world.scenario
        transacting = scenario.transaction_clients + scenario.transaction_redis_clients
        share = scenario.operations // max(scenario.clients + scenario.redis_clients + transacting, 1)
        workload = Workload(scenario.workload, scenario.keys, 0.3, 0.3, world.new_rng("workload"), DATA_PREFIX)
        redis_workload = redis_client.new_workload(self._cluster)
        preloaded = self._draw_client(rng)
        for number in range(1, scenario.clients + 1):
            kv = copy.deepcopy(preloaded) if scenario.forked else self._draw_client(rng)
            native = NativeWorkload(world, f"client-{number}", kv, workload)
            self._start_client(f"client-{number}", partial(native.run, share, scenario.cold_keys * (number == 1)))
        for number in range(1, scenario.redis_clients + 1):
            kind = GatewayWorkload if self._gateways else redis_client.RedisWorkload
            redis = kind(self._cluster, f"redis-{number}", redis_workload)
            if isinstance(redis, GatewayWorkload):
                self._expirers.append(redis.expirer)
            self._start_client(f"redis-{number}", partial(redis.run, share))
        for number in range(1, scenario.pipeliners + 1):
            self._start_client(f"pipeliner-{number}", PipeliningClient(self._cluster, number, self._pipelines).run)
        for number in range(1, scenario.lockers + 1):
            self._start_native(f"locker-{number}", partial(self._lockers.run, f"locker-{number}"))
        for number in range(1, scenario.expirers + 1):
            self._expirers.append(Expirer(world, f"expirer-{number}"))
            self._start_native(f"expirer-{number}", self._expirers[-1].run)
        if scenario.leases:
            self._start_native("rival", self._leases.compete)
        if self._transactions is not None:
            self._start_transactions(self._transactions, share, preloaded, rng)
        self._writers = list(world.client_processes)
        if scenario.leases:
            self._start_client("holder", self._leases.hold)
        watched = [(DATA_PREFIX, workload.keys)] * scenario.watchers
        if self._transactions is not None:
            watched += [(TRANSACTION_PREFIX, self._transactions.keys)] * scenario.transaction_watchers
        for number, (prefix, keys) in enumerate(watched, 1):
            key = rng.choice((prefix, rng.choice(keys)))
            names = [f"watcher-{number}", *[f"watcher-{number}.{each + 1}" for each in range(scenario.crowd)]]
            watchers = [Watcher(world, name, key, is_prefix=key == prefix) for name in names]
            self._start_native(names[0], partial(run_together, watchers))
            self._watchers |= dict.fromkeys(watchers, world.client_processes[-1])
        if scenario.lockers:
            quitter = Quitter(world)
            self._start_native("quitter", quitter.run)
            self._quitters[quitter] = world.client_processes[-1]

    def _start_transactions(
        self, workload: TransactionWorkload, share: int, unused: Client, rng: random.Random
    ) -> None:
        world, scenario = self._world, self._world.scenario
        for number in range(1, scenario.transaction_clients + 1):
            name = f"txn-client-{number}"
            kv = copy.deepcopy(unused) if scenario.forked else self._draw_client(rng)
            self._start_client(name, partial(TransactionClient(world, name, kv, workload).run, share))
        for number in range(1, scenario.transaction_redis_clients + 1):
            name = f"txn-redis-{number}"
            self._start_client(name, partial(RedisTransactions(self._cluster, name, workload).run, share))
        for number in range(1, scenario.fencers + 1):
            self._start_native(f"fencer-{number}", partial(fencing.write_fenced, world))

    def _draw_client(self, rng: random.Random) -> Client:
        return draw_client(rng, self._cluster.first_endpoints)

    def _start_native(self, name: str, main: Callable[[Client, random.Random], Coroutine[Any, Any, None]]) -> None:
        rng = self._world.new_rng(f"{name} calls")
        self._start_client(name, partial(main, self._draw_client(rng), rng))

    def _start_client(self, name: str, main: Callable[[], Coroutine[Any, Any, None]]) -> None:
        world = self._world
        world.client_processes.append(world.start_process(world.add_host(name), lambda loop: main()))
