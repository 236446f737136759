"""What a connection collects between WATCH or MULTI and EXEC."""

from paxoskv.core.stamps import Stamp
from paxoskv.frontends.redis.atomic.messages import Program


class Transaction:
    """A transaction that has not been executed."""

    def __init__(self) -> None:
        self.program = Program([], 2, [], is_transaction=True)
        """A pipelined WATCH may fill in its versions after EXEC was parsed, but always before EXEC runs."""
        self.absent: dict[bytes, Stamp] = {}
        """The stamps of the watched keys that were absent. It is filled in like the versions."""
        self.keys: set[bytes] = set()
        """The watched and used keys. WATCH may exceed the limit, which EXEC then reports."""
        self.commands: list[list[bytes]] = []
        self.size = 0
        self.slow_commands = 0
        """Number of queued commands, such as INFO, that EXEC runs on the event loop."""
        self.failed = False
        """Whether a command was refused, so that EXEC must abort."""
