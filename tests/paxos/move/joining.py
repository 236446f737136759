"""Running a cluster until a new node has joined."""


def run(cluster, nodes, drop=lambda message: False, seconds=0):
    """Deliver messages among `nodes` only, except those that `drop` selects."""
    end = cluster.now + seconds
    while True:
        while cluster.packets or any([cluster.commit(node) or cluster.load(node) for node in nodes]):
            for packet in list(cluster.packets):
                if {packet.source, packet.target} <= set(nodes) and not drop(packet.message):
                    cluster.deliver(packet)
                else:
                    cluster.packets.remove(packet)
        if cluster.now >= end:
            return
        cluster.tick(0.1, *nodes)


def join(cluster, node, sources):
    run(cluster, (node, *sources), seconds=4)
    assert cluster.engine(node).caught_up
    cluster.nodes[node].disk.joining = False
    cluster.engine(node).joined(cluster.now)
    cluster.end_iteration(node)
