"""The part of a heartbeat from which nodes estimate the cluster time (`server.peers.cluster_time`). Times are in ms."""

from typing import Annotated

from msgspec import Meta

from paxoskv.wire.handshake import Extensible


class Echo(Extensible, frozen=True):
    """Refers to the last heartbeat that the sender received from the recipient."""

    request: int
    """That heartbeat's `request`."""
    monotonic_ms: int
    """Its `monotonic_ms` plus the time that the sender has held it. The echo was not sent before this."""


class ClockReport(Extensible, frozen=True):
    """The sender's view of time. Its system clock is the heartbeat's `wall_ms`."""

    request: int
    """Changes when the sender needs new readings. The recipient then answers at once."""
    monotonic_ms: int
    cluster_ms: Annotated[int, Meta(ge=0, lt=2**48)] | None
    """The cluster time, if the sender knows it."""
    echo: Echo | None
