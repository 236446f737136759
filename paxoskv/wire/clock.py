"""The part of a heartbeat from which nodes estimate the cluster time (`server.peers.cluster_time`). Times are in ms."""

from typing import Annotated, Final

from msgspec import Meta

from paxoskv.wire.handshake import Extensible

TIME_MAX_MS: Final = 2**48 - 1
Time = Annotated[int, Meta(ge=0, le=TIME_MAX_MS)]


class Echo(Extensible, frozen=True):
    """Refers to the last heartbeat that the sender received from the recipient."""

    request: int
    """That heartbeat's `request`."""
    monotonic_ms: int
    """Its `monotonic_ms` plus at most the time that the sender has held it. The echo was not sent before this."""


class Estimate(Extensible, frozen=True):
    """The sender's steady clock, and its bounds on the true time."""

    steady_ms: Time
    earliest_ms: Time
    latest_ms: Time
    clock_count: int
    """The number of members whose clocks the sender can read, including its own."""


class ClockReport(Extensible, frozen=True):
    """The sender's view of time. Its system clock is the heartbeat's `wall_ms`."""

    request: int
    """Changes when the sender needs new readings. The recipient then answers at once."""
    monotonic_ms: Annotated[int, Meta(lt=2**62)]
    """Bounded, because the recipient adds to it and must be able to encode the sum."""
    cluster_ms: Time | None
    """The sender's lower bound, if it knows the time."""
    echo: Echo | None
    estimate: Estimate | None = None
    """Absent while the sender sets its steady clock."""
