"""One verification: a cluster, clients, faults, and then the checker."""

import asyncio
import contextlib
import dataclasses
import json
import shutil
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

import paxoskv
from paxoskv import __version__, check
from paxoskv.check.formats import jsonl
from paxoskv.check.history import Fault, History
from paxoskv.core.errors import ConfigurationError
from paxoskv.tools.local import launcher, proxy
from paxoskv.tools.local.launcher import LocalCluster
from paxoskv.tools.verify import nemesis
from paxoskv.tools.verify.availability import Availability, availability
from paxoskv.tools.verify.clients import CallRecorder, Clients
from paxoskv.tools.verify.lock_history import LockHistory, LockReport, judge_locks
from paxoskv.tools.verify.lockers import Lockers
from paxoskv.tools.verify.nemesis import Incident, Nemesis
from paxoskv.tools.verify.watchers import watching
from paxoskv.wire.net import collector
from paxoskv.wire.trace import merging, reading
from paxoskv.wire.trace.reading import Event

HISTORY_NAME: Final = "history.jsonl"
REPORT_NAME: Final = "report.html"
SUMMARY_NAME: Final = "summary.json"
TRACE_NAME: Final = "trace.jsonl"
_TRACES_NAME: Final = "traces"
CLUSTER_NAME: Final = "cluster"
FOREIGN_PREFIX: Final = b"paxoskv-verify/"
"""Prefix of the keys used in an external cluster."""
# Pause between the last fault and the final reads.
_CALM_S: Final = 1.0
_PROGRESS_S: Final = 5.0


@dataclass(slots=True)
class Plan:
    """The parameters of a verification run."""

    out: Path
    nodes: int = 3
    mode: str = "paxos"
    duration_s: float = 30.0
    clients: int = 24
    keys: int = 8
    workload: str = "mixed"
    faults: Sequence[str] = nemesis.FAULTS
    seed: int = 1
    endpoints: Sequence[str] = ()
    """Addresses of an external cluster. If empty, a local cluster is started."""
    base_port: int | None = None
    trace: bool = False
    """Whether the nodes write traces, to be merged into one."""
    replicas: int | None = None
    locks: bool = True
    """Whether further clients compete for a lock and a semaphore."""


@dataclass(slots=True)
class Recording:
    """The observations of a run, before they are checked."""

    plan: Plan
    mode: str
    """The cluster's actual mode. An external cluster may differ from the plan."""
    history: History
    availability: dict[str, Availability]
    busy: float
    """CPU utilization of this process, which runs all clients and proxies, during the load."""
    unread: int
    """Number of final reads that failed."""
    unmended: list[str]
    """Faults that could not be healed. Any entry rules out the verdict ok."""
    incidents: list[Incident]
    interrupted: bool
    began: float
    """Monotonic start time."""
    locks: LockHistory


@dataclass(slots=True)
class Report:
    """The results for the summary."""

    recording: Recording
    result: check.Result
    outcomes: dict[str, Counter[str]]
    """Operation counts by kind and outcome."""
    seconds: float
    locks: LockReport | None
    """None if locks were not tested."""

    @property
    def verdict(self) -> check.Verdict:
        """The worse of the verdicts on keys and locks, with ok downgraded to unknown if a fault was not healed."""
        verdicts = (self.result.verdict, self.locks.verdict if self.locks else check.Verdict.OK)
        if check.Verdict.ILLEGAL in verdicts:
            return check.Verdict.ILLEGAL
        if self.recording.unmended or check.Verdict.UNKNOWN in verdicts:
            return check.Verdict.UNKNOWN
        return check.Verdict.OK

    def to_json(self) -> dict[str, Any]:
        """summary.json."""
        recording, plan = self.recording, self.recording.plan
        return {
            "version": __version__,
            "verdict": self.verdict.value,
            "seed": plan.seed,
            "mode": recording.mode,
            "nodes": len(plan.endpoints) or plan.nodes,
            "replicas": plan.replicas,
            "clients": plan.clients,
            "keys": plan.keys,
            "workload": plan.workload,
            "duration_s": plan.duration_s,
            "seconds": round(self.seconds, 3),
            "operations": self.result.operations,
            "outcomes": {kind: dict(sorted(counts.items())) for kind, counts in sorted(self.outcomes.items())},
            "availability": {
                kind: {
                    "incidents": seen.incidents,
                    "longest_gap_s_clients_of_other_nodes": round(seen.others_gap_s, 3),
                    "longest_gap_s_clients_of_that_node": round(seen.own_gap_s, 3),
                }
                for kind, seen in recording.availability.items()
            },
            "busy": round(recording.busy, 2),
            "faults": [dataclasses.asdict(incident) for incident in recording.incidents],
            "unread": recording.unread,
            "unmended": recording.unmended,
            "violations": [key.sentence for key in self.result.violations],
            "locks": self.locks.to_json() if self.locks else None,
            "check_s": round(self.result.seconds, 3),
            "report": str(plan.out / REPORT_NAME),
        }


async def record(plan: Plan, say: Callable[[str], None]) -> Recording:
    """Run the plan and write the history to the existing directory `plan.out`, even if interrupted.

    Raises ConfigurationError and NotReached.
    """
    if (plan.out / CLUSTER_NAME).exists() or (plan.out / HISTORY_NAME).exists():
        raise ConfigurationError(f"{plan.out} holds an earlier run; give another --out, or remove it")
    began = time.monotonic()
    cluster: LocalCluster | None = None
    links: proxy.Links | None = None
    if plan.endpoints:
        endpoints = dict(enumerate(plan.endpoints, 1))
    else:
        cluster, links = await _start(plan)
        endpoints = dict(zip(cluster.config.nodes, cluster.endpoints, strict=True))
        say(f"{len(endpoints)} nodes ready, every link between them through a proxy")
    recorder = CallRecorder()
    # In an external cluster, use a separate key range. It may hold keys from an earlier run.
    prefix = FOREIGN_PREFIX if plan.endpoints else b""
    clients = Clients(endpoints, plan.clients, plan.keys, plan.seed, recorder, plan.workload, prefix)
    mode = plan.mode
    adversary = Nemesis(plan.faults, plan.seed, endpoints, cluster, links, say)
    if plan.endpoints:
        mode = await clients.record_initial_state()
        await adversary.check_fault_injection()
    locks = LockHistory()
    locks.skipped = "" if plan.locks else "--no-locks was given"
    lockers = Lockers(list(endpoints.values()), plan.seed, prefix, recorder.now, locks)
    interrupted = False
    unread = 0
    loaded_at, ran_s = time.monotonic(), time.process_time()
    until = loaded_at + plan.duration_s
    try:
        async with (
            contextlib.aclosing(lockers),
            watching(paxoskv.connect(list(endpoints.values())), clients.workload.keys, recorder),
        ):
            await lockers.begin()
            loaded_at, ran_s = time.monotonic(), time.process_time()
            until = loaded_at + plan.duration_s
            with collector.suspended():
                async with asyncio.TaskGroup() as group:
                    group.create_task(adversary.run(until))
                    group.create_task(clients.run(until))
                    group.create_task(lockers.run(until, cuts_off_holders=nemesis.PARTITION in plan.faults))
            say("all faults healed; reading every key through every node")
            await asyncio.sleep(_CALM_S)
            unread = await clients.read_everything()
            await lockers.finish()
    except asyncio.CancelledError:
        interrupted = True
        say("interrupted; checking what was recorded so far")
    finally:
        busy = (time.process_time() - ran_s) / (min(time.monotonic(), until) - loaded_at)
        ending = asyncio.create_task(_end(plan, recorder, locks, adversary.incidents, cluster, links, say))
        try:
            await asyncio.shield(ending)
        except asyncio.CancelledError:
            await ending  # A signal here skips the check but keeps the history.
            raise
    return Recording(
        plan,
        mode,
        recorder.history,
        availability(adversary.incidents, clients.logs, recorder.began),
        min(busy, 1.0),
        unread,
        adversary.unmended,
        adversary.incidents,
        interrupted,
        began,
        locks,
    )


async def _end(
    plan: Plan,
    recorder: CallRecorder,
    locks: LockHistory,
    incidents: Sequence[Incident],
    cluster: LocalCluster | None,
    links: proxy.Links | None,
    say: Callable[[str], None],
) -> None:
    """Stop the cluster and proxies, and write the histories and the trace."""
    if cluster is not None:
        await asyncio.to_thread(cluster.stop_all)
    for link in (links or {}).values():
        await link.stop()
    _write_history(plan.out, recorder, incidents)
    locks.write(plan.out)
    if plan.trace:
        say("merging the traces of the nodes")
        _write_trace(plan.out, incidents)


def _write_history(out: Path, recorder: CallRecorder, incidents: Sequence[Incident]) -> None:
    """Write the history and faults atomically: a truncated history may not be linearizable."""
    history = recorder.history
    history.faults = [
        Fault(
            incident.kind,
            incident.start - recorder.began,
            None if incident.finish is None else incident.finish - recorder.began,
            incident.nodes[0] if len(incident.nodes) == 1 else None,
            incident.text,
        )
        for incident in incidents
    ]
    unfinished = out / f"{HISTORY_NAME}.part"
    with unfinished.open("w", encoding="utf-8") as file:
        jsonl.write(history, file)
    unfinished.replace(out / HISTORY_NAME)


def judge(recording: Recording, say: Callable[[str], None]) -> Report:
    """Check the history, and write report and summary beside it."""
    plan, history = recording.plan, recording.history
    say(f"checking {len(history):,} operations")
    judged: list[check.KeyVerdict] = []
    said_at = time.monotonic()

    def tick(_states: int) -> None:
        nonlocal said_at
        if time.monotonic() - said_at > _PROGRESS_S:
            said_at = time.monotonic()
            say(f"searching for an order of key {len(judged) + 1} of {len(history.keys)}")

    result = check.check(history, on_key=judged.append, tick=tick)
    source = f"paxoskv verify, {recording.mode}, seed {plan.seed}"
    check.write_html(plan.out / REPORT_NAME, history, result, source=source)
    outcomes: dict[str, Counter[str]] = {}
    for operation in history:
        outcomes.setdefault(operation.kind, Counter())[operation.outcome] += 1
    locks = None if recording.locks.skipped else judge_locks(recording.locks, plan.out, history.faults, source)
    report = Report(recording, result, outcomes, time.monotonic() - recording.began, locks)
    summary = {**report.to_json(), "interrupted": recording.interrupted}
    (plan.out / SUMMARY_NAME).write_text(json.dumps(summary, indent=2) + "\n", encoding="utf-8")
    return report


def _write_trace(out: Path, incidents: Sequence[Incident]) -> None:
    """Merge the nodes' traces with the faults injected from outside."""
    # The older half of a long trace comes first.
    paths = sorted((out / _TRACES_NAME).iterdir(), reverse=True)
    faults = [event for incident in incidents for event in _fault_events(incident)]
    with (out / TRACE_NAME).open("w", encoding="utf-8") as file:
        for event in merging.merge([reading.read(path) for path in paths], faults):
            file.write(json.dumps(event, separators=(",", ":")) + "\n")


def _fault_events(incident: Incident) -> Iterator[Event]:
    # These faults are recorded by the nodes themselves.
    if incident.kind in (nemesis.DISK_STALL, nemesis.CLOCK, nemesis.MEMBERSHIP):
        return
    # Only the description distinguishes full isolation from a partial partition.
    kind = "network" if incident.kind == nemesis.PARTITION and "alone" not in incident.text else incident.kind
    for number in incident.nodes[:1]:
        fault = {"kind": kind, "node": number, "peer": incident.nodes[-1], "text": incident.text}
        yield {"t": incident.start, "e": "fault", **fault}
        if incident.finish is not None:
            yield {"t": incident.finish, "e": "heal", **fault}


async def _start(plan: Plan) -> tuple[LocalCluster, proxy.Links]:
    """Start a cluster whose nodes reach each other through proxies."""
    folder = plan.out / CLUSTER_NAME
    configuration = launcher.prepare(
        folder, plan.nodes, plan.base_port or launcher.free_base_port(plan.nodes), plan.mode, plan.replicas
    )
    addresses = {number: (node.peer.host, node.peer.port) for number, node in configuration.nodes.items()}
    links = await proxy.between(addresses, plan.seed)
    routes = {pair: f"127.0.0.1:{link.port}" for pair, link in links.items()}
    options = ["--fault-injection"]
    if plan.trace:
        (plan.out / _TRACES_NAME).mkdir(exist_ok=True)
        options += ["--trace", str(plan.out / _TRACES_NAME)]
    cluster = LocalCluster(configuration, options, routes)
    try:
        await asyncio.to_thread(cluster.start_all)
    except BaseException:
        for link in links.values():
            await link.stop()
        if not cluster.nodes:
            # No node started, so there are no logs to keep.
            shutil.rmtree(folder)
            shutil.rmtree(plan.out / _TRACES_NAME, ignore_errors=True)
        raise
    return cluster, links
