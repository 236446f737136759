"""A node that is lost while it joins, on real processes: docs/guides/scale.md.

tests/sim/system/test_lost_joiner.py has the other remedies, in both modes.
"""

import asyncio
import json
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest
from harness.joiners import lose_joiner, restart_without_staging
from harness.members import (
    growable_cluster,
    member_command,
    read_keys,
    settled,
    until_members,
    write_keys,
)
from harness.monitoring import fetch, http_address
from harness.native import node_in_thread
from harness.waiting import eventually_async

import paxoskv
from paxoskv.client.admin import members
from paxoskv.client.requests.rpc import call
from paxoskv.core.cluster.map import ClusterMap, Member
from paxoskv.server.admin import member_calls
from paxoskv.server.admin.member_calls import MemberCalls
from paxoskv.server.clients.calls import CallTable
from paxoskv.wire import users
from paxoskv.wire.members import CHANGE, Abort, Candidate, ChangeRequest, Remove, Replace
from paxoskv.wire.security.users import Rights


async def test_a_single_node_is_not_ready_until_it_aborts_the_join_of_a_lost_node(tmp_path):
    with growable_cluster(tmp_path, 1, http=True) as cluster:
        restart_without_staging(cluster)
        async with paxoskv.connect(cluster.endpoints) as kv:
            expected = await write_keys(kv, 10)
            await lose_joiner(kv, cluster, 2)
            assert fetch(http_address(cluster, 1), "/readyz")[0] == 503
            aborted = await member_command(cluster, "abort", "--json")
            assert aborted.returncode == 0, aborted.stderr
            assert [member["id"] for member in json.loads(aborted.stdout)["members"]] == [1]
            await eventually_async(lambda: fetch(http_address(cluster, 1), "/readyz")[0] == 200)
            assert await read_keys(kv) == expected


async def is_refused_for_unconfirmed_users(kv):
    with pytest.raises(paxoskv.PaxosKVError) as refusal:
        await members.begin_change(kv, Remove((9,)))
    return "confirm users" in str(refusal.value)


async def test_only_an_admin_aborts_while_the_users_cannot_be_confirmed(tmp_path):
    with growable_cluster(tmp_path, 1) as cluster:
        restart_without_staging(cluster)
        async with paxoskv.connect(cluster.endpoints, timeout=60) as kv:
            await call(kv, users.ADD, users.UserChange("root", "root-secret", Rights(admin=True)), type(None))
        async with paxoskv.connect(cluster.endpoints, user="root", password="root-secret", timeout=60) as kv:
            await call(kv, users.ADD, users.UserChange("guest", "guest-secret", Rights()), type(None))
            await lose_joiner(kv, cluster, 2)
            epoch = (await until_members(kv, lambda found: found.moving)).epoch
            await eventually_async(lambda: is_refused_for_unconfirmed_users(kv), interval_s=0.2)
        async with paxoskv.connect(cluster.endpoints, user="guest", password="guest-secret") as kv:
            with pytest.raises(paxoskv.PermissionDenied):
                await members.begin_change(kv, Abort(epoch))
        async with paxoskv.connect(cluster.endpoints, user="root", password="root-secret") as kv:
            await members.begin_change(kv, Abort(epoch))
            await settled(kv, 1)


async def change_with_undecided_abort(change, nodes, up, dry_run=False):
    """Request a change from a cluster that is adding a node, and whose aborts time out."""

    async def time_out(epoch, dry_run):
        raise paxoskv.OutcomeUnknown("undecided")

    joint = ClusterMap.of(range(1, nodes + 1)).begin_move(map(Member, range(1, nodes + 2)), 0)
    context = SimpleNamespace(cluster_map=joint, log=Mock())
    storage = SimpleNamespace(membership=SimpleNamespace(joining=False))
    listed = SimpleNamespace(members=[SimpleNamespace(id=node, up=node in up) for node in joint.ids])
    calls = CallTable()
    cluster = SimpleNamespace(check_candidate=lambda candidate: None)
    members = SimpleNamespace(abort=time_out, describe=lambda: listed)
    MemberCalls(context, storage, cluster, members, AsyncMock()).register(calls)
    return await calls.by_name[CHANGE].handler(Mock(), ChangeRequest(change, dry_run))


@pytest.mark.parametrize("change", [Abort(1), Remove((2,))])
async def test_an_abort_that_comes_too_late_ends_the_command_with_the_remedy(change):
    with pytest.raises(paxoskv.OutcomeUnknown, match=r"may already have finished on unreachable nodes \(2\).*salvage"):
        await change_with_undecided_abort(change, 1, up=(1,))


async def test_a_dry_run_says_that_removing_a_lost_joiner_aborts_its_move():
    reply = await change_with_undecided_abort(Remove((2,)), 1, up=(1,), dry_run=True)
    assert reply.reason == "node 2 was lost during its join; without --dry-run, this command first aborts that move"


async def test_the_client_may_not_repeat_a_replacement_whose_abort_is_undecided(monkeypatch):
    """If the abort took effect meanwhile, the repeat would find the node gone, and succeed without a replacement."""
    monkeypatch.setattr(member_calls.standby, "find", AsyncMock(return_value=Candidate("a:1", "a:2", "", "disk")))
    with pytest.raises(paxoskv.OutcomeUnknown, match=r"no replacement was admitted.*serve --join"):
        await change_with_undecided_abort(Replace(4, ""), 3, up=(1, 2, 3))
    assert (await change_with_undecided_abort(Replace(4, ""), 3, up=(1,))).outcome == "busy"


def test_the_client_does_not_resend_a_replacement_with_an_unknown_outcome(tmp_path, monkeypatch):
    """The second answer is that of a node which finds the joiner gone."""
    answers = [member_calls._Stuck("no replacement was admitted"), ClusterMap.of([1])]
    monkeypatch.setattr(MemberCalls, "_begin", AsyncMock(side_effect=answers))

    async def replace(host, port):
        async with paxoskv.connect([f"{host}:{port}"], discover=False) as kv:
            await members.begin_change(kv, Replace(2))

    with node_in_thread(tmp_path) as (_, address), pytest.raises(paxoskv.OutcomeUnknown, match="no replacement"):
        asyncio.run(replace(*address))
