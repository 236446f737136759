"""Periodic maintenance and health checks. Changes in a node's health are logged here."""

import asyncio
import contextlib
from collections import deque
from collections.abc import Callable
from typing import Any, Final, cast

from paxoskv.core import features
from paxoskv.core.cluster.placement import Placement
from paxoskv.core.errors import StorageError
from paxoskv.paxos.engine import PaxosEngine
from paxoskv.server.admin.restore_state import RestoreState
from paxoskv.server.auth.exposure import Exposure
from paxoskv.server.clients.admission import Admission
from paxoskv.server.clients.port import Clients
from paxoskv.server.context import NodeContext
from paxoskv.server.driver import Driver
from paxoskv.server.membership.cluster_state import ClusterState
from paxoskv.server.monitoring.advice import advise_waiting_founder
from paxoskv.server.monitoring.damage import DifferenceWatch, probe_disk
from paxoskv.server.monitoring.findings import CPU_WINDOW_S, CRITICAL, DAY_S, check_expiry
from paxoskv.server.monitoring.lag import LagTracker, PaxosLag, RaftLag
from paxoskv.server.monitoring.repairs import RepairWatch
from paxoskv.server.peers.peers import Peers
from paxoskv.server.peers.registry import format_nodes
from paxoskv.storage.contract import Storage
from paxoskv.wire.vitals import Condition

# Disk states.
OK: Final = "ok"
FULL: Final = "full"
HANGS: Final = "hangs"
BEHIND: Final = "behind"

_INTERVAL_S: Final = 0.5
_DISK_TIMEOUT_S: Final = 1.0
_FIRST_HANDSHAKES_S_MAX: Final = 2.0
# How long a founder runs beside voters before it warns that none vouches for it. A link may take 2 s to connect.
_UNVOUCHED_CHECKS: Final = 10
# At least one second, which is how long engines wait before they reject operations.
_NO_QUORUM_CHECKS: Final = 3
# Fractions of an incarnation's operation numbers: when to reserve the next range, and when that must be durable.
_RESERVE_AT: Final = 0.5
_RESERVED_BY: Final = 0.9


class Monitor:
    """Watches one node's disk, peers, clients and clock."""

    def __init__(
        self,
        context: NodeContext,
        storage: Storage,
        driver: Driver,
        peers: Peers,
        restore: RestoreState,
        cluster: ClusterState,
        clients: Clients,
        exposure: Exposure,
        admission: Admission,
    ) -> None:
        self._context = context
        self._log = context.log
        self._storage = storage
        self._driver = driver
        self._peers = peers
        self._restore = restore
        self._cluster = cluster
        self._clients = clients
        self._exposure = exposure
        self._admission = admission
        self._placement = Placement(context.cluster_map)
        self._cpu_samples: deque[tuple[float, float]] = deque(maxlen=int(CPU_WINDOW_S / _INTERVAL_S) + 1)
        """Monotonic time and CPU time."""
        self._lag: LagTracker = (
            RaftLag(context, driver, peers)
            if context.config.mode == "raft"
            else PaxosLag(context, storage, driver, peers)
        )
        sweeps = cast(PaxosEngine, driver.engine).sweeps if context.config.mode == "paxos" else None
        self._differences = None if sweeps is None else DifferenceWatch(context, driver, peers, sweeps.anti_entropy)
        self.repairs = RepairWatch(context, storage, driver) if context.config.mode == "paxos" else None
        self._logged_disk = OK
        self._next_warning_at: dict[str, float] = {}
        """The last warning about the certificate, and the uptime at which to repeat it."""
        self._logged_joining = False
        self._unvouched_checks = 0
        self._no_quorum_checks = 0
        self._refused_values = 0
        self._reserved = self._reserving = 0
        """Additional ranges of operation numbers that are durably reserved, and that have been requested."""

    async def run(self) -> None:
        """Run all checks periodically until cancelled."""
        self._context.spawn(probe_disk(self._storage))
        self._context.pauses.start()
        while True:
            slept_at = self._context.machine.monotonic()
            await asyncio.sleep(_INTERVAL_S)
            self._context.pauses.check()
            # After a process pause, finished commits may not have been collected yet.
            if self._context.machine.monotonic() - slept_at < 2 * _INTERVAL_S:
                self._check_disk()
            self._lag.sample()
            if self._differences is not None:
                self._differences.check()
            if self.repairs is not None:
                self.repairs.check()
            self._sample_cpu()
            self._admission.sample()
            self._update_vitals()
            self._warn_of_expiry()
            self._driver.checkpointer.start_if_needed()
            self._peers.send_heartbeats()
            for link in self._peers.links.values():
                link.check_liveness()
            if self._storage.membership.joining:
                self._check_joining()
            else:
                self._check_quorum()
            self._evict_slow_clients()
            self._reserve_operation_numbers()
            self._context.clocks.check(self._peers.has_quorum())

    async def report_readiness(self, log_ready: Callable[[], None]) -> None:
        """Log "ready" or "refused" once every peer has been tried, and again whenever that changes."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(_FIRST_HANDSHAKES_S_MAX):
                for link in self._peers.links.values():
                    await link.attempted.wait()
        logged: str | None = None
        while not self._driver.draining:
            reason = refusal.reason if (refusal := self._peers.refusal()) else ""
            if reason != logged:
                logged = reason
                if reason:
                    self._log.error("refused", reason=reason, effect="this node cannot serve requests")
                else:
                    log_ready()
            await asyncio.sleep(_INTERVAL_S)

    def condition(self) -> dict[str, Any]:
        """Return the fields of `Condition` for the node's status."""
        self._update_vitals()
        vitals = self._context.vitals
        return {name: getattr(vitals, name) for name in Condition.__struct_fields__} | {"disk": self.disk_state()}

    def _update_vitals(self) -> None:
        vitals, tls = self._context.vitals, self._context.tls
        vitals.certificate_expires_at, vitals.certificate_rejected = tls.expires_at, bool(tls.reload_error)
        vitals.certificate_warning_at = tls.warning_at
        vitals.protection, vitals.exposed_without = self._context.options.protection, self._exposure.lacks
        vitals.advance_stop_clock([each.vitals for each in self._peers.heartbeats.values()])
        vitals.clients, vitals.clients_max = self._clients.count, self._clients.limit
        vitals.tombstones = self._driver.engine.health().tombstones
        vitals.restore_unfinished = self._restore.unfinished is not None
        vitals.lacks_keys = self._context.cluster_map.move is None and not self._driver.engine.move_progress().synced
        vitals.awaited_founders = self._peers.awaited_founders()
        vitals.foreign_members = self._peers.second_cluster.dialers()
        links = self._peers.member_links()
        vitals.mtu_black_holes = tuple([node for node, link in links.items() if link.path.drops_large_packets])
        self._lag.update(is_disk_failing=self.disk_state() in (FULL, HANGS))
        if self._context.config.mode == "paxos" and features.TAKE_OVER in self._cluster.features:
            vitals.preferred_over = self._preferred_over()

    def _preferred_over(self) -> tuple[int, ...]:
        context = self._context
        if self._placement.map is not context.cluster_map:
            self._placement = Placement(context.cluster_map)
        sets = [nodes for nodes, preferred in self._placement.preferred.items() if preferred == context.id]
        return tuple(sorted({node for nodes in sets for node in nodes} - {context.id}))

    def _sample_cpu(self) -> None:
        machine, samples = self._context.machine, self._cpu_samples
        samples.append((machine.monotonic(), machine.cpu_s()))
        if len(samples) == samples.maxlen:
            (first_at, first_s), (last_at, last_s) = samples[0], samples[-1]
            self._context.vitals.cpu_load = round((last_s - first_s) / (last_at - first_at), 2)

    def _warn_of_expiry(self) -> None:
        """Log once a day while the certificate is about to expire, and again as soon as it has."""
        context = self._context
        for each in check_expiry(context.id, context.vitals, context.machine.wall_ms() / 1000):
            if context.uptime_s() >= self._next_warning_at.get(each.message, 0.0):
                self._next_warning_at = {each.message: context.uptime_s() + DAY_S}
                log = self._log.error if each.severity == CRITICAL else self._log.warning
                log(each.kind.replace("-", " "), reason=each.message, remedy=each.remedy)

    def disk_state(self) -> str:
        """Return OK, FULL, HANGS or BEHIND."""
        if self._storage.disk_full:
            return FULL
        # The engine notices a hung disk only when memory runs short. Operators need to know sooner.
        health = self._driver.engine.health()
        if self._storage.changing_s > _DISK_TIMEOUT_S or health.disk_hangs:
            return HANGS
        return BEHIND if health.disk_behind else OK

    def _check_disk(self) -> None:
        state = self._context.vitals.disk = self.disk_state()
        if state != self._logged_disk:
            self._log_disk(self._logged_disk, state)
            self._logged_disk = state

    def _log_disk(self, previous: str, state: str) -> None:
        path = self._context.data_path
        effect = "this node serves requests through its peers and does not vote"
        if state == FULL:
            self._log.error("disk full", path=path, effect=f"{effect} until space is freed")
        elif state == HANGS:
            self._log.warning("disk hangs", path=path, effect=f"{effect} until the disk responds")
        elif state == BEHIND:
            self._log.warning("disk behind", path=path, effect=f"{effect} until checkpoints catch up")
        else:
            self._log.info("disk has room again" if previous == FULL else "disk works again")

    def _check_joining(self) -> None:
        if not self._logged_joining and not self._peers.refusal():
            self._logged_joining = True
            end = "copied the data" if self._storage.membership.joins_by_copy else "met one that knows its disk"
            self._log.info(
                "joining",
                unmet=format_nodes(self._peers.registry.unmet),
                effect=f"this node does not vote until all peers have agreed on their disks, or it has {end}",
            )
        unmet = self._peers.awaited_founders()
        if unmet is not None and self._peers.reachable_voters() and not self._peers.refusal():
            self._unvouched_checks += 1
            if self._unvouched_checks == _UNVOUCHED_CHECKS:
                self._log.warning(
                    "founder waiting",
                    reason="the cluster has formed, but no connected node knows this disk from before that",
                    remedy=advise_waiting_founder(self._context.id, unmet),
                )
        self._peers.join_if_ready()

    def _check_quorum(self) -> None:
        if self._peers.has_quorum():
            if self._no_quorum_checks >= _NO_QUORUM_CHECKS:
                self._log.info("majority reached")
            self._no_quorum_checks = 0
            return
        self._no_quorum_checks += 1
        if self._no_quorum_checks == _NO_QUORUM_CHECKS:
            missing = format_nodes(self._peers.missing_voters())
            self._log.error("no majority", missing=missing, effect="operations fail until a majority is reachable")

    def _evict_slow_clients(self) -> None:
        budget, previous = self._driver.output_budget, self._refused_values
        self._refused_values = self._driver.engine.health().refused_values + budget.refused
        if count := budget.make_room(self._refused_values > previous):
            self._log.warning("clients closed", count=count, reason="their unread replies fill the reply buffer")

    def _reserve_operation_numbers(self) -> None:
        """Reserve the next incarnation's numbers weeks before they are needed (B13)."""
        used = self._driver.engine.incarnations_used
        if used > self._reserved + _RESERVED_BY:
            raise StorageError(
                f"{self._context.data_path} has not accepted a write for weeks, and the node is running out of "
                "operation numbers; repair the disk"
            )
        if used > self._reserving + _RESERVE_AT:
            self._reserving += 1
            self._context.spawn(self._reserve(self._reserving))

    async def _reserve(self, count: int) -> None:
        await self._storage.reserve(self._storage.incarnation + count)
        self._reserved = count
