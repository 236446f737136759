"""A scripted Paxos cluster whose members change."""

from itertools import count

from harness.cluster import Cluster, Node
from paxoskv.core.cluster.map import ClusterMap, Member
from paxoskv.core.cluster.placement import Placement
from paxoskv.core.operations import GET, OK, PUT, Operation
from paxoskv.paxos.context import Timing
from paxoskv.paxos.messages import SyncRequest
from paxoskv.paxos.records import Records

KEY = b"k"


class MovingCluster(Cluster):
    def __init__(self, nodes=3, replicas=0, sync_grace_s=0.0, **options):
        super().__init__(0, timing=Timing(sync_grace_s=sync_grace_s), **options)
        self.start_members(ClusterMap.of(range(1, nodes + 1), replicas))

    def start_members(self, cluster_map):
        for number in cluster_map.ids:
            if number not in self.nodes:
                self.nodes[number] = Node(number)
                self.nodes[number].disk.first_map = cluster_map
                self.restart(number)

    def run_among(self, nodes=None, seconds=1.5, drop=(), until=lambda: False):
        """Run only these nodes. Messages to or from others, and those of the types in `drop`, are lost."""
        nodes = nodes or self.up
        end = self.now + seconds
        while self.now < end and not until():
            if self.packets:
                packet = self.packets[0]
                if {packet.source, packet.target} <= set(nodes) and not isinstance(packet.message, drop):
                    self.deliver(packet)
                else:
                    self.packets.remove(packet)
            elif not any([self.commit(number) or self.load(number) for number in nodes]):
                self.tick(0.01, *nodes)

    def call(self, nodes, kind, value=None, key=KEY, drop=()):
        """Run an operation through the first of the nodes, and return its result."""
        operation = Operation(kind, key, value, deadline=self.now + 1.0)
        self.submit(nodes[0], operation)
        self.run_among(nodes, drop=drop, until=lambda: operation.done and not self.packets)
        return self.result(operation)

    def put(self, nodes, value, key=KEY, drop=()):
        result = self.call(nodes, PUT, value, key, drop)
        assert result.status == OK
        return result.version

    def get(self, nodes, key=KEY, drop=()):
        result = self.call(nodes, GET, None, key, drop)
        assert result.status == OK
        return result.value

    def map(self, number):
        return self.engine(number).cluster_map

    def propose(self, nodes, successor, drop=(SyncRequest,)):
        self.engine(nodes[0]).propose_map(successor, self.now)
        self.end_iteration(nodes[0])
        self.run_among(nodes, drop=drop, until=lambda: all(self.map(node) == successor for node in nodes))
        assert self.map(nodes[0]) == successor

    def begin_move(self, nodes, members, replicas=0):
        """Get a joint map chosen among the nodes and start the new members. Nothing is synced yet."""
        joint = self.map(nodes[0]).begin_move(map(Member, members), replicas)
        self.propose(nodes, joint)
        self.start_members(joint)

    def finish_move(self, nodes):
        self.run_among(nodes, 10.0, until=lambda: all(self.map(node).move is None for node in nodes))
        assert self.map(nodes[0]).move is None
        self.run_among(nodes, 0.3)

    def collect(self, nodes, key=KEY, drop=()):
        """Let the key's home try to collect its tombstone."""
        self.run_among(nodes, 0.1, drop)
        home = self.engine(nodes[0]).context.placement.home(key)
        self.engine(home).tombstone_gc.offer(key, self.record(home, key).accepted)
        self.engine(home).tombstone_gc.tick()
        self.end_iteration(home)
        self.run_among(nodes, 2.0, drop)

    def evict(self, node, key=KEY):
        """Move the record from the node's cache to its disk, and return what is stored."""
        self.run_among(seconds=0.02)
        self.checkpoint(node)
        records = self.engine(node).records
        limit, records.cache_bytes = records.cache_bytes, 1
        while key in records.resident:
            records.evict()
        records.cache_bytes = limit
        return self.nodes[node].disk.records[key]

    def record(self, number, key=KEY):
        resident = self.engine(number).records.resident.get(key)
        return resident or Records(0).admit(key, self.nodes[number].disk.records.get(key))


def key_where(cluster_map, accepts):
    """Return a key for which `accepts(replicas, home)` holds."""
    placement = Placement(cluster_map)
    keys = (b"k%d" % number for number in count())
    return next(key for key in keys if accepts(placement.replicas(key).nodes, placement.home(key)))
