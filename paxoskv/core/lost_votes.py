"""The errors with which any part of a node reports that the node's own disk has lost votes, or is damaged."""

from typing import Final

from paxoskv.core.errors import StorageError

REJOINS_MAX: Final = 3
"""How often one directory rejoins after damage (V6). Each rejoin uses up a node id, and the disk is evidently bad."""


class LostVotes(StorageError):
    """The message is the evidence. The node marks its data directory with it, and never runs on that again."""


class Damaged(StorageError):
    """The node's own checksums, or a majority of a key's replicas, prove that its stored data is wrong.

    The node marks its data directory, as it does for lost votes. An error that may go away is a plain StorageError.
    """
