"""The identity and rights of one client connection."""

from paxoskv.core.system_keys import is_system_key


class Session:
    """What the dispatcher knows about a connection."""

    def __init__(self) -> None:
        self.cluster_id = ""
        """The cluster id that the client has pinned, if any."""

    def may_read(self, key: bytes) -> bool:
        """Whether the client has the read right for this key now."""
        return not is_system_key(key)
