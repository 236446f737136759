"""One verification: a cluster, clients, faults, and then the checker."""

import asyncio
import contextlib
import dataclasses
import functools
import json
import shlex
import shutil
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

import paxoskv
from paxoskv import __version__, check
from paxoskv.check.history import Fault
from paxoskv.core.errors import ConfigurationError, OutcomeUnknown, PaxosKVError, PermissionDenied, Unavailable
from paxoskv.runtime import collector
from paxoskv.sim.history.calls import CallRecorder
from paxoskv.tools.local import launcher, proxy
from paxoskv.tools.local.launcher import LocalCluster
from paxoskv.tools.verify import nemesis
from paxoskv.tools.verify.availability import Availability, availability
from paxoskv.tools.verify.clients import FINAL_TIMEOUT_S, INITIAL_TIMEOUT_S, describe_unserved
from paxoskv.tools.verify.fault_commands import LOG_NAME, Shell
from paxoskv.tools.verify.histories import add_notice, worst
from paxoskv.tools.verify.key_history import HISTORY_NAME, KeyReport
from paxoskv.tools.verify.leftovers import Leftovers
from paxoskv.tools.verify.loads import KeyLoad, Load, TransactionLoad
from paxoskv.tools.verify.lock_history import LOCKS_REPORT_NAME, LockHistory, LockReport, judge_locks
from paxoskv.tools.verify.lockers import Lockers
from paxoskv.tools.verify.nemesis import Incident, Nemesis
from paxoskv.tools.verify.pace import Pace
from paxoskv.tools.verify.plan import Plan
from paxoskv.tools.verify.probes import Probe, describe_ineffective, probe_node
from paxoskv.tools.verify.transaction_history import HISTORY_NAMES, TransactionReport
from paxoskv.wire.trace import merging, reading
from paxoskv.wire.trace.reading import Event

SUMMARY_NAME: Final = "summary.json"
TRACE_NAME: Final = "trace.jsonl"
_TRACES_NAME: Final = "traces"
CLUSTER_NAME: Final = "cluster"
NO_WRITE: Final = "no write was acknowledged"
# Pause between the last fault and the final reads.
_CALM_S: Final = 1.0


@dataclass(slots=True)
class Recording:
    """The observations of a run, before they are checked."""

    plan: Plan
    mode: str
    """The cluster's actual mode. An external cluster may differ from the plan."""
    load: Load
    faults: list[Fault]
    """The incidents, in the time of the histories."""
    availability: dict[str, Availability]
    busy: float
    """CPU utilization of this process, which runs all clients and proxies, during the load."""
    unread: dict[str, int]
    """The number of final reads that each endpoint missed. Empty if the run ended before they did."""
    unmended: list[str]
    """Faults that could not be healed. Any entry rules out the verdict ok."""
    incidents: list[Incident]
    interrupted: bool
    began: float
    """Monotonic start time."""
    locks: LockHistory
    unstarted: list[str] = field(default_factory=list)
    """The user's faults whose start command failed."""
    heal_commands: list[str] = field(default_factory=list)
    """The commands that the user must run to heal the cluster."""
    keys_deleted: bool | None = None
    """None unless the cluster is external."""
    down: dict[str, str] = field(default_factory=dict)
    """The error of each endpoint that did not answer at the start."""
    warnings: list[str] = field(default_factory=list)
    """Why the run tested less than was asked for. These do not change the verdict."""

    @property
    def doubts(self) -> list[str]:
        """The reasons, apart from the histories, why the run is not a pass."""
        doubts = [f"recovery is not confirmed: {sentence}" for sentence in self.unmended] + self.unstarted
        tried = {incident.kind for incident in self.incidents}
        untried = [fault.name for fault in self.plan.fault_commands if fault.name not in tried]
        if untried and not doubts and not self.interrupted:
            doubts.append(f"there was no time for {', '.join(untried)}; give a longer --duration")
        for node, count in self.unread.items():
            if count:
                reason = f", and did not answer at the start ({self.down[node]})" if node in self.down else ""
                doubts.append(f"{node} missed {count:,} of the final reads{reason}")
        return doubts


@dataclass(slots=True)
class Report:
    """The results for the summary."""

    recording: Recording
    findings: KeyReport | TransactionReport
    seconds: float
    locks: LockReport | None
    """None if locks were not tested."""

    @property
    def verdict(self) -> check.Verdict:
        """The worse of the verdicts on the load and locks, with ok downgraded to unknown if the run has a doubt."""
        run = check.Verdict.UNKNOWN if self.recording.doubts else check.Verdict.OK
        return worst([self.findings.verdict, self.locks.verdict if self.locks else check.Verdict.OK, run])

    @property
    def doubts(self) -> list[str]:
        """The reasons why the run is not a pass, apart from those of the locks and the transaction workloads."""
        return self.recording.doubts + ([] if self.findings.writes else [NO_WRITE])

    def to_json(self) -> dict[str, Any]:
        """summary.json."""
        recording, plan = self.recording, self.recording.plan
        findings = self.findings
        summary = {
            "version": __version__,
            "verdict": self.verdict.value,
            "seed": plan.seed,
            "mode": recording.mode,
            "nodes": len(plan.endpoints) or plan.nodes,
            "replicas": plan.replicas,
            "clients": plan.clients,
            "keys": plan.keys,
            "workload": "transactions" if plan.transactions else plan.workload,
            "duration_s": plan.duration_s,
            "seconds": round(self.seconds, 3),
            "operations": sum(counts.total() for counts in findings.outcomes.values()),
            "outcomes": {kind: dict(sorted(counts.items())) for kind, counts in sorted(findings.outcomes.items())},
            "availability": {
                kind: {
                    "incidents": seen.incidents,
                    "longest_gap_s_clients_of_other_nodes": round(seen.others_gap_s, 3),
                    "longest_gap_s_clients_of_that_node": round(seen.own_gap_s, 3),
                    "calls_succeeded": seen.succeeded,
                    "calls_failed": seen.failed,
                }
                for kind, seen in recording.availability.items()
            },
            "busy": round(recording.busy, 2),
            "faults": [dataclasses.asdict(incident) for incident in recording.incidents],
            "writes_acknowledged": findings.writes,
            "final_reads": {node: not missed for node, missed in recording.unread.items()},
            "unread": sum(recording.unread.values()),
            "unmended": recording.unmended,
            "heal_commands": recording.heal_commands,
            "doubts": self.doubts,
            "warnings": recording.warnings,
            "interrupted": recording.interrupted,
            "prefix": plan.prefix.decode(),
            "keys_deleted": recording.keys_deleted,
            "violations": findings.violations,
            "locks": self.locks.to_json() if self.locks else None,
            "check_s": round(findings.seconds, 3),
            "report": str(findings.page),
        }
        if isinstance(findings, TransactionReport):
            summary["transactions"] = {part.workload.model: part.to_json() for part in findings.parts}
        return summary


async def record(
    plan: Plan, say: Callable[[str], None], warn: Callable[[str], None], leftovers: Leftovers
) -> Recording:
    """Run the plan and write the history to the existing directory `plan.out`, even if interrupted.

    `say` gets the progress, and `warn` what the user must act on even if no report follows. Raises PaxosKVError.
    After any exception, the caller must report `leftovers`.
    """
    if any((plan.out / name).exists() for name in (CLUSTER_NAME, HISTORY_NAME, *HISTORY_NAMES.values())):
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
    load = (TransactionLoad if plan.transactions else KeyLoad)(plan, endpoints, recorder)
    clients = load.clients
    mode = plan.mode
    adversary = Nemesis(plan.faults, plan.seed, endpoints, cluster, links, say)
    leftovers.heal_commands = adversary.heal_commands
    down: dict[str, str] = {}
    try:
        if plan.endpoints:
            mode, down = await _survey(plan.endpoints, warn)
            await adversary.check_fault_injection()
            say(f"using keys under {plan.prefix.decode()}")
        await _prepare(plan, load, leftovers, warn)
    except BaseException:
        await _stop(cluster, links)
        raise
    locks = LockHistory()
    locks.skipped = "" if plan.locks else "--no-locks was given"
    lockers = Lockers(list(endpoints.values()), plan.seed, plan.prefix, recorder.now, locks)
    interrupted = False
    unread: dict[str, int] = {}
    probes: dict[int, list[Probe]] = {number: [] for number in endpoints if plan.fault_commands}
    pace = Pace(plan.rate)
    shell_of = functools.partial(Shell, log_path=plan.out / LOG_NAME, timeout_s=plan.fault_timeout_s)
    loaded_at, ran_s = time.monotonic(), time.process_time()
    until = loaded_at + plan.duration_s

    async def apply_load() -> None:
        nonlocal until
        try:
            await clients.run(until, pace)
        except asyncio.CancelledError:
            until = min(until, time.monotonic())
            if adversary.heal_commands and not adversary.unmended:
                warn(f"stopping once the fault is healed with: {adversary.heal_commands[-1]}")
            raise

    async def end() -> bool | None:
        try:
            await _end(plan, load, recorder.began, locks, adversary.incidents, cluster, links, say)
        finally:
            if plan.endpoints:
                say("deleting this run's keys")
            deleted = await _delete_keys(plan, leftovers, warn)
        return deleted

    try:
        async with contextlib.aclosing(lockers), load.running():
            await lockers.begin()
            with collector.suspended():
                # Entering collects garbage, which must not count towards the duration.
                loaded_at, ran_s = time.monotonic(), time.process_time()
                until = loaded_at + plan.duration_s
                async with asyncio.TaskGroup() as group:
                    group.create_task(adversary.run(until))
                    group.create_task(
                        adversary.run_commands(plan.fault_commands, shell_of, plan.fault_duration_s, until, warn)
                    )
                    group.create_task(apply_load())
                    group.create_task(lockers.run(until, nemesis.PARTITION in plan.faults, pace))
                    for number, log in probes.items():
                        group.create_task(probe_node(endpoints[number], plan.prefix + b"probe-%d" % number, until, log))
            say(f"the load has ended; starting the final reads, which wait up to {FINAL_TIMEOUT_S:g} s for a node")
            await asyncio.sleep(_CALM_S)
            unread = dict(zip(endpoints.values(), await clients.read_everything(), strict=True))
            await lockers.finish()
    except asyncio.CancelledError:
        interrupted = True
        say("interrupted; checking what was recorded so far")
    finally:
        busy = (time.process_time() - ran_s) / (min(time.monotonic(), until) - loaded_at)
        ending = asyncio.create_task(end())
        try:
            keys_deleted = await asyncio.shield(ending)
        except asyncio.CancelledError:
            await ending  # A signal here skips the check but keeps the history.
            raise
    commanded = [each for each in adversary.incidents if each.kind not in plan.faults]
    return Recording(
        plan,
        mode,
        load,
        _faults_of(adversary.incidents, recorder.began),
        availability(adversary.incidents, clients.logs, recorder.began, min(until, time.monotonic())),
        min(busy, 1.0),
        unread,
        adversary.unmended,
        adversary.incidents,
        interrupted,
        began,
        locks,
        adversary.unstarted,
        adversary.heal_commands,
        keys_deleted,
        down,
        describe_unserved(clients.logs) + describe_ineffective(commanded, probes.values(), until),
    )


async def _prepare(plan: Plan, load: Load, leftovers: Leftovers, warn: Callable[[str], None]) -> None:
    """Establish the initial state, and leave no key behind if that fails."""
    if plan.endpoints:
        words = ["paxoskv", "delete", "--endpoints", ",".join(plan.endpoints), "--prefix", "--"]
        leftovers.delete_command = shlex.join([*words, plan.prefix.decode()])
    try:
        await load.clients.prepare()
    except OutcomeUnknown as error:
        await _delete_keys(plan, leftovers, warn)
        # Nothing will use these keys, so it is definite that the run did not happen.
        raise Unavailable(f"the run did not start, because its first transaction got no answer: {error}") from None
    except PaxosKVError as error:
        leftovers.delete_command = ""  # A definite failure wrote nothing.
        if not isinstance(error, PermissionDenied):
            raise
        advice = f"verify reads and writes keys under {plan.prefix.decode()}, which --prefix changes"
        raise PermissionDenied(f"{error}; {advice}") from None
    except asyncio.CancelledError:
        await _delete_keys(plan, leftovers, warn)
        raise


async def _delete_keys(plan: Plan, leftovers: Leftovers, warn: Callable[[str], None]) -> bool | None:
    """Delete the run's keys from an external cluster, and return whether that succeeded."""
    if not plan.endpoints:
        return None
    try:
        async with paxoskv.connect(plan.endpoints, timeout=FINAL_TIMEOUT_S) as kv:
            await kv.delete_prefix(plan.prefix)
    except PaxosKVError as error:
        leftovers.report_keys(f"{error.code}: {error}", warn)
        return False
    leftovers.delete_command = ""
    return True


async def _survey(endpoints: Sequence[str], warn: Callable[[str], None]) -> tuple[str, dict[str, str]]:
    """Return the cluster's mode, and the error of each endpoint that is down."""
    async with paxoskv.connect(endpoints, timeout=INITIAL_TIMEOUT_S) as kv:
        statuses = await kv.status()
    modes = {status["mode"] for status in statuses if status["up"]}
    down = {status["address"]: status["error"] for status in statuses if not status["up"]}
    # If all are down, the first call fails with the reasons.
    for error in down.values() if modes else ():
        warn(f"{error}; the run cannot pass unless this node answers the final reads")
    return str(modes.pop()) if modes else "", down


async def _end(
    plan: Plan,
    load: Load,
    began: float,
    locks: LockHistory,
    incidents: Sequence[Incident],
    cluster: LocalCluster | None,
    links: proxy.Links | None,
    say: Callable[[str], None],
) -> None:
    """Stop the cluster and proxies, and write the histories and the trace."""
    await _stop(cluster, links)
    load.write(plan.out, _faults_of(incidents, began))
    locks.write(plan.out)
    if plan.trace:
        say("merging the traces of the nodes")
        _write_trace(plan.out, incidents)


async def _stop(cluster: LocalCluster | None, links: proxy.Links | None) -> None:
    if cluster is not None:
        await asyncio.to_thread(cluster.stop_all)
    for link in (links or {}).values():
        await link.stop()


def _faults_of(incidents: Sequence[Incident], began: float) -> list[Fault]:
    return [
        Fault(
            incident.kind,
            incident.start - began,
            None if incident.finish is None else incident.finish - began,
            incident.nodes[0] if len(incident.nodes) == 1 else None,
            incident.text,
        )
        for incident in incidents
    ]


def judge(recording: Recording, say: Callable[[str], None]) -> Report:
    """Check the histories, and write the reports and the summary beside them."""
    plan = recording.plan
    source = f"paxoskv verify, {recording.mode}, seed {plan.seed}"
    findings = recording.load.judge(plan.out, source, say)
    locks = None if recording.locks.skipped else judge_locks(recording.locks, plan.out, recording.faults, source)
    report = Report(recording, findings, time.monotonic() - recording.began, locks)
    _mark_pages(report)
    (plan.out / SUMMARY_NAME).write_text(json.dumps(report.to_json(), indent=2) + "\n", encoding="utf-8")
    return report


def _mark_pages(report: Report) -> None:
    """Add the run's doubts and warnings to each HTML report. A page's own verdict covers only one history."""
    findings, locks = report.findings, report.locks
    parts = findings.parts if isinstance(findings, TransactionReport) else []
    doubts = report.doubts + [f"{part.workload.model}: {doubt}" for part in parts for doubt in part.doubts]
    doubts += [f"{part.workload.model}: a violation, shown in {part.page.name}" for part in parts if part.violations]
    pages = [part.page for part in parts] or [findings.page]
    if isinstance(findings, KeyReport) and findings.result.verdict is not check.Verdict.OK:
        doubts.append(f"keys: {'a violation' if findings.violations else 'no verdict'}, shown in {findings.page.name}")
    if locks is not None:
        doubts += [f"locks: {doubt}" for doubt in locks.doubts]
        doubts += [f"locks: a violation, shown in {LOCKS_REPORT_NAME}"] if locks.violations else []
        pages += [locks.out / LOCKS_REPORT_NAME] if locks.keys else []
    for page in pages:
        add_notice(page, "This run of verify is not a pass", doubts)
        add_notice(page, "Warnings", report.recording.warnings)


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
