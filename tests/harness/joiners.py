"""Joins of real clusters that stop halfway."""

import asyncio
import shutil
import sys
import uuid

from harness.members import close_server
from harness.waiting import eventually_async
from paxoskv.client.admin import members
from paxoskv.core import features
from paxoskv.server.lifecycle import node_files
from paxoskv.server.membership.standby import StandbyProtocol
from paxoskv.tools.local.launcher import NodeProcess
from paxoskv.wire.members import Candidate, JoinRequest

_WITHOUT_STAGING = """
import runpy
from paxoskv.core.cluster.map import ClusterMap
ClusterMap.stage_move = lambda joint: joint
runpy.run_module("paxoskv", run_name="__main__")
"""


def restart_without_staging(cluster):
    """Make node 1 count on a joiner at once. With real processes, losing one just after its activation is a race."""
    cluster.stop(1)
    path = cluster.config.path
    command = [
        sys.executable,
        "-c",
        _WITHOUT_STAGING,
        "serve",
        "--config",
        str(path),
        "--node",
        "1",
        "--stop-with-stdin",
    ]
    command += cluster.options_for(1, cluster.config.node(1))
    cluster.nodes[1] = NodeProcess(cluster.config.node(1), command, path.with_name("node-1.log"), False)
    cluster.wait_ready(1)


async def admit_without_starting(kv, cluster, number):
    """Leave a data directory as if its node had crashed just before it received its admission."""
    first = cluster.config.node(1)
    client, peer = (address._replace(port=address.port + number - 1) for address in (first.client, first.peer))
    candidate = Candidate(str(client), str(peer), "", str(uuid.uuid4()), 0, features.ALL)
    data = first.data.with_name(f"node-{number}")
    data.mkdir()
    node_files.write(data / node_files.TICKET, node_files.Ticket(candidate.disk))
    assert "cannot reach" in (await members.request_join(kv, JoinRequest(candidate))).reason
    server = await asyncio.get_running_loop().create_server(lambda: StandbyProtocol(candidate), *peer)

    async def admission():
        return (await members.request_join(kv, JoinRequest(candidate))).admission

    await eventually_async(admission)
    await close_server(server)


async def lose_joiner(kv, cluster, number):
    await admit_without_starting(kv, cluster, number)
    shutil.rmtree(cluster.config.node(1).data.with_name(f"node-{number}"))
