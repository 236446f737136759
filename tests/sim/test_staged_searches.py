"""The engine simulator's invariants hold when moves are staged (M16). By itself, it begins them as joint maps."""

from paxoskv.sim.engine.configuration import add_moves, draw
from paxoskv.sim.engine.moves import Moves
from paxoskv.sim.engine.simulation import Simulation


def search(monkeypatch, seeds):
    """Return how many staged moves became joint."""
    draw_change, activated = Moves._draw_change, 0

    def draw_staged(moves, current):
        joint = draw_change(moves, current)
        return joint.stage_move() if joint.move.joining else joint

    monkeypatch.setattr(Moves, "_draw_change", draw_staged)
    for seed in seeds:
        simulation = Simulation(add_moves(draw(seed, operations=60)))
        assert simulation.run().failure is None
        moving = [each for each in simulation._moves._maps.values() if each.move]
        activated += sum(0 < each.move.staged_at < each.epoch for each in moving)
    return activated


def test_random_runs_with_staged_moves_violate_no_property(monkeypatch):
    assert search(monkeypatch, range(4))
