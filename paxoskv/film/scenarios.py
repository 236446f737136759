"""Five scripted scenarios that demonstrate the protocols on the production engines."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from paxoskv.core import operations
from paxoskv.film.cluster import ScriptedCluster
from paxoskv.trace import reading
from paxoskv.trace.reading import Event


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
        cluster.ask(1, 1, operations.INCR, b"a", 1, then=lambda: cluster.at(0.6, look))

    def look() -> None:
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
            "Two writers want the same key at once",
            "Two clients write one key through two nodes in the same instant.",
            {
                "paxos": "Nodes 1 and 3 both claim key a. Two claims cannot both get a majority of promises, so the "
                "higher ballot wins; and the loser, instead of bidding higher again, hands its client's write to the "
                "winner. Nobody is turned away, and everybody sees one order.",
                "raft": "Both writes go to the leader, whatever node the clients talk to. It puts them into its log, "
                "one after the other, and the log is the order.",
            },
            _duel,
            leader=2,
        ),
        Scenario(
            "takeover",
            "A node dies in the middle of a write",
            "A coordinator crashes after its write has reached only one peer; another node completes the write.",
            {
                "paxos": "Node 1 dies when one other node has accepted its write. Its client will never know; but the "
                "next reader, through node 3, meets the half-done write, and finishes it before it answers. Who writes "
                "next claims the key with a higher ballot. Nobody had to be elected, and nobody waited for a timeout.",
                "raft": "The leader dies when one follower has its entry. Nothing can be read or written until the "
                "others notice, and elect the one with the longer log. It opens a new term, and with that the entry is "
                "committed.",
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
                "paxos": "Node 3 is cut off, and the client that talks to it waits: one node of three is no majority. "
                "The other two go on as if nothing had happened. When the link heals, the write that waited goes "
                "through, and comes after theirs.",
                "raft": "The node that is cut off is the leader. It cannot commit anything any more; the others notice "
                "after a while, elect a new leader, and go on. When the link heals, the old one learns of the new term "
                "and follows.",
            },
            _minority,
            leader=3,
        ),
        Scenario(
            "lost-ack",
            "The acknowledgements get lost",
            "A write is durable, but its acknowledgements are lost; it is retried and takes effect once.",
            {
                "paxos": "The second increment is on every disk, but both acknowledgements get lost. Node 1 cannot "
                "know that, so it sends the same step of the same ballot again; who has it already only says so once "
                "more. The counter shows 2, not 3.",
                "raft": "The entry is on every disk, but both acknowledgements get lost. The leader hears of it with "
                "its next message, since a follower always says up to where its log goes. The counter shows 2, not 3.",
            },
            _lost_ack,
        ),
        Scenario(
            "hot-key",
            "Twelve clients, one key",
            "Twelve clients increment one counter through all nodes at once.",
            {
                "paxos": "One node holds the key, the others relay to it. What waits together is folded into one step: "
                "one message to each peer and one row on each disk, for many clients.",
                "raft": "Followers forward what their clients want in batches. The leader makes an entry of what waits "
                "together: one message to each peer and one row on each disk, for many clients.",
            },
            _hot_key,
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
