"""Decides from the nodes' status reports whether every slot has a quorum."""

from collections.abc import Collection, Sequence
from typing import Any, Final

from msgspec import Struct

Status = dict[str, Any]

DOWN: Final = "down"
# A disk that is only behind with checkpoints catches up by itself.
_DISK_PROBLEMS: Final = {"full": "disk full", "hangs": "disk hangs"}


class MemberHealth(Struct, frozen=True):
    """One member. It counts towards quorums unless it has a `problem`."""

    node: int
    address: str | None
    problem: str | None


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


def summarize(members: list[MemberHealth], replica_sets: Collection[Collection[int]]) -> Health:
    """Judge the cluster by its weakest replica set."""
    working = {member.node for member in members if member.problem is None}
    spare = min(len(working.intersection(nodes)) - (len(nodes) // 2 + 1) for nodes in replica_sets)
    count = f"{len(working)} of {len(members)} nodes available"
    if spare < 0:
        return Health(False, spare, f"no quorum: {count}", members)
    state = "healthy" if len(working) == len(members) else "degraded"
    failures = "1 more failure" if spare == 1 else f"{spare or 'no'} more failures"
    return Health(True, spare, f"{state}: {count}; tolerates {failures}", members)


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

    replica_sets = _newest(answers).get("replica_sets", [list(addresses)])
    # A node that cannot vote cannot coordinate writes either, so its links do not make a quorum.
    observers = [each for each in answers if judge(each["node"], each) is None] or answers
    views = [
        summarize([MemberHealth(node, at, judge(node, observer)) for node, at in addresses.items()], replica_sets)
        for observer in observers
    ]
    return max(views, key=lambda view: (view.tolerated_failures, sum(not each.problem for each in view.members)))


def _newest(statuses: Sequence[Status]) -> Status:
    return max(statuses, key=lambda each: (not each.get("refusal"), each.get("membership", {}).get("epoch", -1)))
