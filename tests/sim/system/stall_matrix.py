"""Each feature against each way in which one node can fail, in Paxos mode.

To print the slowest durations, run `python -m sim.system.stall_matrix --help` in `tests/`.
"""

import asyncio

import click
from harness.features import FEATURES, slowest_s

from sim.system.node_failures import FAILURES
from sim.system.scripted import run

# Long enough for peers to give up on the node, for clients to try it again, and for a flapping link to fail twice.
FAULT_S = 2.5
# Not a divisor of any heartbeat's or fault's period, so that steps meet each of their phases.
REST_S = 0.07


def measure_cell(feature, failure, node, schedule=0):
    """Return the slowest duration. Each `schedule` has other network delays, and another moment for the fault."""
    results, tasks = [], []

    async def script(stage, kv):
        async def fail():
            if schedule:
                # The first schedule's fault precedes a step. The others strike while its messages are in flight.
                await asyncio.sleep(0.008 * rng.random())
            await FAILURES[failure](stage, stage.server(node))

        async def begin_fault():
            tasks.append(asyncio.create_task(fail()))

        rng = stage.world.network.rng
        rng.seed(schedule)
        await asyncio.sleep(0.1 * rng.random())
        results.append(await slowest_s(feature, stage.connect, begin_fault, FAULT_S, REST_S))

    run(script)
    return results[0]


@click.command()
@click.option("--feature", "features", type=click.Choice(FEATURES), multiple=True, help="Default: all features.")
@click.option("--failure", "failures", type=click.Choice(FAILURES), multiple=True, help="Default: all failures.")
@click.option("--node", "nodes", type=click.IntRange(1, 3), multiple=True, default=[1], help="The node that fails.")
@click.option("--schedules", default=1, help="Runs of each cell for each node.")
def main(features, failures, nodes, schedules):
    """Print the slowest duration of each run, in milliseconds of virtual time."""
    for feature in features or FEATURES:
        for failure in failures or FAILURES:
            runs = [measure_cell(feature, failure, node, schedule) for node in nodes for schedule in range(schedules)]
            click.echo(f"{feature:14}{failure:18}" + "".join(f"{1000 * seconds:6.0f}" for seconds in runs))


if __name__ == "__main__":
    main()
