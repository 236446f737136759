"""Runs the trial that a scenario names."""

from typing import Final

from paxoskv.sim.system.nodes import Cluster
from paxoskv.sim.system.trials import calls, damage, drift, load, moves, replication
from paxoskv.sim.system.trials.trial import Trial, TrialFailed

_TRIALS: Final = {
    "write-burst": calls.write_burst,
    "transact-burst": calls.transact_burst,
    "thin-client": calls.thin_client,
    "crawling-client": calls.crawling_client,
    "thin-peers": calls.thin_peers,
    "distant-client": calls.distant_client,
    "forgetful-nat": calls.forgetful_nat,
    "drifting-clock": drift.drifting_clock,
    "thin-move": moves.thin_move,
    "repeated-replacement": moves.repeated_replacement,
    "distant-replica": replication.distant_replica,
    "lost-successor": moves.lost_successor,
    "busy-fault": load.busy_fault,
    "overload": load.overload,
    "flipped-bits": damage.flipped_bits,
    "damaged-page": damage.damaged_page,
}


async def run_trial(cluster: Cluster) -> None:
    """Run the scenario's trial on a cluster that is serving, and fail the run if a check fails."""
    world = cluster.world
    world.marks[f"trial {world.scenario.trial}"] += 1
    try:
        await _TRIALS[world.scenario.trial](Trial(cluster))
    except TrialFailed as failure:
        world.fail(*failure.args)
