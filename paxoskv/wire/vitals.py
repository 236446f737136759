"""The part of a heartbeat that lets any node report on the whole cluster. Consensus does not depend on it."""

from typing import Annotated

from msgspec import Meta, Struct


class Vitals(Struct):
    """A node's disk state and recent load. None means that the node does not report the figure."""

    disk: Annotated[str, Meta(pattern=r"\A[a-z]{1,16}\Z")] = "ok"
    keys: int | None = None
    requests_per_s: float | None = None
    p50_ms: float | None = None
    p99_ms: float | None = None
