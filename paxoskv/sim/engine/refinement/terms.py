"""Translates the engine's packed ballots, versions and registers into the types of the reference."""

from functools import lru_cache
from typing import Final, NamedTuple

from paxoskv.core import guard as guards
from paxoskv.core.results import Result
from paxoskv.paxos import ballot as ballots
from paxoskv.paxos import register as registers
from paxoskv.paxos.reference import Applied, Ballot, Register, Version

_CACHED: Final = 4096


class RefinementError(Exception):
    """The engine did something that the reference does not allow."""


class Value(NamedTuple):
    """Everything in an engine's register except the lineage. To the reference, it is one opaque value."""

    data: bytes | None = None
    modified: int = 0
    expires_at: int = 0
    horizon: int = 0
    table: bytes = b""
    guard: bytes = b""
    had_guard: bool = False

    @property
    def visible(self) -> tuple[bytes | None, int, int]:
        """The value, version and expiry that a client sees."""
        return self.data, 0 if self.data is None else self.modified, self.expires_at

    @property
    def read_result(self) -> Result:
        """The engine's answer to a get, which includes the guard."""
        return guards.read_result(*self.visible, self.guard)


@lru_cache(maxsize=_CACHED)
def to_ballot(packed: int) -> Ballot:
    """Unpack a ballot."""
    return Ballot(ballots.round_of(packed), ballots.node_of(packed))


@lru_cache(maxsize=_CACHED)
def to_version(packed: int) -> Version:
    """Unpack a version."""
    return Version(to_ballot(ballots.ballot_of(packed)), packed & ballots.STEP_MAX)


def pack(version: Version) -> int:
    """Return the version as the engine stores it."""
    (round_, node), step = version
    return (round_ << ballots.NODE_BITS | node) << ballots.STEP_BITS | step


def show(version: Version) -> str:
    """Format a version as traces do."""
    return ballots.show_version(pack(version))


def to_register(encoded: bytes) -> Register:
    """Decode a register."""
    decoded = registers.decode(encoded)
    return Register(
        Value(
            decoded.value,
            decoded.modified,
            decoded.expires_at,
            decoded.horizon,
            registers.table_of(encoded),
            decoded.guard,
            decoded.had_guard,
        ),
        {origin: Applied(number, to_version(version)) for origin, (number, version) in decoded.lineage.items()},
    )
