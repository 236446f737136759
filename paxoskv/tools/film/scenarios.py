"""Scripted scenarios that demonstrate the protocols on the production engines."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from paxoskv.core import operations
from paxoskv.tools.film.cluster import ScriptedCluster
from paxoskv.wire.trace import reading
from paxoskv.wire.trace.reading import Event


@dataclass(frozen=True, slots=True)
class Scenario:
    """A scripted scenario. `texts` has one explanation per mode, since the engines react differently."""

    name: str
    title: str
    sentence: str
    texts: dict[str, str]
    script: Callable[[ScriptedCluster], None]
    leader: int = 1
    """Raft: the initial leader."""
    seed: int = 1
    """Random seed, which determines for example whether an in-flight journal row survives a crash."""


def _one_round(cluster: ScriptedCluster) -> None:
    def second() -> None:
        cluster.ask(1, 1, operations.PUT, b"b", b"coffee", then=lambda: cluster.at(0.8, read))

    def read() -> None:
        cluster.ask(2, 2, operations.GET, b"b")

    cluster.at(0.3, lambda: cluster.ask(1, 1, operations.PUT, b"a", b"tea", then=lambda: cluster.at(0.8, second)))


def _duel(cluster: ScriptedCluster) -> None:
    cluster.at(0.3, lambda: cluster.ask(1, 1, operations.PUT, b"a", b"tea"))
    cluster.at(0.42, lambda: cluster.ask(2, 3, operations.PUT, b"a", b"coffee"))
    cluster.at(8.0, lambda: cluster.ask(3, 2, operations.GET, b"a"))


def _takeover(cluster: ScriptedCluster) -> None:
    proposal = "Append" if cluster.has_leader else "Accept"

    def second() -> None:
        # Only node 2 gets the write: node 1 crashes before its own copy is durable.
        cluster.lose(1, 3, proposal)
        cluster.when("send", lambda: cluster.crash(1), source=1, target=3, message_kind=proposal)
        cluster.ask(1, 1, operations.PUT, b"a", b"cocoa", then=lambda: cluster.at(0.6, read))

    def read() -> None:
        cluster.ask(2, 3, operations.GET, b"a", then=lambda: cluster.at(0.4, write))

    def write() -> None:
        cluster.ask(2, 3, operations.PUT, b"a", b"coffee", then=lambda: cluster.at(0.4, lambda: cluster.restart(1)))
        cluster.when("start", lambda: cluster.at(4, last), node=1)

    def last() -> None:
        cluster.ask(1, 1, operations.GET, b"a")

    cluster.at(0.3, lambda: cluster.ask(1, 1, operations.PUT, b"a", b"tea", then=lambda: cluster.at(0.8, second)))


def _minority(cluster: ScriptedCluster) -> None:
    def cut() -> None:
        cluster.isolate(3)
        cluster.at(0.4, lambda: cluster.ask(1, 3, operations.PUT, b"a", b"water", timeout_ms=4000))
        cluster.at(0.7, lambda: cluster.ask(2, 1, operations.PUT, b"a", b"coffee", then=others))

    def others() -> None:
        cluster.at(0.5, lambda: cluster.ask(3, 2, operations.GET, b"a", then=heal))

    def heal() -> None:
        cluster.at(1.5, lambda: cluster.reconnect(3))

    cluster.at(0.3, lambda: cluster.ask(1, 3, operations.PUT, b"a", b"tea", then=lambda: cluster.at(0.8, cut)))


def _lost_ack(cluster: ScriptedCluster) -> None:
    acknowledgement = "Appended" if cluster.has_leader else "Accepted"

    def again() -> None:
        cluster.lose(2, 1, acknowledgement)
        cluster.lose(3, 1, acknowledgement)
        cluster.ask(1, 1, operations.INCR, b"a", 1, then=lambda: cluster.at(0.6, read_back))

    def read_back() -> None:
        cluster.ask(2, 2, operations.GET, b"a")

    cluster.at(0.3, lambda: cluster.ask(1, 1, operations.INCR, b"a", 1, then=lambda: cluster.at(0.8, again)))


def _hot_key(cluster: ScriptedCluster) -> None:
    for client in range(1, 13):
        node = 1 + client % 3
        first = 0.3 if node == 1 else 0.9
        cluster.at(first + 0.01 * client, lambda client=client, node=node: ask(client, node))  # type: ignore[misc]

    def ask(client: int, node: int) -> None:
        cluster.ask(client, node, operations.INCR, b"a", 1)

    cluster.at(7.0, lambda: cluster.ask(13, 2, operations.GET, b"a"))


SCENARIOS: Final[dict[str, Scenario]] = {
    scenario.name: scenario
    for scenario in (
        Scenario(
            "duel",
            "Concurrent writes to one key",
            "Two clients write one key through two nodes in the same instant.",
            {
                "paxos": "Nodes 1 and 3 both run phase 1 for key a, and the higher ballot wins. The preempted node "
                "forwards its write to the new owner instead of raising its ballot. Both writes succeed, in one "
                "order.",
                "raft": "Both writes are sent to the leader, which orders them in its log.",
            },
            _duel,
            leader=2,
        ),
        Scenario(
            "takeover",
            "A node crashes during a write",
            "A coordinator crashes after its write has reached only one peer; another node completes the write. "
            "For a take-over in one round trip, see one-round.",
            {
                "paxos": "Node 1 crashes after one peer has accepted its write, so its client gets no result. The next "
                "read, through node 3, finds the partial write and completes it before replying. The next "
                "writer takes the key with a higher ballot. No election or timeout is needed.",
                "raft": "The leader crashes after one follower has stored its entry. Reads and writes wait until the "
                "others time out and elect the node with the longer log. Committing the first entry of the new "
                "term also commits the old one.",
            },
            _takeover,
            # With this seed, node 1 loses its journal row and the election takes a typical time.
            seed=12,
        ),
        Scenario(
            "minority",
            "Cut off",
            "One node of three is partitioned and loses its quorum; the majority keeps serving.",
            {
                "paxos": "Node 3 is cut off from its quorum, so its client waits. The other two keep serving. When "
                "the partition heals, the waiting write completes and is ordered after theirs.",
                "raft": "The partitioned node is the leader and can no longer commit. The others time out, elect a new "
                "leader and resume. When the partition heals, the old leader sees the new term and becomes a "
                "follower.",
            },
            _minority,
            leader=3,
        ),
        Scenario(
            "lost-ack",
            "Lost acknowledgements",
            "A write is durable, but its acknowledgements are lost; it is retried and takes effect once.",
            {
                "paxos": "The second increment is durable on every node, but both acknowledgements are lost. Node 1 "
                "resends the same Accept, and the acceptors acknowledge the duplicate. The counter shows 2, not "
                "3.",
                "raft": "The entry is durable on every node, but both acknowledgements are lost. The followers report "
                "their match index again in reply to the leader's next message. The counter shows 2, not 3.",
            },
            _lost_ack,
        ),
        Scenario(
            "hot-key",
            "Twelve clients, one key",
            "Twelve clients increment one counter through all nodes at once.",
            {
                "paxos": "One node owns the key, and the others forward to it. Queued operations are combined into one "
                "proposal, so many clients share one message per peer and one journal row per node.",
                "raft": "Followers forward in batches. The leader combines queued operations into one entry, "
                "so many clients share one message per peer and one journal row per node.",
            },
            _hot_key,
        ),
        Scenario(
            "one-round",
            "Taking a key over in one round",
            "A node writes two new keys; in Paxos mode, the second write is a take-over and needs one round trip.",
            {
                "paxos": "Node 1's first write runs both phases, and reserves a range of ballots on disk. For key b "
                "it sends Prepare and Accept as one request, a take-over. It votes last, once a peer has confirmed "
                "that it has no newer value.",
                "raft": "Node 1 is the leader. Its election was phase 1 for all keys, so each write takes one round "
                "trip.",
            },
            _one_round,
        ),
    )
}


def perform(name: str, mode: str) -> list[Event]:
    """Run a scenario and return its trace."""
    scenario = SCENARIOS[name]
    lines: list[str] = []
    cluster = ScriptedCluster(mode, scenario.title, scenario.texts[mode], lines.append, scenario.leader, scenario.seed)
    scenario.script(cluster)
    cluster.play()
    return list(reading.parse((line + "\n" for line in lines), f"the scenario {name}"))
