"""Keeps a client on one cluster.

Names and addresses are reused: staging is copied from production, and clusters are rebuilt. Versions repeat between
clusters, so a conditional write meant for one can succeed on another. A client therefore pins the first cluster name
and id that it sees, and sends requests only on connections verified against them.
"""

from paxoskv.client.nodes.connection import Connection
from paxoskv.core.errors import BadRequest


class ClusterPin:
    """The identity of the cluster that one client uses."""

    def __init__(self) -> None:
        self.cluster_id = ""
        self._name: str | None = None
        self._source = ""
        """The address of the node whose identity was pinned."""

    def inherit(self, parent: ClusterPin) -> None:
        """Pin the same cluster as another client."""
        self.cluster_id, self._name, self._source = parent.cluster_id, parent._name, parent._source

    def verify(self, connection: Connection) -> None:
        """Set `connection.verified` from its latest HELLO. Raises BadRequest for a node of another cluster."""
        hello = connection.hello
        assert hello is not None
        connection.verified = False
        if self._name is None:
            self._name, self._source = hello.cluster, connection.address
        if hello.cluster != self._name or (hello.cluster_id and self.cluster_id not in ("", hello.cluster_id)):
            raise BadRequest(
                f"{connection.address} belongs to cluster {_describe(hello.cluster, hello.cluster_id)}, but this "
                f"client first reached cluster {_describe(self._name, self.cluster_id)} at {self._source}; give the "
                "endpoints of one cluster, or connect again if the cluster was rebuilt"
            )
        if hello.cluster_id:
            if not self.cluster_id:
                self.cluster_id, self._source = hello.cluster_id, connection.address
            connection.verified = True


def explain_unverified(connection: Connection) -> str:
    """Say why a connected node is not sent any requests."""
    return f"{connection.address}: the node has no cluster id yet, because it has not joined a majority"


def _describe(name: str, cluster_id: str) -> str:
    return f"{name!r} (id {cluster_id})" if cluster_id else repr(name)
