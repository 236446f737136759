"""The name under which the simulator's load trials import `Hedging`."""

from paxoskv.client.policy import Hedging

__all__ = ["Hedging"]
