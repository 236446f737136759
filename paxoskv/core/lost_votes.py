"""The error with which any part of a node reports that the node's own disk has lost votes."""

from paxoskv.core.errors import StorageError


class LostVotes(StorageError):
    """The message is the evidence. The node marks its data directory with it, and never runs on that again."""
