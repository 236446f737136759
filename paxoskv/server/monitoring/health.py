"""Turns a view of the cluster into a verdict: whether every key has a quorum, with what margin, and what is wrong."""

from collections import Counter
from collections.abc import Collection, Sequence
from typing import Final

from msgspec import Struct
from msgspec.structs import replace

from paxoskv.core.cluster.map import Range
from paxoskv.core.cluster.quorum import spare_votes
from paxoskv.server.monitoring.domains import list_domains
from paxoskv.server.monitoring.findings import KINDS, UNCHECKED_KINDS, Finding, list_findings
from paxoskv.server.monitoring.view import (
    DISK_PROBLEMS,
    DOWN,
    PARTITIONED,
    REJECTED,
    UNCHECKED,
    Report,
    View,
    name_nodes,
)
from paxoskv.wire import peer_refusal
from paxoskv.wire.vitals import Condition

# States of the cluster.
HEALTHY: Final = "healthy"
DEGRADED: Final = "degraded"
NO_QUORUM: Final = "no quorum"
UNKNOWN: Final = "unknown"

# The count of available nodes in the summary already reflects these.
_COUNTED: Final = ("node-down", "node-joining", "node-refused", "disk-full", "disk-hangs", *UNCHECKED_KINDS.values())
_SUMMARIZED_MAX: Final = 3
Link = tuple[int, int]

# Finding the best fully connected group is NP-hard. A search that is cut short still returns a lower bound.
_GROUP_SEARCH_STEPS_MAX: Final = 200


class MemberHealth(Struct, frozen=True):
    """One member. It counts as failed if it has a `problem`."""

    node: int
    address: str | None
    problem: str | None
    clock_offset_s: float | None
    """How far its system clock is ahead of the cluster time, if that is known."""
    clock_problem: str | None
    """Degrades the cluster, but does not keep the member from voting."""
    release: str | None
    disk_available_bytes: int | None
    certificate_expires_at: float | None
    lagging: bool = False
    """It votes and serves, but may lack acknowledged writes, so it adds no fault tolerance."""
    lag_keys: int | None = None
    """Paxos: an estimate of the keys that it has yet to compare or receive."""
    lag_entries: int | None = None
    """Raft: the log entries that it has not confirmed."""


class Health(Struct, frozen=True):
    """The output of `paxoskv health --json`."""

    state: str
    quorum: bool
    """Whether a quorum for every key was confirmed."""
    slot_quorum: bool
    """The same if blank keys are disregarded. The probes go by this, so that one key takes no node out of service."""
    tolerated_failures: int
    """How many more nodes may fail, whichever they are. Negative without a quorum."""
    summary: str
    members: list[MemberHealth]
    findings: list[Finding]

    def serves(self, slots: Range) -> bool:
        """Whether these slots have a quorum."""
        working = {each.node for each in self.members if each.problem is None}
        return self.slot_quorum or spare_nodes(working, (slots.old, slots.new)) >= 0


class StopCheck(Struct, frozen=True):
    """Whether every slot is sure to keep its quorum if some nodes stop now."""

    nodes: list[int]
    safe: bool
    tolerated_failures: int
    """After they have stopped. Negative if it is not safe."""
    summary: str


def judge(view: View) -> Health:
    """Judge the cluster by its weakest replica set. In a network partition, the best-connected observer counts."""
    reached = _find_best_reach(view)
    problems: dict[int, str | None] = {each.node: each.problem or PARTITIONED for each in view.reports}
    problems |= {each.node: each.problem for each in reached}
    working, voters = {each.node for each in reached if each.problem is None}, _voters_among(reached)
    spare = spare_nodes(voters, view.replica_sets) if view.reports else -1
    if spare > 0:
        spare = max(0, _spare_with_links(view, working))
    has_slot_quorum = spare >= 0
    # A blank does not vote, so a node that cannot repair one is no part of that key's quorum. If the other replicas are
    # a majority without it, the fault lies with that node or its links, and they serve the key.
    blank = view.with_lasting_blanks() if has_slot_quorum else set()
    if blank and spare_nodes(voters - blank, view.replica_sets) < 0:
        spare = -1  # Not lower, because it is unknown whether several nodes lack the same key.
    is_unknown = spare < 0 and _may_have_quorum(view, reached, blank)
    # A read needs no space on the disk. In Raft mode it needs a leader, which full disks cannot elect.
    readers = voters | {
        each.node for each in reached if each.problem == DISK_PROBLEMS["full"] and not view.lacks_leader
    }
    findings = list_findings(view, voters, readers, lacks_quorum=not has_slot_quorum and not is_unknown)
    count = f"{len(working)} of {len(problems)} nodes available"
    if is_unknown:
        state, details = UNKNOWN, [_describe_unchecked(view)]
    elif spare < 0 and has_slot_quorum:
        state, details = NO_QUORUM, [count, f"{name_nodes(blank)} cannot get a quorum for blank keys"]
    elif spare < 0:
        state, details = (
            NO_QUORUM,
            [count, *(["reads still work"] if spare_nodes(readers, view.replica_sets) >= 0 else [])],
        )
    else:
        state = HEALTHY if all(KINDS[each.kind].is_notice for each in findings) else DEGRADED
        details = [count, _describe_margin(view, working, spare), *_describe_findings(findings)]
    lagging = view.lagging()
    members = [_describe_member(view, each, problems[each.node], each.node in lagging) for each in view.reports]
    return Health(state, spare >= 0, has_slot_quorum, spare, f"{state}: {'; '.join(details)}", members, findings)


def check_stop(view: View, nodes: Collection[int], must_return: bool = True) -> StopCheck:
    """Decide whether it is safe to stop these members now. With `must_return`, they must be able to start again."""
    after = replace(view, reports=[replace(each, state=DOWN) if each.node in nodes else each for each in view.reports])
    working = {each.node for each in after.reports if each.problem is None} - view.unreliable()
    outdated = _find_outdated(view)
    working -= outdated
    # A node that only its peers reach may be stopping, or out of every client's reach.
    indirect = working.intersection([each.node for each in view.reports if each.is_indirect])
    lagging = after.lagging()
    spare, stopped = _spare_with_links(after, working - indirect), name_nodes(nodes)
    if any(state == REJECTED for state, _ in view.unchecked):
        # The node may be one of another cluster than the one that happened to answer first.
        spare, summary = -1, f"not safe to stop {stopped}: the endpoints may belong to different clusters"
    elif spare >= 0 and must_return and (stranded := view.unable_to_return().intersection(nodes)):
        spare, summary = -1, f"not safe to stop {stopped}: the certificate files would keep {name_nodes(stranded)} out"
    elif spare >= 0 and must_return and (lost := view.lost_without_file().intersection(nodes)):
        spare, summary = -1, f"not safe to stop {stopped}: the host's cluster.toml may not start {name_nodes(lost)}"
    elif spare >= 0 and view.lacks_leader:
        spare, summary = -1, f"not safe to stop {stopped}: without a leader, it is unknown which nodes have caught up"
    elif spare >= 0 and _would_stall_staged_move(view, working - indirect, nodes):
        spare, summary = -1, f"not safe to stop {stopped}: the move in progress is about to need more votes"
    elif spare >= 0:
        summary = f"safe to stop {stopped}: the cluster then {_describe_margin(after, working - indirect, spare)}"
    elif outdated:
        summary = (
            f"not safe to stop {stopped}: votes were lost on {name_nodes(outdated)} "
            "(docs/guides/recover.md in the paxoskv source)"
        )
    elif _spare_with_links(after, working) >= 0:
        summary = f"not safe to stop {stopped}: the cluster would need {name_nodes(indirect)}, which did not answer"
    elif lagging and _spare_with_links(_without_lag(after), working | lagging) >= 0:
        summary = f"not safe to stop {stopped}: {name_nodes(lagging)} must catch up first"
    elif spare_connected_nodes(working, after.broken_links(), view.replica_sets, view.is_moving) >= 0:
        summary = f"not safe to stop {stopped}: large packets are lost between the remaining nodes"
    elif spare_nodes(working | lagging, view.replica_sets) >= 0:  # A broken link also keeps a node from catching up.
        summary = f"not safe to stop {stopped}: the remaining nodes do not all reach each other"
    else:
        summary = f"not safe to stop {stopped}: too few working copies of some keys would remain"
    return StopCheck(sorted(nodes), spare >= 0, spare, summary)


def _would_stall_staged_move(view: View, working: set[int], stopped: Collection[int]) -> bool:
    """Whether a quorum would be missing if a staged move became joint between the check and the stop (M16).

    The other new nodes count as working, because the move becomes joint only once they can vote.
    """
    staged = view.staged_replica_sets
    new = {node for nodes in staged for node in nodes}.difference(stopped, *view.replica_sets)
    return bool(staged) and spare_nodes(working | new, staged) < 0


def _find_outdated(view: View) -> set[int]:
    """Return the members that a peer refuses for lost votes. Not all of them can draw the conclusion and exit."""
    return {each.node for each in view.reports if each.refusal == peer_refusal.LOST_VOTES}


def _without_lag(view: View) -> View:
    def caught_up(report: Report) -> Report:
        condition = report.condition and replace(report.condition, lagging_followers=(), lacks_keys=False)
        return replace(report, condition=condition)

    return replace(view, reports=[caught_up(each) for each in view.reports])


def _find_best_reach(view: View) -> list[Report]:
    """Return the members that the best-connected observer reaches."""

    def reach(observer: Report) -> list[Report]:
        return [each for each in view.reports if each.node not in observer.unreachable]

    def rank(reached: list[Report]) -> tuple[int, int]:
        voters = _voters_among(reached)
        return spare_nodes(voters, view.replica_sets), len(voters)

    # A node that cannot vote cannot coordinate writes either, so its links do not make a quorum.
    observers = [each for each in view.reports if each.node in view.observers]
    working = [each for each in observers if each.problem is None]
    return max(map(reach, working or observers), key=rank, default=[])


def _voters_among(reports: list[Report]) -> set[int]:
    return {each.node for each in reports if not each.problem or (each.is_voting_joiner and not each.disk_problem)}


def _spare_with_links(view: View, working: Collection[int]) -> int:
    broken = [*view.broken_links(), *sorted(view.mtu_black_holes())]
    return spare_connected_nodes(set(working) - view.unreliable(), broken, view.replica_sets, view.is_moving)


def _may_have_quorum(view: View, reached: list[Report], blank: set[int]) -> bool:
    """Whether the nodes that could not be checked would make a quorum without those in `blank`, if they work."""
    if not view.reports:
        return True
    if not any([each.is_running for each in view.reports]):
        reached = list(view.reports)  # Only refused nodes have answered, and their links say nothing about the others.
    possible = _voters_among(reached) | {each.node for each in reached if each.state in UNCHECKED}
    return spare_nodes(possible - blank, view.replica_sets) >= 0


def _describe_unchecked(view: View) -> str:
    if not view.reports and not view.unchecked:
        return "no node answered"
    unchecked = [each for each in view.reports if each.state in UNCHECKED]
    states = sorted({each.state for each in unchecked} | {state for state, _ in view.unchecked})
    nodes = name_nodes([each.node for each in unchecked]) if unchecked else "the cluster"
    return f"{nodes} could not be checked ({', '.join(states)})"


def _describe_margin(view: View, working: set[int], spare: int) -> str:
    """Say how many more nodes may fail, and how many hosts or zones if that is fewer."""
    least, kind, reliable = spare, "", working - view.unreliable()
    for domains in list_domains(view.places):
        if (count := domains.spare(reliable, view.replica_sets, spare)) < least:
            least, kind = count, domains.kind
    if not kind:
        return "tolerates 1 more failure" if spare == 1 else f"tolerates {spare or 'no'} more failures"
    fewer = f"only {_count_failures(least, kind)}" if least else f"no {kind} failure"
    return f"tolerates {_count_failures(spare, 'more node')}, but {fewer}"


def _count_failures(count: int, kind: str) -> str:
    return f"{count} {kind} failure{'' if count == 1 else 's'}"


def _describe_findings(findings: list[Finding]) -> list[str]:
    """Name the first few faults, and count the rest."""
    rest = [each for each in findings if each.kind not in _COUNTED]
    named = [each.message.partition(" (")[0] for each in rest if not KINDS[each.kind].is_notice][:_SUMMARIZED_MAX]
    if count := len(rest) - len(named):
        noun = "finding" if named else "warning"
        named.append(f"{count} {'more ' if named else ''}{noun}{'s' if count > 1 else ''}")
    return named


def _describe_member(view: View, report: Report, problem: str | None, is_lagging: bool) -> MemberHealth:
    condition = report.condition or Condition()
    return MemberHealth(
        report.node,
        report.address,
        problem,
        report.clock_offset_s,
        report.clock_problem,
        condition.release,
        condition.disk_available_bytes,
        condition.certificate_expires_at,
        is_lagging,
        view.lag_keys(report.node) if is_lagging else None,
        view.lag_entries(report.node) if is_lagging else None,
    )


def spare_nodes(nodes: Collection[int], replica_sets: Sequence[Sequence[int]]) -> int:
    """Return how many of `nodes` the weakest replica set can lose. Negative if it has no majority among them."""
    return min(spare_votes(each, nodes) for each in replica_sets)


def spare_connected_nodes(
    working: Collection[int], broken: Collection[Link], replica_sets: Sequence[Sequence[int]], is_moving: bool
) -> int:
    """Like `spare_nodes`, for the best fully connected group of `working`. Returns -1 if none has a quorum.

    One node that reaches a majority is enough to serve, but everything then depends on that node, and Raft may be
    unable to elect it. Only a group whose members all reach each other is sure to keep serving, whichever of them fail.
    The result is a lower bound: the cluster may survive more failures, but never fewer.
    """
    if broken and not is_moving:
        # Nodes that share no keys do not need each other. During a move, a write needs two replica sets at once.
        together = {(one, other) for each in replica_sets for one in each for other in each}
        broken = [link for link in broken if link in together]
    best, groups = -1, [frozenset(working)]
    for _ in range(_GROUP_SEARCH_STEPS_MAX):
        if not groups:
            break
        group = groups.pop()
        if (spare := spare_nodes(group, replica_sets)) <= best:
            continue
        inside = [link for link in broken if group.issuperset(link)]
        if not inside:
            best = spare
            continue
        # Either the worst-connected node leaves the group, or all nodes that it cannot reach do.
        [(worst, _)] = Counter([node for link in inside for node in link]).most_common(1)
        cut_off = {node for link in inside if worst in link for node in link} - {worst}
        groups += [group - cut_off, group - {worst}]
    return best
