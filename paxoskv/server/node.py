"""A node: turns its engine whenever something arrived, and does what the engine decided.

One turn, one batch. Whatever arrived in one round of the event loop (operations, peers' messages, finished commits)
is handled together and leaves as at most one frame for each peer and client. There are no timers to fill a batch:
while a commit is on its way the next one grows by itself. A node with next to nothing to do does not wait for the
round's end.
"""

import asyncio
import contextlib
import random
import time
from collections.abc import Sequence
from itertools import islice
from typing import Any, Final

import msgpack

from paxoskv.core.build import COMPILED
from paxoskv.core.engine import Engine, Scan
from paxoskv.core.errors import ProtocolError, StorageError
from paxoskv.core.limits import SLICE_BYTES
from paxoskv.core.operations import Operation
from paxoskv.core.scan import ScanOperation
from paxoskv.net.output_backlog import OutputBacklog, make_room
from paxoskv.net.partial_requests import PartialRequests
from paxoskv.redis.connection import RedisConnection
from paxoskv.redis.session import Sessions
from paxoskv.server.clients import ClientConnection, ClientPort
from paxoskv.server.clocks import Clocks
from paxoskv.server.config import ClusterConfig, Options
from paxoskv.server.logs import NodeLog
from paxoskv.server.peer_registry import PeerRegistry, listed
from paxoskv.server.peers import PeerConnection, PeerLink
from paxoskv.server.resources import clients_max
from paxoskv.server.stall import WriteStall
from paxoskv.storage import datafile
from paxoskv.storage.contract import Storage
from paxoskv.wire import framing, peer

# How a disk is.
OK: Final = "ok"
FULL: Final = "full"
HANGS: Final = "hangs"
BEHIND: Final = "behind"

# Of a checkpoint, between two commits, in records and bytes: 128 records cost about as much as a commit. In slices of
# eight times as many, twice as many or more are written in a second, while commits take two to three times as long.
_SLICE: Final = (128, SLICE_BYTES)
_SLICE_BEHIND: Final = (1024, 16 * 1024 * 1024)
_HOUSEKEEPING_S: Final = 0.5
_DISK_PATIENCE_S: Final = 1.0
# A second at least, as long as engines wait before they refuse.
_CUT_OFF_LOOKS: Final = 3
# Of an incarnation's numbers: when the next one's are reserved, and by when that has to be done.
_NUMBERS_SHARE: Final = 0.5
_NUMBERS_SHARE_MAX: Final = 0.9
_REPLAY_ROWS: Final = 64
_CLIENT_REFUSED_S: Final = 10.0
_CLOCK_JUMP_S_MAX: Final = 3600.0
# So long clients have to take leave of a node that stops.
_FAREWELL_S_MAX: Final = 1.0


TASK_FAILED: Final = "a task of the node failed"
"""What the loop's exception handler is told of the node's own tasks, of which none may fail."""


def slice_limits(journal_bytes: int, wanted_bytes: int, is_pressing: bool) -> tuple[int, int]:
    """How many records a checkpoint writes at a time, and how many bytes.

    Where the journal has come to twice what it should be, checkpoints do not keep up: then its length, memory and the
    time that the next start takes have no bound, and that weighs more than what a commit takes. The same where it
    `is_pressing` to the engine, as when changed records keep memory over its bound.
    """
    return _SLICE_BEHIND if is_pressing or journal_bytes > 2 * wanted_bytes else _SLICE


class Node:
    """The parts of one running node, and the turn that connects them."""

    def __init__(
        self,
        config: ClusterConfig,
        number: int,
        options: Options,
        storage: Storage,
        engine: Engine[Any],
        codec: peer.Codec[Any],
        log: NodeLog,
    ) -> None:
        self.id = number
        self.config = config
        self.options = options
        self.cluster = config.cluster
        self.epoch = config.epoch
        self.limits = config.limits
        self.codec = codec
        self.incarnation = storage.incarnation
        self.log = log
        self.stopping = False
        """No operation is taken any more."""
        self._stopped = False
        """The engine takes no turn any more: storage is about to close, and takes no row then."""
        self.started_at = time.monotonic()
        self.connections: set[ClientConnection] = set()
        self.silent_connections: set[ClientPort] = set()
        self.redis_sessions = Sessions(options.redis_serial)
        self.unread: set[OutputBacklog] = set()
        """Connections of clients that do not read as fast as they are answered."""
        self.unfinished = PartialRequests(self.client_refused)
        self.clients_max = clients_max()
        self.key_bytes_max = config.limits.key_bytes_max
        self.value_bytes_max = config.limits.value_bytes_max
        self.peer_connections: set[PeerConnection] = set()
        self.strangers: dict[PeerConnection, None] = {}
        """Those of them that have not said who they are, the oldest first."""
        self.stale_frames = 0
        self.links = {other.id: PeerLink(self, other) for other in config.nodes.values() if other.id != number}
        self.hello = peer.PeerHello(
            config.mode,
            config.cluster,
            config.epoch,
            number,
            storage.incarnation,
            random.getrandbits(63),
            storage.uuid,
            storage.boundary(),
            storage.membership.founding,
            tuple(sorted(config.nodes)),
            config.limits.key_bytes_max,
            config.limits.value_bytes_max,
        )
        self.acquaintances = PeerRegistry(self.hello, storage.peers, storage.membership.voters)
        self._storage = storage
        self._engine = engine
        self._loop = asyncio.get_running_loop()
        self._clock_offset = 0.0
        self._clocks = Clocks(log)
        self._scheduled = False
        self._operations: list[Operation] = []
        self._stall = WriteStall(options.capacity)
        self._scans: list[ScanOperation] = []
        self._messages: list[tuple[int, list[Any]]] = []
        self._committed = 0
        self._committed_seen = 0
        self._timer: asyncio.TimerHandle | None = None
        self._timer_at = 0.0
        self._tick_due = False
        self._tasks: set[asyncio.Task[None]] = set()
        self._refusals: dict[str, str] = {}
        self._client_refused_from = 0.0
        self._refused_values = 0
        """As the engine last counted them."""
        self._wanted: list[bytes] = []
        """Keys that storage is asked for when it has brought the last ones."""
        self._loading = False
        self._listing = False
        self._checkpointing = False
        self._reserved = self._reserving = 0
        """How many later incarnations' numbers this one may take, and will once the disk knows."""
        self._joining = storage.membership.joining
        self.leader_hint = 0
        """The node that takes writes with the least detour, 0 when that is any, or not known."""
        self._unanswered = 0
        """Operations and scans that the engine has."""
        self._peers_needed = len(config.nodes) // 2
        """For a majority with this node."""
        self._cut_off_looks = 0
        """How often in a row the housekeeping has found no majority."""
        self._turns = 0
        self._turn_operations = 0
        self._drained = asyncio.Event()
        self._left = asyncio.Event()
        storage.on_committed = self._on_committed

    # Start.

    async def recover(self) -> int:
        """Replay the journal; answers how many rows there were. Raises StorageError when they are damaged."""
        try:
            return await self._replay()
        except (ProtocolError, ValueError, TypeError, msgpack.UnpackException) as error:
            # Every row has a checksum, so a defect of this program wrote it, or another version.
            path = self.config.node(self.id).data / datafile.FILE
            what = f"is damaged (its journal or its records cannot be read: {str(error) or type(error).__name__})"
            raise datafile.refusal(path, what) from error

    async def _replay(self) -> int:
        count = 0
        engine = self._engine
        decode = self.codec.decode
        while missing := engine.recover([]):
            engine.loaded(await self._storage.load(missing), self.now())
        async for rows in self._storage.replay():
            for start in range(0, len(rows), _REPLAY_ROWS):
                part = rows[start : start + _REPLAY_ROWS]
                journal = [decode(encoded) for row in part for encoded in msgpack.unpackb(row, use_list=False)]
                while missing := engine.recover(journal):
                    engine.loaded(await self._storage.load(missing), self.now())
                count += len(part)
        return count

    def start(self) -> None:
        """Begin to talk to peers."""
        for link in self.links.values():
            self.spawn(link.run())
        self.spawn(self._housekeeping())
        self._list_keys_if_wanted()
        self._schedule()

    async def _join(self) -> None:
        """Have this node vote from now on; first of all its disk is to know that."""
        founding = self.acquaintances.is_new_cluster
        await self._storage.remember(lambda membership: membership.joined(founding))
        self._engine.joined(founding, self.now())
        self._tell_all()
        self.log.info("joined", seconds=time.monotonic() - self.started_at)

    def spawn(self, coroutine: Any) -> None:
        """Run something in the background until the node stops. What it raises ends the node."""
        task = self._loop.create_task(coroutine)
        self._tasks.add(task)
        task.add_done_callback(self._ended)

    def _ended(self, task: asyncio.Task[None]) -> None:
        self._tasks.discard(task)
        if not task.cancelled() and (error := task.exception()) is not None:
            self._loop.call_exception_handler({"message": TASK_FAILED, "exception": error})

    def now(self) -> float:
        """The node's time in seconds. Not the loop's own: uvloop's has milliseconds; this one has the same zero."""
        return time.monotonic() + self._clock_offset

    def wall_ms(self) -> int:
        """What this node's clock shows, milliseconds since the epoch. Only expiry looks at it."""
        return time.time_ns() // 1_000_000

    # What arrives.

    def submit(self, operations: Sequence[Operation]) -> None:
        """Operations of a client; `reply` is (connection, id)."""
        self._operations.extend(operations)
        if not self._scheduled:
            self._schedule()

    def scan(self, operation: ScanOperation) -> None:
        """A client's scan; `reply` as of other operations."""
        self._scans.append(operation)
        if not self._scheduled:
            self._schedule()

    def take(self, operations: Sequence[Operation]) -> None:
        """One client's frame, as for `submit`; `has_read` is to follow."""
        self._operations.extend(operations)

    def receive(self, sender: int, messages: list[Any]) -> None:
        """One peer's frame; `has_read` is to follow."""
        self._messages.append((sender, messages))

    def has_read(self) -> None:
        """A connection has handed over all frames of one read, and may be answered before this returns."""
        if self._scheduled or not (self._messages or self._operations):
            return
        if self._unanswered > 1:
            self._schedule()
            return
        # Under load that is at most a turn for each peer and two for all clients, in a round of the loop.
        try:
            self._turn()
        except OSError as error:  # The transport would take it for its own, and say nothing.
            self._loop.call_exception_handler({"message": TASK_FAILED, "exception": error})

    def _on_committed(self, sequence: int) -> None:
        if self._stopped:
            return
        self._committed = sequence
        self._turn_at_once()
        self._checkpoint_if_wanted()

    def _checkpoint_if_wanted(self) -> None:
        if not self._checkpointing and (
            self._storage.journal_bytes > self.options.journal_bytes or self._engine.wants_checkpoint
        ):
            self._checkpointing = True
            self.spawn(self._checkpoint())

    def _schedule(self) -> None:
        self._scheduled = True
        self._loop.call_soon(self._turn)

    def _turn_at_once(self) -> None:
        """Have the turn now, unless one is due anyway: nothing else can have come in this round of the loop."""
        if not self._scheduled:
            self._scheduled = True
            self._turn()

    def _turn(self) -> None:
        self._scheduled = False
        if self._stopped:
            return
        engine = self._engine
        now = self.now()
        engine.wall(self.wall_ms())
        if self.unread:
            engine.set_output_backlog(sum([connection.waiting_bytes for connection in self.unread]))
        if self._committed > self._committed_seen:
            self._committed_seen = self._committed
            engine.committed(self._committed, now)
        if self._messages:
            received = self._messages
            self._messages = []
            for sender, messages in received:
                engine.receive(sender, messages, now)
        if self._operations or self._stall.waiting:
            operations = self._operations
            self._operations = []
            is_under_memory_pressure = self._checkpointing and engine.is_under_memory_pressure
            if is_under_memory_pressure or self._stall.waiting:
                operations = self._stall.admit(operations, is_under_memory_pressure and not self.stopping, now)
            if operations:
                self._turns += 1
                self._turn_operations += len(operations)
                self._unanswered += len(operations)
                engine.submit(operations, now)
        if self._scans:
            scans, self._scans = self._scans, []
            self._unanswered += len(scans)
            for scan in scans:
                engine.scan(scan, now)
        if self._tick_due:
            self._tick_due = False
            engine.tick(now)
        self._carry_out()

    def _carry_out(self) -> None:
        effects = self._engine.take_effects()
        # Proposals do not depend on the own disk; they race it. What does depend on it, the engine holds back.
        sends = iter(effects.sends.items())
        if effects.journal:
            # A majority of disks begins as soon as can be: each send may cost this process its core for a while.
            for target, messages in islice(sends, self._peers_needed):
                self.links[target].send(messages)
            row = framing.encode([self.codec.encode(message) for message in effects.journal])
            self._storage.append(effects.sequence, row)
        for target, messages in sends:
            self.links[target].send(messages)
        if effects.answers:
            self._unanswered -= len(effects.answers)
            waiting: list[ClientConnection | RedisConnection] = []
            for operation, result in effects.answers:
                # A connection of either kind, or what takes a scan's page in the place of one and has nothing to flush.
                reply: Any = operation.reply
                connection, identifier = reply
                if connection.completed(identifier, result):
                    waiting.append(connection)
            for connection in waiting:
                connection.flush()
        for event in effects.events:
            self.log.info(event.name, **event.fields)
        if self._engine.leader_hint != self.leader_hint:
            self.leader_hint = self._engine.leader_hint
            for client in self.connections:
                client.write_route()
        if self.stopping and not self._in_flight() and self._engine.retired:
            self._drained.set()
        if self._joining and self.acquaintances.may_vote(self._engine.caught_up, time.monotonic() - self.started_at):
            self._joining = False
            self.spawn(self._join())
        if effects.loads:
            self._wanted += effects.loads
            if not self._loading:
                self._loading = True
                self.spawn(self._load_wanted())
        for scan in effects.scans:
            self.spawn(self._scan(scan))
        deadline = self._engine.deadline()
        if self._stall.waiting and (deadline is None or self._stall.deadline() < deadline):
            deadline = self._stall.deadline()
        if deadline is not None and (self._timer is None or deadline < self._timer_at):
            if self._timer is not None:
                self._timer.cancel()
            self._timer_at = deadline
            self._timer = self._loop.call_at(deadline - self._clock_offset, self._on_timer)

    def _on_timer(self) -> None:
        # Whatever the clock says: loops round, and a tick that was judged too early would be the last one.
        self._timer = None
        self._tick_due = True
        self._turn_at_once()

    # The disk.

    async def _load_wanted(self) -> None:
        """One question at a time, as with commits: it costs about the same for one key and for a hundred."""
        while self._wanted:
            keys, self._wanted = self._wanted, []
            if rest := await self._load(keys):
                # Large records, or very many. What is wanted next does not wait for all of them.
                self.spawn(self._load_all(rest))
        self._loading = False

    async def _load_all(self, keys: list[bytes]) -> None:
        while keys:
            keys = await self._load(keys)

    async def _load(self, keys: list[bytes]) -> list[bytes]:
        """Bring the engine as many of them as storage gives at a time; answers the others."""
        records = await self._storage.load(keys)
        self._engine.loaded(records, self.now())
        if not self._scheduled:
            self._schedule()
        return [key for key in keys if key not in records]

    def _list_keys_if_wanted(self) -> None:
        if not self._listing and self._engine.wants_keys:
            self._listing = True
            self.spawn(self._tell_keys())

    async def _tell_keys(self) -> None:
        """Tell the engine what storage has, so that it does not ask for all that is new."""
        async for keys in self._storage.list_keys():
            self._engine.stored(keys, False)
        self._engine.stored((), True)
        self._listing = False

    async def _scan(self, scan: Scan) -> None:
        records, after = await self._storage.scan(scan.start, scan.end, scan.floor, scan.limit, scan.heads)
        self._engine.scanned(scan.number, records, after, self.now())
        if not self._scheduled:
            self._schedule()

    async def _checkpoint(self) -> None:
        """Fold changed records into their table, slice by slice, and forget the journal before them."""
        started = time.monotonic()
        boundary = self._storage.boundary()
        count = self._engine.begin_checkpoint(self._committed)
        self._list_keys_if_wanted()
        for _ in iter(self._engine.order_checkpoint, False):
            await asyncio.sleep(0)
        storage = self._storage
        while records := self._engine.checkpoint_slice(
            *slice_limits(storage.journal_bytes, self.options.journal_bytes, self._engine.wants_checkpoint)
        ):
            self._stall.saving(len(records), self.now())
            await self._storage.fold(records)
            self._engine.folded([key for key, _ in records])
            # Or memory would stay over its bound until somebody asks for something.
            if not self._scheduled:
                self._schedule()
        if self._engine.may_trim:
            await self._storage.trim(boundary)
        self._checkpointing = False
        self.log.debug("checkpoint", records=count, seconds=time.monotonic() - started)
        if self._engine.is_under_memory_pressure:
            # Writes wait, so that there may be no commit to begin the next one.
            self._checkpoint_if_wanted()

    async def _housekeeping(self) -> None:
        """What need not happen at once: how disk, peers and clock are; checkpoints though nothing is committed."""
        disk = OK
        waits = False
        while True:
            slept_at = time.monotonic()
            await asyncio.sleep(_HOUSEKEEPING_S)
            if self._joining and not waits:
                waits = True
                unmet = listed(self.acquaintances.unmet)
                self.log.info(
                    "joining", unmet=unmet, effect="until it has met all, or copied the keys, it does not vote"
                )
            # Where this process did not run, nobody has looked yet at what the disk has done meanwhile.
            if time.monotonic() - slept_at < 2 * _HOUSEKEEPING_S:
                before, disk = disk, self._disk
                if disk != before:
                    self._log_disk(before, disk)
            self._checkpoint_if_wanted()
            self._tell_all()
            for link in self.links.values():
                link.look()
            self._look_at_majority()
            self._make_room()
            self._look_at_numbers()
            self._clocks.look(self.wall_ms(), time.monotonic())
            if self._joining and not self._scheduled:
                self._schedule()  # It may wait for nothing but time.

    def _look_at_majority(self) -> None:
        """Log what the loss of peers comes to. A follower needs none but its leader."""
        if self._storage.membership.joining:
            return
        voters = self.acquaintances.voters
        missing = [number for number, link in self.links.items() if not (link.up and number in voters)]
        follows = self.leader_hint in self.links and self.leader_hint not in missing
        if len(self.links) - len(missing) < self._peers_needed and not follows:
            self._cut_off_looks += 1
            if self._cut_off_looks == _CUT_OFF_LOOKS:
                self.log.error(
                    "no majority", missing=listed(missing), effect="until enough vote, operations are refused"
                )
        else:
            if self._cut_off_looks >= _CUT_OFF_LOOKS:
                self.log.info("majority reached")
            self._cut_off_looks = 0

    def _look_at_numbers(self) -> None:
        """Have the next incarnation's reserved a month or more before they are needed."""
        used = self._engine.incarnations_used
        if used > self._reserved + _NUMBERS_SHARE_MAX:
            path = self.config.node(self.id).data
            raise StorageError(f"{path} has taken no write for weeks, and operations run out of numbers; mend the disk")
        if used > self._reserving + _NUMBERS_SHARE:
            self._reserving += 1
            self.spawn(self._reserve(self._reserving))

    async def _reserve(self, count: int) -> None:
        await self._storage.reserve(self.incarnation + count)
        self._reserved = count

    def _make_room(self) -> None:
        """Take it from clients that do not read, where others lack it."""
        before, self._refused_values = self._refused_values, self._engine.status()["engine"]["refused_values"]
        if count := make_room(self.unread, self.options.capacity.answer_bytes, self._refused_values > before):
            self.log.warning("clients closed", count=count, reason="what they do not read leaves others no room")

    def _tell_all(self) -> None:
        """What peers have to know of this node."""
        membership = self._storage.membership
        votes = not membership.joining
        founder = votes and membership.founding
        for link in self.links.values():
            link.tell(framing.pack(peer.Kept(self._storage.boundary(), votes, founder, self.wall_ms(), link.up)))

    @property
    def _disk(self) -> str:
        """How the disk is."""
        if self._storage.disk_full:
            return FULL
        # An engine hears of what hangs when it matters to its memory; people had better hear of it sooner.
        engine = self._engine.status()["engine"]
        if self._storage.changing_s > _DISK_PATIENCE_S or engine["disk_hangs"]:
            return HANGS
        return BEHIND if engine["disk_behind"] else OK

    def _log_disk(self, before: str, now: str) -> None:
        path = self.config.node(self.id).data
        effect = "this node does not vote, and coordinates through the others"
        if now == FULL:
            self.log.error("disk full", path=path, effect=f"until there is room, {effect}")
        elif now == HANGS:
            self.log.warning("disk hangs", path=path, effect=f"until it answers, {effect}")
        elif now == BEHIND:
            self.log.warning("disk behind", path=path, effect=f"until checkpoints have made room in memory, {effect}")
        else:
            self.log.info("disk has room again" if before == FULL else "disk works again")

    # Peers.

    def heard_of(self, hello: peer.PeerHello) -> None:
        """A peer has introduced itself, and was found right."""
        if self._stopped:
            return
        is_new_disk, is_new = self.acquaintances.heard_of(hello)
        if is_new_disk:
            self.spawn(self._storage.remember_peer(hello.node, hello.storage_uuid))
        link = self.links[hello.node]
        if is_new:
            link.restarted(hello.incarnation)
            # What was received of the former one, and not handled yet, is answered to nobody.
            self._messages = [received for received in self._messages if received[0] != hello.node]
            self._engine.peer_up(hello.node, hello.incarnation, self.now())
            if not link.up:
                self._engine.peer_lost(hello.node, self.now())
            if not self._scheduled:
                self._schedule()
        link.wake()

    def met(self, hello: peer.PeerHello) -> None:
        """The connection to a peer is made."""
        self.acquaintances.met(hello)
        self.heard_of(hello)
        if self.links[hello.node].up:
            self._engine.peer_up(hello.node, hello.incarnation, self.now())
        if not self._scheduled:
            self._schedule()

    def peer_returned(self, number: int) -> None:
        """A peer that was silent is heard again."""
        self._engine.peer_up(number, self.acquaintances.incarnations[number], self.now())
        if not self._scheduled:
            self._schedule()

    def can_spare(self, link: PeerLink) -> bool:
        """Whether the node behind that link may miss what the others get, and get it later. A log has no gaps."""
        ready = sum([other.keeps_up for other in self.links.values() if other is not link])
        return self.config.mode == "paxos" and 2 * (ready + 1) > len(self.config.nodes)

    def record_peer_activity(self, number: int) -> None:
        """A peer is in the middle of a long frame."""
        self._engine.record_peer_activity(number, self.now())
        if not self._scheduled:
            self._schedule()

    def keeps(self, number: int, kept: peer.Kept) -> None:
        """What a peer says of its disk, its clock, and of what it hears."""
        if self._stopped:
            return
        self.links[number].told(kept.hears)
        self._clocks.told(number, kept.wall_ms, self.wall_ms())
        if self.acquaintances.told(number, kept.count, kept.votes, kept.founder):
            self.spawn(self._storage.remember(lambda membership: membership.heard_of(number)))

    def peer_lost(self, number: int) -> None:
        """The link to a peer broke, or the peer has fallen silent."""
        self._engine.peer_lost(number, self.now())
        if self.stopping and self._is_cut_off:
            self._drained.set()
        if not self._scheduled:
            self._schedule()

    def refused(self, sender: str, reason: str) -> None:
        """Log a refused connection on the peer port, once for each sender and reason."""
        if self._refusals.get(sender) != reason:
            if len(self._refusals) > 1000:
                self._refusals.clear()
            self._refusals[sender] = reason
            self.log.warning("peer refused", peer=sender, reason=reason)

    def client_refused(self, reason: str) -> None:
        """Log that a client was refused; not more often than once in a while, since there may be many."""
        now = time.monotonic()
        if now >= self._client_refused_from:
            self._client_refused_from = now + _CLIENT_REFUSED_S
            self.log.warning("client refused", reason=reason)

    @property
    def client_count(self) -> int:
        """Connections on the client port."""
        return len(self.connections) + len(self.silent_connections) + len(self.redis_sessions.connections)

    # For people.

    def status(self) -> dict[str, Any]:
        """What `paxoskv status` shows, JSON-compatible."""
        node = self.config.node(self.id)
        engine = self._engine.status()
        own_records = engine.pop("own_records")
        return {
            "node": self.id,
            "cluster": self.cluster,
            "mode": self.config.mode,
            "build": "compiled" if COMPILED else "interpreted",
            "epoch": self.epoch,
            "joining": self._storage.membership.joining,
            "incarnation": self.incarnation,
            "client": str(node.client),
            "peer": str(node.peer),
            "uptime_s": round(time.monotonic() - self.started_at, 1),
            "keys": max(self._storage.record_count - own_records, engine["cached_keys"]),
            "clients": self.client_count,
            "write_stall_s": round(self._stall.seconds, 3),
            "stale_frames": self.stale_frames,
            **engine,
            "disk": self._disk,
            "storage": self._storage.status(),
            "peers": {
                str(link.target.id): {
                    "state": link.state,
                    "address": str(link.target.peer),
                    "sent_frames": link.sent_frames,
                    "dropped_frames": link.dropped_frames,
                    "kept": self.acquaintances.commits.get(link.target.id, 0),
                    "votes": link.target.id in self.acquaintances.voters,
                    "reason": link.reason,
                }
                for link in self.links.values()
            },
            "batches": {
                "turns": self._turns,
                "operations_per_turn": round(self._turn_operations / self._turns, 1) if self._turns else 0.0,
            },
        }

    def inject_fault(self, name: Any, argument: Any) -> str:
        """Switch a fault on or off; answers why not, or nothing."""
        if not self.options.fault_injection:
            return "this node was not started with --fault-injection"
        if name == "disk-stall" and type(argument) is bool:
            self._storage.stall(argument)
        elif name == "clock-jump" and type(argument) is float and 0 < argument <= _CLOCK_JUMP_S_MAX:
            self._clock_offset += argument
            self._tick_due = True
            if not self._scheduled:
                self._schedule()
        else:
            known = "disk-stall (true or false) and clock-jump (seconds, a float)"
            return f"unknown fault {framing.shown(name)}; there are {known}"
        self.log.warning("fault injected", fault=name, argument=argument)
        return ""

    def command(self, name: Any, argument: Any) -> str:
        """An operator's wish for the engine; answers why it is not granted, or nothing."""
        refusal = self._engine.command(name, argument, self.now())
        self.log.info("command", name=name, argument=argument, refusal=refusal)
        if not self._scheduled:
            self._schedule()
        return refusal

    # Stop.

    async def drain(self, timeout_s: float) -> int:
        """Take no more operations, finish those in flight, and hand over what the others would miss.

        Answers how many operations are left when time is up.
        """
        self.stopping = True
        for connection in list(self.connections):
            connection.leave()
        self._engine.retire(self.now())
        if self._is_cut_off:
            self._drained.set()
        if not self._scheduled:
            self._schedule()
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                await self._drained.wait()
        leaving = [door.leave() for door in list(self.redis_sessions.connections)]
        with contextlib.suppress(TimeoutError):
            # What a client has sent by now lies unread somewhere, and would be in doubt if the connection broke.
            async with asyncio.timeout(_FAREWELL_S_MAX):
                while self.connections:
                    self._left.clear()
                    await self._left.wait()
                await asyncio.gather(*leaving)
        return self._in_flight()

    @property
    def _is_cut_off(self) -> bool:
        """Nothing that is in flight can be finished, as when a whole cluster is stopped."""
        return 2 * (1 + sum([link.up for link in self.links.values()])) <= len(self.config.nodes)

    def left(self, connection: ClientConnection) -> None:
        """The client is gone."""
        self.connections.discard(connection)
        self._left.set()

    def _in_flight(self) -> int:
        waiting = len(self._operations) + len(self._stall.waiting) + len(self._scans)
        return waiting + int(self._engine.status()["operations_in_flight"])

    async def stop(self) -> None:
        """End the background tasks and close every connection. What peers say from here on is not heard."""
        self._stopped = True
        for task in list(self._tasks):
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        if self._timer is not None:
            self._timer.cancel()
        for connection in list(self.connections):
            connection.close()
        for unknown in list(self.silent_connections):
            unknown.close()
        for door in list(self.redis_sessions.connections):
            door.close()
        for peer_connection in list(self.peer_connections):
            peer_connection.close()
