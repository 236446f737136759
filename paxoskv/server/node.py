"""A node: connects its components, starts them and shuts them down.

    clients -> dispatcher -> driver <-> engine
                             |    |
                         peers    storage (journal, loader, checkpointer)

`monitor` runs periodic checks, and `cluster_state` holds the cluster id and features. No component imports this module.
"""

import asyncio
import contextlib
from typing import Any, Final

import msgspec

from paxoskv.core.build import BUILD
from paxoskv.core.cluster.membership import named
from paxoskv.core.cluster.reconfiguration import ClusterEngine
from paxoskv.core.operations import Operation
from paxoskv.core.results import Result
from paxoskv.runtime.logs import Log
from paxoskv.server.admin.backup_calls import BackupCalls
from paxoskv.server.admin.member_calls import MemberCalls
from paxoskv.server.admin.restore_calls import RestoreCalls
from paxoskv.server.admin.restore_state import RestoreState
from paxoskv.server.admin.storage_calls import StorageCalls
from paxoskv.server.admin.user_calls import UserCalls
from paxoskv.server.auth.exposure import Exposure
from paxoskv.server.auth.user_store import UserStore
from paxoskv.server.clients.lock_waiters import LockWaiters
from paxoskv.server.clients.port import Clients
from paxoskv.server.clients.watches import Watches
from paxoskv.server.config import ClusterConfig, Options
from paxoskv.server.context import NodeContext
from paxoskv.server.dispatcher import Dispatcher
from paxoskv.server.driver import Driver
from paxoskv.server.lifecycle.recovery import replay_journal
from paxoskv.server.membership.cluster_state import ClusterState
from paxoskv.server.membership.members import Members
from paxoskv.server.membership.reconciler import Reconciler
from paxoskv.server.monitoring.monitor import Monitor
from paxoskv.server.peers.link import PeerLink
from paxoskv.server.peers.peers import Peers
from paxoskv.server.scrubber import keep_scrubbing
from paxoskv.storage.contract import Storage
from paxoskv.transactions.notes import Notes
from paxoskv.wire import framing, peer

_CLOCK_JUMP_S_MAX: Final = 3600.0


class Node:
    """One running node. Implements `driver.Output` and `dispatcher.Admin`."""

    def __init__(
        self,
        config: ClusterConfig,
        number: int,
        options: Options,
        storage: Storage,
        engine: ClusterEngine[Any],
        codec: peer.Codec[Any],
        log: Log,
    ) -> None:
        self._storage = storage
        self._drained = asyncio.Event()
        self._heartbeat_due = False
        self._leader_hint = -1
        self.context = context = NodeContext(config, number, options, codec, log, engine.cluster_map)
        self.cluster = ClusterState(context, storage, self._on_cluster_change)
        engine.use_features(self.cluster.features)
        self.driver = self._create_driver(engine)
        self.driver.transactions.use_features(self.cluster.features)
        self.peers = Peers(context, storage, self.driver, self.cluster, self._on_map_change)
        self.members = Members(context, storage, self.driver, self.peers, self.cluster)
        self._reconciler = Reconciler(context, storage, self.peers, self.members, self._release_clients)
        self.dispatcher = Dispatcher(context, self.driver, self.cluster, self.peers, self)
        self.users = UserStore(context, storage, self.cluster, self.dispatcher)
        user_calls = UserCalls(context, self.dispatcher, self.users)
        user_calls.register()
        self.watches = Watches(context, self.driver, self.dispatcher)
        self.lock_waiters = LockWaiters(context, self.peers, self.dispatcher.calls)
        self.clients = Clients(context, self.dispatcher)
        self.restore = RestoreState(context, self.dispatcher)
        self.exposure = Exposure(context, self.dispatcher.access)
        self.monitor = Monitor(
            context,
            storage,
            self.driver,
            self.peers,
            self.restore,
            self.cluster,
            self.clients,
            self.exposure,
            self.dispatcher.admission,
        )
        if self.monitor.repairs is not None:
            self.monitor.repairs.register(self.dispatcher.calls)
        MemberCalls(context, storage, self.cluster, self.members, self.dispatcher.execute).register(
            self.dispatcher.calls
        )
        StorageCalls(context, storage, self.driver.checkpointer).register(self.dispatcher.calls)
        BackupCalls(context, storage, self.driver, self.dispatcher, self.cluster, self.peers, self.restore).register()
        RestoreCalls(context, self.dispatcher, self.restore, user_calls, self.members.raise_version_floor).register()
        context.clocks.on_heartbeat_due = self._schedule_heartbeats
        context.clocks.on_step = self.clients.announce_time
        self.peers.address_listener = self.clients.announce_cluster_state

    def _create_driver(self, engine: ClusterEngine[Any]) -> Driver:
        return Driver(self.context, self._storage, engine, self)

    # Lifecycle.

    async def recover(self) -> int:
        """Replay the journal and return the number of rows. Raises StorageError if it is damaged."""
        rows = await replay_journal(self.context, self._storage, self.driver.engine)
        if self._storage.has_old_journal:
            await self.driver.checkpointer.remove_old_journal()
        self.peers.follow_map()
        return rows

    def start(self) -> None:
        """Connect to peers and start the background tasks."""
        self.context.clocks.start()
        self.peers.start()
        self.context.spawn(self.cluster.run())
        self.context.spawn(self.users.run())
        self.context.spawn(self.restore.run())
        self.context.spawn(self.monitor.run())
        self.context.spawn(self._reconciler.run())
        self.context.spawn(keep_scrubbing(self.context, self._storage))
        self.context.spawn(self.driver.checkpointer.keep_journal_short())
        self.driver.start()

    def _release_clients(self) -> None:
        if not self.driver.draining:
            self.driver.begin_drain()
        self.clients.announce_shutdown()

    async def drain(self, timeout_s: float) -> int:
        """Reject new operations and finish those in flight. Return how many remain unfinished."""
        self._release_clients()
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                await self._drained.wait()
        await self.clients.wait_disconnected()
        return self.driver.operations_in_flight()

    async def stop(self, checkpoint_s: float = 0.0) -> None:
        """Cancel the background tasks and close all connections. Later input is ignored.

        Then spend up to `checkpoint_s` on emptying the journal. No client or peer waits for this node by then.
        """
        checkpointer = self.driver.checkpointer
        await self.context.stop(spared=checkpointer.task)
        self.driver.cancel_timer()
        self.peers.close()
        await self.clients.close()
        await self.peers.store_last_sightings()
        await checkpointer.empty_journal(self.driver.appended, checkpoint_s)
        await self.context.stop()

    # Events.

    def send(self, target: int, messages: list[Any]) -> None:
        """Send engine messages to a peer."""
        link = self.peers.links.get(target)
        if link is not None:
            link.send(messages)

    def send_notes(self, target: int, notes: Notes) -> None:
        """Send a message of the transaction layer."""
        link = self.peers.links.get(target)
        if link is not None:
            link.send_if_writable(framing.pack(notes))

    def finish_iteration(self, answers: list[tuple[Operation, Result]]) -> None:
        """Deliver results to clients and react to the engine's new state."""
        driver, peers = self.driver, self.peers
        engine = driver.engine
        if answers:
            self.dispatcher.admission.record_results(answers)
            self.dispatcher.deliver(answers)
        if engine.leader_hint != self._leader_hint:
            self._leader_hint = engine.leader_hint
            self.clients.announce_leader(self._leader_hint)
        if engine.cluster_map is not self.context.cluster_map:
            peers.follow_map()
        if peers.is_waiting_to_join:
            peers.join_if_ready()
        if driver.draining and (peers.is_isolated() or (engine.retired and not driver.operations_in_flight())):
            self._drained.set()

    def _on_cluster_change(self) -> None:
        self.driver.engine.use_features(self.cluster.features)
        self.driver.transactions.use_features(self.cluster.features)
        self.peers.send_heartbeats()
        self.peers.join_if_ready()
        self.clients.announce_cluster_state()

    def _schedule_heartbeats(self) -> None:
        if not self._heartbeat_due:
            self._heartbeat_due = True
            self.context.loop.call_soon(self._send_due_heartbeats)

    def _send_due_heartbeats(self) -> None:
        self._heartbeat_due = False
        if not self.context.stopped:
            self.peers.send_heartbeats()

    def _on_map_change(self) -> None:
        current = self.context.cluster_map
        self.context.log.info(
            "cluster map", epoch=current.epoch, members=named(current.ids), moving=current.move is not None
        )
        self.dispatcher.admission.follow_map()
        self.clients.update_limit()
        self.clients.announce_cluster_state()
        self._reconciler.wake()

    # Administration.

    def reachable_nodes(self) -> set[int]:
        """Return this node and the peers to which it has a live link."""
        return {self.context.id, *[node for node, link in self.peers.links.items() if link.up]}

    def inject_fault(self, name: Any, argument: Any) -> str:
        """Switch a fault on or off. Return an error message, or an empty string."""
        if not self.context.options.fault_injection:
            return "this node was not started with --fault-injection"
        if name == "disk-stall" and type(argument) is bool:
            self._storage.stall(argument)
        elif name == "clock-jump" and type(argument) is float and 0 < argument <= _CLOCK_JUMP_S_MAX:
            self.driver.advance_clock(argument)
        else:
            known = "disk-stall (true or false) and clock-jump (seconds, a float)"
            return f"unknown fault {framing.shown(name)}; there are {known}"
        self.context.log.warning("fault injected", fault=name, argument=argument)
        return ""

    def command(self, name: str, argument: Any) -> str:
        """Run an engine command. Return an error message, or an empty string."""
        refusal = self.driver.engine.command(name, argument, self.context.now())
        self.context.log.info("command", name=name, argument=argument, refusal=refusal)
        self.driver.wake()
        return refusal

    def status(self) -> dict[str, Any]:
        """Return the JSON-compatible status that `paxoskv status` shows."""
        context, storage, driver = self.context, self._storage, self.driver
        addresses = context.config.node(context.id)
        engine = driver.engine.status()
        for counter in ("overloaded", "refused_values"):
            engine["engine"][counter] += driver.output_budget.refused
        cached_keys = engine["cached_keys"] - engine.pop("cached_system_keys")
        refusal = self.peers.refusal()
        return {
            "node": context.id,
            "cluster": context.config.cluster,
            "cluster_id": self.cluster.id or None,
            "mode": context.config.mode,
            "build": BUILD,
            "capabilities": list(self.cluster.capabilities),
            "features": list(self.cluster.features),
            "epoch": context.config.epoch,
            "state": "refused" if refusal else "joining" if self.peers.is_joining else "ready",
            "refusal": refusal and refusal.reason,
            "refusal_kind": refusal and refusal.kind,
            "joining": self.peers.is_joining,
            "incarnation": storage.incarnation,
            "client": str(addresses.client),
            "peer": str(addresses.peer),
            "restarts": context.options.restarts,
            "uptime_s": round(context.uptime_s(), 1),
            "clock": context.clocks.status(),
            "keys": max(storage.record_count - storage.reserved_count, cached_keys),
            "watches": self.watches.count,
            "lock_waiters": self.lock_waiters.count,
            "transactions": driver.transactions.status(),
            "admission": self.dispatcher.admission.status(),
            "write_stall_s": round(driver.checkpointer.stall.seconds, 3),
            "stale_frames": self.peers.listener.stale_frames,
            "corrupt_frames": self.peers.listener.corrupt_frames,
            **engine,
            **self.monitor.condition(),
            "storage": storage.status(),
            "peers": {str(number): self._peer_status(link) for number, link in self.peers.member_links().items()},
            "membership": msgspec.to_builtins(self.members.describe()),
            "last_node_id": context.cluster_map.last_id,
            "replica_sets": [list(nodes) for nodes in self.driver.engine.required_majorities()],
            "staged_replica_sets": [list(nodes) for nodes in context.cluster_map.staged_replica_sets()],
            "batches": {
                "turns": driver.runner.batches,
                "operations_per_turn": round(driver.runner.batched_operations / max(driver.runner.batches, 1), 1),
            },
        }

    def _peer_status(self, link: PeerLink) -> dict[str, Any]:
        registry, heartbeat = self.peers.registry, self.peers.heartbeats.get(link.target.id)
        return {
            "state": link.state,
            "overdue": link.is_overdue,
            "vitals": msgspec.to_builtins(heartbeat.vitals) if heartbeat and link.up else None,
            "address": str(link.target.peer),
            "protocol_version": link.version or None,
            "sent_frames": link.sent_frames,
            "dropped_frames": link.dropped_frames,
            "kept": registry.reported_commits(link.target.id),
            "votes": link.target.id in registry.voters,
            "reason": link.reason,
            "cause": msgspec.structs.asdict(link.cause),
            "clock_offset_s": self.context.clocks.offset_s(link.target.id),
        }
