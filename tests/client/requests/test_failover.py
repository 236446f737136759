"""The failure of one real node costs an application no errors, and every increment counts exactly once.

tests/sim/system/test_failover.py adds Raft mode, a hot key, and bounds on the time.
"""

from harness.faulty_cluster import faulty_cluster

FAULTS = ("SIGKILL", "SIGSTOP", "hung disk", "partition")


async def test_every_task_continues_during_each_fault(tmp_path):
    async with faulty_cluster(tmp_path, "paxos", proxied=True) as cluster:
        for fault in FAULTS:
            outcome = await cluster.run(fault, keys=1000, phase_s=0.1, timeout=30)
            assert outcome.errors == [], fault
            for key, values in outcome.results.items():
                assert sorted(values) == list(range(1, outcome.final[key] + 1)), fault
