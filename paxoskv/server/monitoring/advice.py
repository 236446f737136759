"""The remedies that depend on the cause of a finding, and not only on its kind.

Advice must be safe to follow without further thought. It mentions `salvage` only if nodes that run have shown that too
many of them lack their data. A node that does not answer may well be intact, so the first step is to start it.
"""

from collections.abc import Collection
from typing import Final, NamedTuple

from paxoskv.core.cluster.quorum import is_majority
from paxoskv.server.monitoring.view import DOWN, JOINING, REFUSED, View, name_nodes
from paxoskv.wire import peer_refusal

_TROUBLESHOOT: Final = "docs/guides/troubleshoot.md in the paxoskv source"


class Advice(NamedTuple):
    """What a kind of refusal means, and what to do. The manual's table is generated from these."""

    cause: str
    remedy: str


REFUSALS: Final = {
    peer_refusal.DIFFERENT_DISK: Advice(
        "The node `has a different disk from the one this cluster knows`, usually an empty one",
        "If the wrong volume is mounted, stop the node, mount the right one, and start the node. If its data is gone, "
        "replace the node while the others have a quorum, for example by restarting it with `--rejoin`.",
    ),
    peer_refusal.LOST_VOTES: Advice(
        "The node `has lost votes`, because it runs on an outdated copy of its data directory",
        "Stop the node. If its latest data directory still exists, put that back. Otherwise replace the node while "
        "the others have a quorum.",
    ),
    peer_refusal.STARTED_TWICE: Advice(
        "The node `is started twice`, or `has already connected as incarnation` N",
        f'Stop the process that runs on a copy; see "Duplicate data directories" ({_TROUBLESHOOT}).',
    ),
    peer_refusal.WRONG_CERTIFICATE: Advice(
        "Its `certificate belongs to another cluster or node`",
        "Give the node the directory that `paxoskv certs` has issued for its id and address.",
    ),
    peer_refusal.OLD_RELEASE: Advice(
        "`the cluster uses the feature` that its release lacks, or the node `runs a release before` the previous one",
        "Upgrade the node. If the upgrade has skipped a release, stop all nodes and upgrade them together.",
    ),
    peer_refusal.REMOVED: Advice("The node `was removed`", "Stop the node, which is no longer a member."),
    peer_refusal.NOT_ADMITTED: Advice(
        "The node `is not a member yet`",
        "Start all new nodes of the edited cluster.toml, and run `paxoskv member apply`.",
    ),
    peer_refusal.SECOND_CLUSTER: Advice(
        "The node `belongs to a second cluster with the same name`, usually founded after it lost its disk",
        "Two clusters may be accepting writes. If you rebuilt the cluster on purpose, stop the old nodes. Otherwise "
        f'see "Two clusters with one name" ({_TROUBLESHOOT}).',
    ),
    peer_refusal.OTHER_CLUSTER: Advice(
        "The node has another cluster's name or id",
        "Start the node with this cluster's cluster.toml and with its own data directory.",
    ),
    peer_refusal.OTHER_SETTINGS: Advice(
        "Its cluster.toml has another mode, or other limits, nodes or addresses",
        "Start the node with the same cluster.toml as its peers.",
    ),
}


def advise_on_outage(view: View, working: Collection[int]) -> str:
    """Return the first step for a cluster in which some keys have no quorum. `working` are the nodes that can vote."""
    lost_sets = [nodes for nodes in view.replica_sets if not is_majority(nodes, working)]
    missing = {node for nodes in lost_sets for node in nodes}.difference(working)
    down = missing.intersection([each.node for each in view.reports if each.state == DOWN])
    without_data = missing & view.without_data()
    if is_forming(view) and without_data and not down:
        return (
            f"The nodes disagree about the disk of {name_nodes(without_data)}, and no other has ever voted. If this "
            "cluster has never served, stop all nodes, rename all data directories, and start again. Otherwise keep "
            "the directories, and see docs/guides/recover.md in the paxoskv source."
        )
    if not all([is_majority(nodes, set(nodes) - without_data) for nodes in lost_sets]):
        return (
            f"Start {name_nodes(without_data)} on the latest data directories, if these still exist. Otherwise too few "
            "replicas are intact: keep all data directories, and use `paxoskv salvage` "
            "(docs/guides/recover.md in the paxoskv source) or a backup."
        )
    if is_forming(view) and (down or not any([each.state == REFUSED for each in view.reports])):
        step = f"Start {name_nodes(down)}" if down else "Check the links between the nodes"
        return f"{step}. No node that answers has data. If this is a new cluster, all its nodes must run together once."
    if down:
        return (
            f"Start or reconnect {name_nodes(down)}. If that fails, keep all data directories, and see {_TROUBLESHOOT}."
        )
    return "All nodes that these keys need are running. Act on the findings below."


def advise_waiting_founder(node: int, unmet: Collection[int], lacks_quorum: bool = False) -> str:
    """Return the next step for a founder that no peer vouches for, although others vote. It has not met `unmet`."""
    replace = f"stop node {node} and replace it (docs/guides/scale.md in the paxoskv source)."
    if lacks_quorum:
        replace = "keep all data directories, and see docs/guides/recover.md in the paxoskv source."
    if not unmet:
        return f"If this lasts, {replace}"
    return f"Start or reconnect {name_nodes(unmet)}. If that is impossible, {replace}"


def is_forming(view: View) -> bool:
    """Whether nodes run, and none of them has ever voted."""
    running = [each for each in view.reports if each.is_running]
    is_new = all([each.state == JOINING and not each.is_voting_joiner for each in running])
    return bool(running) and is_new and not view.is_moving
