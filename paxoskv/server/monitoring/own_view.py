"""A node's view of its cluster, from its peers' heartbeats. It needs no credentials and never waits for a peer."""

from paxoskv.core.cluster.map import Member
from paxoskv.server.context import NodeContext
from paxoskv.server.driver import Driver
from paxoskv.server.monitoring.domains import Place
from paxoskv.server.monitoring.view import DOWN, JOINING, PARTITIONED, READY, REFUSED, Report, View, blames_peer
from paxoskv.server.peers.peers import Peers
from paxoskv.wire.vitals import Vitals


def current_vitals(context: NodeContext, peers: Peers) -> dict[int, Vitals]:
    """Return the vitals of this node, and of the peers that it hears now."""
    heard = {node: peers.heartbeats[node].vitals for node in peers.reachable() if node in peers.heartbeats}
    return {**heard, context.id: context.vitals}


def own_view(context: NodeContext, peers: Peers, driver: Driver) -> View:
    """Return what this node knows now."""
    current, clocks, vitals = context.cluster_map, context.clocks, current_vitals(context, peers)
    reachable, voters = set(peers.reachable()), set(peers.reachable_voters())
    links = {node: {node, *(each.reaches or ())} for node, each in vitals.items()}
    links[context.id] = reachable
    running = set().union(*links.values())
    # A Raft follower serves through its leader, so it is the leader's links that make a quorum.
    leader = driver.engine.leader_hint
    observer = leader if leader in links else context.id
    voters |= (links[observer] - reachable).intersection(peers.registry.voters)
    added = current.move.joining if current.move else ()
    refusals = {node: link.cause.kind for node, link in peers.links.items() if blames_peer(link.cause, context.id)}
    if own_refusal := peers.refusal():
        refusals[context.id] = own_refusal.kind

    def state_of(node: int) -> str:
        if node not in reachable and node not in links[observer]:
            return PARTITIONED if node in running else REFUSED if node in refusals else DOWN
        if node == context.id and own_refusal:
            return REFUSED
        return READY if node in voters and node not in added else JOINING

    def peer_address_of(member: Member) -> str:
        """The address in the map is out of date if the node has moved."""
        if member.id == context.id:
            return str(context.config.node(context.id).peer)
        return str(peers.links[member.id].target.peer) if member.id in peers.links else member.peer

    reports = [
        Report(
            member.id,
            member.client,
            state_of(member.id),
            condition=vitals.get(member.id),
            unreachable={node: "" for node in current.ids if member.id in links and node not in links[member.id]},
            clock_offset_s=clocks.offset_s(member.id),
            is_time_unknown=clocks.is_unknown_to(member.id),
            is_voting_joiner=member.id in added and member.id in voters,
            refusal=refusals.get(member.id, ""),
        )
        for member in context.client_addresses.apply(current).members
    ]
    return View(
        reports,
        [observer],
        driver.engine.required_majorities(),
        context.machine.wall_ms() / 1000,
        is_moving=current.move is not None,
        lacks_leader=context.config.mode == "raft" and not leader,
        places={member.id: Place.of(peer_address_of(member), member.zone) for member in current.members},
        last_node_id=current.last_id,
        staged_replica_sets=current.staged_replica_sets(),
        added=added,
    )
