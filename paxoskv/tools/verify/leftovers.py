"""What the user must clean up if a run ends early."""

from collections.abc import Callable
from dataclasses import dataclass, field

from paxoskv.tools.verify.nemesis import describe_unhealed


@dataclass(slots=True)
class Leftovers:
    """The cleanup that is still due. It outlives the event loop, whose tasks a repeated signal abandons."""

    heal_commands: list[str] = field(default_factory=list)
    delete_command: str = ""
    """Set while the run may have keys in an external cluster that the user has not been told about."""

    def report_keys(self, problem: str, warn: Callable[[str], None]) -> None:
        """Print the command that deletes the keys, at most once."""
        if self.delete_command:
            advice = f"To delete them, run with the same login: {self.delete_command}"
            warn(f"some of this run's keys may remain ({problem})\n{advice}")
            self.delete_command = ""

    def report(self, warn: Callable[[str], None]) -> None:
        """Print the commands for all that is still due."""
        self.report_keys("verify ended before deleting them", warn)
        for command in self.heal_commands:
            warn(describe_unhealed(command))
