"""The CLI in Raft mode: status, replication progress and leadership transfer."""

import json
import signal
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from cli.calling import Call, measure, rows
from click.testing import CliRunner, Result
from harness.processes import running_cluster
from harness.waiting import eventually

from paxoskv.cli import main
from paxoskv.tools.local.launcher import LocalCluster

pytestmark = pytest.mark.cluster("raft")


def transfer(paxoskv: Call, number: int) -> int:
    """Make this node the leader, and return its term."""
    result = paxoskv("raft", "transfer", "--to", str(number), "--timeout", "30", "--json")
    # Not an assertion, which `under_leader` would retry.
    if result.exit_code or (found := json.loads(result.stdout))["leader"] != number:
        pytest.fail(f"the transfer to node {number} failed: {result.output}")
    return found["term"]


def raft_states(paxoskv: Call) -> list[dict[str, Any]]:
    return [node["raft"] for node in json.loads(paxoskv("status", "--json").stdout)]


def under_leader(paxoskv: Call, number: int, observe: Callable[[], Any] = lambda: None) -> Any:
    """Return what `observe` finds while all nodes follow this leader, in the term that the transfer reported.

    A stalled process can cause an election at any time. Only that voids an observation.
    """

    def views() -> set[tuple[int, int]]:
        return {(state["leader"], state["term"]) for state in raft_states(paxoskv)}

    def attempt() -> list[Any]:
        term = transfer(paxoskv, number)

        def holds() -> bool:
            """Wait until the nodes agree, and return whether that is still in this term."""
            [view] = eventually(lambda: len(seen := views()) == 1 and min(seen)[0] and seen)
            if view != (number, term) and view[1] <= term:
                pytest.fail(f"the transfer reported {number, term}, but the nodes agree on {view}")
            return view == (number, term)

        found = [observe()] if holds() else []
        return found if holds() else []

    return eventually(attempt)[0]


def test_transfer_reports_the_new_leader_and_term(paxoskv: Call) -> None:
    for number in (1, 2, 3, 3):
        under_leader(paxoskv, number)
    result = paxoskv("raft", "transfer", "--to", "2", "--timeout", "30")
    assert (result.exit_code, result.stderr) == (0, "")
    assert result.stdout.startswith("node 2 leads, in term ")


def test_unknown_target_is_a_usage_error(paxoskv: Call) -> None:
    result = paxoskv("raft", "transfer", "--to", "9", "--timeout", "60")
    assert result.exit_code == 2
    assert "no node 9" in result.stderr


def test_a_leader_outside_the_endpoints_is_reported_at_once(paxoskv: Call, cluster: LocalCluster) -> None:
    command = ["raft", "transfer", "--to", "3", "--timeout", "60", "--endpoints", cluster.endpoints[0]]
    result = under_leader(paxoskv, 2, lambda: paxoskv(*command))
    assert result.exit_code == 2
    assert "node 2 leads" in result.stderr


def test_transfer_to_a_down_node_keeps_the_leader(paxoskv: Call, cluster: LocalCluster) -> None:
    under_leader(paxoskv, 1)
    cluster.kill(3)
    try:
        result = paxoskv("raft", "transfer", "--to", "3", "--timeout", "1", "--json")
        assert result.exit_code == 3
        assert json.loads(result.stdout)["error"] == "unavailable"
        assert "node 3 does not lead" in result.stderr
        assert paxoskv("put", "k", "v").exit_code == 0
    finally:
        cluster.start(3)
        cluster.wait_ready(3)


def test_hung_node_does_not_delay_a_transfer(paxoskv: Call, cluster: LocalCluster) -> None:
    under_leader(paxoskv, 1)
    cluster.signal(3, signal.SIGSTOP)
    try:
        result = paxoskv("raft", "transfer", "--to", "2", "--timeout", "30", "--json")
        assert result.exit_code == 0, result.stderr
        assert json.loads(result.stdout)["leader"] == 2
    finally:
        cluster.signal(3, signal.SIGCONT)


def test_status_shows_role_term_leader_and_progress(paxoskv: Call) -> None:
    assert paxoskv("put", "k", "v").exit_code == 0

    def status_at_rest() -> tuple[Result, int] | None:
        """Return the table and the last index, unless a node was behind or changed its state meanwhile."""
        before, result, after = under_leader(
            paxoskv, 2, lambda: (raft_states(paxoskv), paxoskv("status"), raft_states(paxoskv))
        )
        last = after[1]["last_index"]
        indexes = {state[name] for state in before + after for name in ("last_index", "applied_index")}
        # The leader learns the followers' progress from their acknowledgements.
        matches = {follower["match"] for follower in before[1]["followers"].values()}
        # A follower that resumes from a stall may briefly start a pre-vote, without a new term.
        is_following = rows(result.stdout)["leader"] == ["2", "2", "2"]
        return (result, last) if indexes == matches == {last} and is_following else None

    result, last = eventually(status_at_rest)
    assert result.exit_code == 0
    found = rows(result.stdout)
    assert found["role"] == ["follower", "leader", "follower"]
    assert len(set(found["term"])) == 1
    assert int(found["commit index"][1].replace(",", "")) >= int(found["applied index"][0].replace(",", "")) > 0
    assert found["match index"] == ["-", f"1:{last} 3:{last}", "-"]
    assert max(map(len, result.stdout.splitlines())) <= 80


def test_every_operation_of_the_command_line_works(paxoskv: Call) -> None:
    def run(*arguments: str) -> Result:
        return paxoskv(*arguments)

    assert run("put", "all", "5").exit_code == 0
    assert run("get", "all").stdout == "5"
    assert run("incr", "all").exit_code == 0
    assert run("append", "all", "0").exit_code == 0
    assert run("cas", "all", "60", "x").exit_code == 0
    assert run("swap", "all", "y").stdout == "x"
    assert run("put", "all", "z", "--if-version", "0").exit_code == 1
    assert run("expire", "all", "1000").exit_code == 0
    assert run("ttl", "all").exit_code == 0
    assert run("persist", "all").exit_code == 0
    assert "all" in run("scan", "--keys-only").stdout
    assert run("delete", "all").exit_code == 0
    assert run("get", "all").exit_code == 1


def test_bench_writes_through_the_leader_and_spreads_many_reads(paxoskv: Call, cluster: LocalCluster) -> None:
    load = ("bench", "--clients", "8", "--keys", "100", "--json")
    writes = under_leader(paxoskv, 2, lambda: measure(paxoskv, *load))
    assert writes.exit_code == 0
    assert list(json.loads(writes.stdout)["coordinators"]) == [cluster.endpoints[1]]
    for options in (("--read-ratio", "1", "--clients", "512"), ("--route", "any")):
        command = partial(measure, paxoskv, *load, *options, enough=lambda found: len(found["coordinators"]) == 3)
        result = under_leader(paxoskv, 2, command)
        assert result.exit_code == 0
        assert set(json.loads(result.stdout)["coordinators"]) == set(cluster.endpoints)


def test_paxos_mode_has_no_leader(tmp_path: Path) -> None:
    with running_cluster(tmp_path, 1) as other:
        call = CliRunner().invoke(main, ["raft", "transfer", "--to", "1", "--endpoints", other.endpoints[0]])
    assert call.exit_code == 2
    assert "paxos mode" in call.stderr


def test_unreachable_cluster_is_a_definite_error() -> None:
    call = CliRunner().invoke(main, ["raft", "transfer", "--to", "1", "--endpoints", "127.0.0.1:1", "--timeout", "0.3"])
    assert call.exit_code == 3
    assert "127.0.0.1:1: Connection refused" in call.stderr


def test_the_demo_kills_the_leader_and_loses_nothing(tmp_path: Path) -> None:
    arguments = [
        "demo",
        "--mode",
        "raft",
        "--seconds",
        "3",
        "--clients",
        "6",
        "--dir",
        str(tmp_path / "demo"),
        "--json",
    ]
    call = CliRunner().invoke(main, arguments)
    assert call.exit_code == 0, call.stderr
    found = json.loads(call.stdout)
    assert found["lost"] == found["applied_twice"] == 0
    log = (tmp_path / "demo" / f"node-{found['node_killed']}.log").read_text()
    assert log.count("event=ready") == 2
