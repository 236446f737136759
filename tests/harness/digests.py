"""A digest of a simulation run."""

import hashlib

from paxoskv.sim.engine.configuration import draw
from paxoskv.sim.engine.simulation import Simulation
from paxoskv.sim.engine.trace import Trace


def digest(seed: int, mode: str) -> str:
    """Hash a simulation's trace: every frame, commit, crash, call and reply."""
    hashed = hashlib.sha256()
    Simulation(draw(seed, mode, operations=100), Trace(lambda line: hashed.update(line.encode()))).run()
    return hashed.hexdigest()
