"""The whole-system simulator: real nodes, clients and operator commands, in one process and in virtual time.

    simulation     the phases of a run
    scenario       the parameters drawn from a seed; `seeds` applies overrides and shrinks a failure
    faults, commands                              the nemesis and the operator
    clients, redis_client, coordination, expiry   the workloads, each with its own checks
    transactions   the workloads and checks of transactions
    recovery       the check that service returns
    history        the record of calls, and its checks
    world, nodes   the shared state of a run, and the machines that run nodes
    loop, network, disk                           the simulated operating system

docs/internals/system-simulation.md describes the faults and checks.
"""
