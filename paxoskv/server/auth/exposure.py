"""Tells the operator, in the log and through `health`, what a node's ports lack against the network."""

from paxoskv.core.address import Address
from paxoskv.frontends.access import AccessControl
from paxoskv.server.context import NodeContext
from paxoskv.wire.security.protection import REQUIRED


class Exposure:
    """Follows the addresses on which a node serves data."""

    def __init__(self, context: NodeContext, access: AccessControl) -> None:
        self._context = context
        self._access = access
        self._is_exposed = False

    @property
    def lacks(self) -> tuple[str, ...]:
        """Which of "TLS" and "users" the node lacks. Empty if it listens only on loopback."""
        present = {"TLS": self._context.tls.dial_context is not None, "users": self._access.has_users}
        return tuple([name for name in present if self._is_exposed and not present[name]])

    def record_bound(self, *bound: Address) -> None:
        """Take note of new listening sockets, and warn if others reach them without TLS or without a login."""
        exposed = [str(address) for address in bound if not address.is_loopback]
        self._is_exposed |= bool(exposed)
        # A node that requires protection has TLS, and refuses those clients itself.
        if exposed and self.lacks and self._context.options.protection != REQUIRED:
            self._context.log.warning(
                f"listening beyond loopback without {' or '.join(self.lacks)}",
                addresses=",".join(exposed),
                effect="anyone who can reach this node can read and change all data; "
                "see docs/guides/secure.md in the paxoskv source",
            )
