"""The whole-system simulator: real nodes, clients and operator commands, in one process and in virtual time.

    simulation            the phases of a run
    scenario, seeds       the parameters drawn from a seed, and overrides of them
    faults, commands      the nemesis and the operator
    spikes                load beyond the capacity, and the check that the cluster recovers from it
    clients, borrower     the workload of the native client, and its stand-in for a blocking caller
    redis_client, lockers, leases, watchers, expiry, pipelines, transactions/
                          the other workloads, each with its own checks
    trials/               runs without random faults, in which every call must succeed
    recovery              the check that service returns
    history               the record of calls, and its checks
    branches              the rare branches that random seeds must reach
    world, nodes          the shared state of a run, and the machines that run nodes
    loop, network, disk   the simulated operating system

docs/internals/system-simulation.md describes the faults and checks.
"""
