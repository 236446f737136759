"""Startup and shutdown of a node process."""

import asyncio
import os
import sys
import time
from functools import partial
from pathlib import Path
from typing import Any, Final, NoReturn

from paxoskv.cluster.membership import Identity
from paxoskv.core.address import Address
from paxoskv.core.engine import Engine
from paxoskv.core.errors import StorageError
from paxoskv.net import loops
from paxoskv.net.collector import Collector, trim_heap
from paxoskv.server import join, node_files, resources
from paxoskv.server.cluster_state import enable_founding_features, store_cluster_state
from paxoskv.server.config import ClusterConfig, Options
from paxoskv.server.context import TASK_FAILED
from paxoskv.server.exits import Adopted, Exit, Removed, Superseded
from paxoskv.server.listening import is_hidden, listen
from paxoskv.server.logs import NodeLog
from paxoskv.server.modes import MODES, Mode
from paxoskv.server.node import Node
from paxoskv.server.settings_file import SettingsFile
from paxoskv.server.signals import shutdown_signals
from paxoskv.server.startup import Startup
from paxoskv.server.tracing import TracedNode
from paxoskv.storage.sqlite import SqliteStorage

DRAIN_S_MAX: Final = 10.0
_COLLECT_S: Final = 0.5
_IDLE_S: Final = 20.0
_CLOSE_S_MAX: Final = 5.0
# A blocked log must not delay a fatal exit.
_EXIT_LOG_TIMEOUT_S: Final = 0.5
EXIT_FAILED_COMMIT: Final = 70


async def serve(startup: Startup, options: Options, ask: join.Ask) -> int:
    """Run one node until it is stopped or removed, and return the exit code. Raises PaxosKVError."""
    # Install the handlers first, so that startup can be interrupted.
    stop = _Stop(options.stop_with_stdin)
    resources.check_threads()
    while not stop.wanted.is_set():
        if startup.must_join():
            await _join(startup, options, ask, stop)
            continue
        config, settings = startup.resolve()
        log = NodeLog(settings.node, options.log_level)
        if startup.file and settings.node != startup.node and settings.node in startup.file.nodes:
            log.warning(
                "node id in use",
                reason=f"node {startup.node} rejoined as node {settings.node}, but cluster.toml lists both",
                effect="the other entry is ignored; give it an unused id",
            )
        try:
            if isinstance(await _serve_with(log, config, settings, options, stop), Removed):
                break
        finally:
            log.flush()
    return 0


async def _join(startup: Startup, options: Options, ask: join.Ask, stop: "_Stop") -> None:
    log = NodeLog(0, options.log_level)
    joining = asyncio.ensure_future(join.join(startup, ask, log))
    try:
        if await stop.wait_for(joining):
            await joining
        else:
            joining.cancel()
            await asyncio.wait([joining])
            log.warning("join interrupted", effect="the cluster may count on this node; repeat the command to finish")
    finally:
        log.flush()


async def _serve_with(
    log: NodeLog, config: ClusterConfig, settings: node_files.SavedSettings, options: Options, stop: "_Stop"
) -> Exit | None:
    started = time.monotonic()
    number = settings.node
    own = config.node(number)
    identity = Identity(config.cluster, number, config.mode, tuple(sorted(config.nodes)), config.epoch)
    opening = asyncio.ensure_future(SqliteStorage.open(own.data, identity, fault_injection=options.fault_injection))
    if not await stop.wait_for(opening):
        try:
            # Do not cancel it: storage may be writing and must be closed cleanly.
            async with asyncio.timeout(_CLOSE_S_MAX):
                await asyncio.wait([opening])
        except TimeoutError:
            _die(log, "stopped before it was ready: the disk hangs", path=own.data)
    storage = await opening

    def failed(error: BaseException) -> NoReturn:
        # The disk's contents are unknown after a failed commit (D2). Only a restart and recovery are safe.
        _die(log, "commit failed, the process ends", error=repr(error), path=own.data)

    storage.on_failed = failed
    try:
        saved = SettingsFile(own.data, settings, log)
        await saved.save()
        left, cause = await _serve_from(storage, config, number, options, log, stop, started, saved)
        await _record_exit(cause, storage, own.data, log)
    finally:
        try:
            async with asyncio.timeout(_CLOSE_S_MAX):
                await storage.close()
        except TimeoutError:
            reason = "is full" if storage.disk_full else "hangs"
            _die(log, f"stopped without a last commit: the disk {reason}", path=own.data)
    log.info("stopped", operations_unfinished=left)
    return cause


async def _record_exit(cause: Exit | None, storage: SqliteStorage, directory: Path, log: NodeLog) -> None:
    """Prepare the data directory of a stopped node for its next start."""
    match cause:
        case Superseded():
            assert storage.membership.joining
            log.warning("rejoining", reason="this id belongs to a lost data directory")
            join.issue_ticket(directory)
        case Adopted(first_map, source):
            log.info("restarting", reason=f"node {source.node} has supplied the cluster map")
            await store_cluster_state(storage, source.cluster_id, source.features)
            await storage.remember(lambda membership: membership.admitted(first_map.encode(), source.nodes))


def _die(log: NodeLog, event: str, **fields: Any) -> NoReturn:
    """Log a fatal error and exit without sending or writing anything more."""
    log.error(event, **fields)
    log.flush(_EXIT_LOG_TIMEOUT_S)
    os._exit(EXIT_FAILED_COMMIT)


async def _serve_from(
    storage: SqliteStorage,
    config: ClusterConfig,
    number: int,
    options: Options,
    log: NodeLog,
    stop: "_Stop",
    started: float,
    saved: SettingsFile,
) -> tuple[int, Exit | None]:
    """Serve until shutdown. Return the number of unfinished operations, and the cause if the node stopped itself."""
    own = config.node(number)
    mode = MODES[config.mode]
    await enable_founding_features(storage)
    engine = mode.build(config, number, options, storage)
    make = Node if options.trace is None else TracedNode
    node = make(config, number, options, storage, engine, mode.codec, log)
    recovering = asyncio.ensure_future(node.recover())
    if not await stop.wait_for(recovering):
        recovering.cancel()
        await asyncio.wait([recovering])
        log.info("stopping before it is ready")
        return 0, None
    rows = await recovering

    def on_exception(_: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
        if isinstance(context.get("exception"), OSError) and context.get("message") != TASK_FAILED:
            # A transient error, such as running out of file descriptors.
            log.warning("network trouble", message=context.get("message"), error=str(context["exception"]))
            return
        if isinstance(context.get("exception"), StorageError):
            # A corrupt page in a file that was too large to check at startup.
            _die(log, "storage failed, the process ends", error=str(context["exception"]), path=own.data)
        # After a failed assertion or unexpected error the state may be wrong, so stop sending.
        log.traceback(context.get("exception"))
        _die(log, "bug, the process ends", message=context.get("message"), error=repr(context.get("exception")))

    asyncio.get_running_loop().set_exception_handler(on_exception)
    tls, clients = node.context.tls, node.clients
    servers = [
        await listen(own.listen_client, lambda: tls.accept_client(clients.accept, clients.free_connections), "client"),
        await listen(own.listen_peer, lambda: tls.accept_peer(node.peers.listener.accept), "peer"),
    ]
    bound = [[Address(*each.getsockname()[:2]) for each in server.sockets] for server in servers]
    tls.warn_if_exposed(bound[0] + bound[1], "login" in node.cluster.features)
    if is_hidden(config, number, bound[1]):
        log.warning(
            "listens on loopback alone",
            name=own.listen_peer.host,
            effect="other machines cannot connect; take the name off 127.x in /etc/hosts, or give --listen-peer and "
            "--listen-client",
        )
    if options.listen_http is not None:
        from paxoskv.server.http import start_http

        await start_http(node, storage, options.listen_http)
    node.start()
    node.context.spawn(tls.reload_on_change())
    node.context.spawn(saved.follow(node.context))
    node.context.spawn(_collect_garbage(Collector(engine.health().cached_bytes), engine))
    node.context.spawn(_trim_heap())
    _warn_of_low_memory(log, options.cache_bytes, MODES[config.mode])
    if reason := loops.fallback_reason():
        log.warning("runs on asyncio's own event loop, which is slower", reason=reason)
    log_ready = partial(
        log.info,
        "ready",
        client=own.client,
        peer=own.peer,
        bound=",".join([str(address) for addresses in bound for address in addresses]),
        data=own.data,
        incarnation=storage.incarnation,
        replayed_rows=rows,
        start_s=time.monotonic() - started,
    )
    node.context.spawn(node.monitor.report_readiness(log_ready))
    await stop.wait_for(node.context.exit)
    log.info("stopping", operations_in_flight=engine.health().operations_in_flight)
    servers[0].close()
    left = await node.drain(DRAIN_S_MAX)
    servers[1].close()
    await node.stop()
    cause = node.context.exit.result() if node.context.exit.done() else None
    await saved.record_departures(node.context, is_removed=isinstance(cause, Removed))
    return left, cause


def _warn_of_low_memory(log: NodeLog, cache_bytes: int, mode: Mode) -> None:
    limit, needed = resources.memory_limit(), mode.memory_needed(cache_bytes)
    if limit is not None and limit < needed:
        log.warning(
            "too little memory",
            limit_mib=limit >> 20,
            needed_mib=needed >> 20,
            effect="the kernel kills this node when its cache is full; give a smaller --cache-bytes, or more memory",
        )


class _Stop:
    """The shutdown request: a signal, or the end of standard input."""

    def __init__(self, with_stdin: bool) -> None:
        self.wanted = asyncio.Event()
        self._loop = asyncio.get_running_loop()
        for number in shutdown_signals():
            self._loop.add_signal_handler(number, self.wanted.set)
        if with_stdin:
            self._loop.add_reader(sys.stdin.fileno(), self._on_stdin)

    def _on_stdin(self) -> None:
        if not os.read(sys.stdin.fileno(), 4096):
            self._loop.remove_reader(sys.stdin.fileno())
            self.wanted.set()

    async def wait_for(self, work: "asyncio.Future[Any]") -> bool:
        """Wait for `work`. Return False, leaving it running, if shutdown is requested first."""
        wanted = self._loop.create_task(self.wanted.wait())
        await asyncio.wait({work, wanted}, return_when=asyncio.FIRST_COMPLETED)
        wanted.cancel()
        return not self.wanted.is_set()


async def _collect_garbage(collector: Collector, engine: Engine[Any]) -> None:
    while True:
        await asyncio.sleep(_COLLECT_S)
        collector.collect(engine.health().cached_bytes)


async def _trim_heap() -> None:
    """Trim the heap when idle. Under load it would delay requests, and the memory would be needed again."""
    while True:
        used_s = time.process_time()
        await asyncio.sleep(_IDLE_S)
        if time.process_time() - used_s < _IDLE_S / 10:
            trim_heap()
