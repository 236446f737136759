"""Decides from the nodes' status reports whether every slot has a quorum, and whether the clocks agree."""

from collections.abc import Collection, Sequence
from typing import Any, Final

from msgspec import Struct

from paxoskv.core.cluster.quorum import spare_votes

Status = dict[str, Any]

DOWN: Final = "down"
CLOCK_OFFSET_S_MAX: Final = 2.0
# A disk that is only behind with checkpoints catches up by itself.
_DISK_PROBLEMS: Final = {"full": "disk full", "hangs": "disk hangs"}


class MemberHealth(Struct, frozen=True):
    """One member. It counts towards quorums unless it has a `problem`."""

    node: int
    address: str | None
    problem: str | None
    clock_offset_s: float | None = None
    """How far its system clock is ahead of the cluster time, if that is known."""
    clock_problem: str | None = None
    """Degrades the cluster, but does not keep the member from voting."""


class Health(Struct, frozen=True):
    """The output of `paxoskv health --json`."""

    quorum: bool
    tolerated_failures: int
    """How many more nodes may fail, whichever they are. Negative without a quorum."""
    summary: str
    members: list[MemberHealth]


def find_problem(state: str, disk: str) -> str | None:
    """Return why a node in this state does not vote, or None if it does."""
    return _DISK_PROBLEMS.get(disk) if state == "ready" else state


def is_wrong_clock(offset_s: float) -> bool:
    """Whether a clock this far from the cluster time needs the operator's attention."""
    return abs(offset_s) > CLOCK_OFFSET_S_MAX


def find_clock_problem(offset_s: float | None, is_time_unknown: bool) -> str | None:
    """Return what is wrong with a node's clock, or None."""
    if is_time_unknown:
        return "time unknown"
    if offset_s is None or not is_wrong_clock(offset_s):
        return None
    return f"clock {abs(offset_s):,.1f} s {'ahead' if offset_s > 0 else 'behind'}"


def summarize(members: list[MemberHealth], replica_sets: Collection[Collection[int]]) -> Health:
    """Judge the cluster by its weakest replica set."""
    working = {member.node for member in members if member.problem is None}
    spare = min(spare_votes(nodes, working) for nodes in replica_sets)
    count = f"{len(working)} of {len(members)} nodes available"
    if spare < 0:
        return Health(False, spare, f"no quorum: {count}", members)
    clocks = "".join(f"; {each.clock_problem} on node {each.node}" for each in members if each.clock_problem)
    state = "healthy" if len(working) == len(members) and not clocks else "degraded"
    failures = "1 more failure" if spare == 1 else f"{spare or 'no'} more failures"
    return Health(True, spare, f"{state}: {count}; tolerates {failures}{clocks}", members)


def member_addresses(statuses: Sequence[Status]) -> dict[int, str | None]:
    """Return the members' client addresses. Nodes from before the cluster map report only their peers' ids."""
    newest = _newest(statuses)
    if "membership" in newest:
        return {member["id"]: member["client"] for member in newest["membership"]["members"]}
    return dict.fromkeys(sorted([newest["node"], *map(int, newest["peers"])]))


def assess(statuses: Sequence[Status]) -> Health:
    """Combine the reports of one cluster's nodes. In a network partition, the best-connected node's view counts."""
    answers = [status for status in statuses if status["up"]]
    if not answers:
        return Health(False, -1, "no quorum: no node answered", [])
    addresses = member_addresses(answers)
    # A refused process may be using a member's id, so the member's own report takes precedence.
    reports = {status["node"]: status for status in sorted(answers, key=lambda status: not status.get("refusal"))}
    all_answered = len(answers) == len(statuses)

    def judge(node: int, observer: Status) -> str | None:
        link = observer["peers"].get(str(node), {})
        is_connected = node == observer["node"] or link.get("state") == "up"
        if report := reports.get(node):
            state = report.get("state") or ("joining" if report["joining"] else "ready")
            return find_problem(state, report["disk"]) or (None if is_connected else "partitioned")
        # Without an address the node could not be asked, unless it is one of the endpoints that did not answer.
        if addresses[node] is None and all_answered and is_connected:
            return None if link.get("votes", True) else "joining"
        return DOWN

    def describe(node: int, observer: Status) -> MemberHealth:
        if clock := reports.get(node, {}).get("clock"):
            offset_s, is_time_unknown = clock["offset_s"], not clock["known"]
        else:
            # A node of an older release does not report its clock, but its upgraded peers do.
            measured = [each["peers"].get(str(node), {}).get("clock_offset_s") for each in answers]
            offset_s, is_time_unknown = next((each for each in measured if each is not None), None), False
        clock_problem = find_clock_problem(offset_s, is_time_unknown)
        return MemberHealth(node, addresses[node], judge(node, observer), offset_s, clock_problem)

    replica_sets = _newest(answers).get("replica_sets", [list(addresses)])
    # A node that cannot vote cannot coordinate writes either, so its links do not make a quorum.
    observers = [each for each in answers if judge(each["node"], each) is None] or answers
    views = [summarize([describe(node, observer) for node in addresses], replica_sets) for observer in observers]
    return max(views, key=lambda view: (view.tolerated_failures, sum(not each.problem for each in view.members)))


def _newest(statuses: Sequence[Status]) -> Status:
    return max(statuses, key=lambda each: (not each.get("refusal"), each.get("membership", {}).get("epoch", -1)))
