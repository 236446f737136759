"""The scenario that compares two-key transactions."""

from unittest.mock import Mock

import pytest

from comparison.systems import ALL
from paxoskv.tools.compare.load import LoadFailed
from paxoskv.tools.compare.scenario import Pace
from paxoskv.tools.compare.scenarios.transfer import Transfer


def trial_on(system, total):
    return Mock(pace=Pace(), system=Mock(lacks=ALL[system].lacks, drive=Mock(return_value={"total": total})))


def test_systems_without_transactions_are_left_out():
    assert {name for name in ALL if Transfer().why_unfit(ALL[name])} == {
        "zookeeper",
        "gryadka",
        "leaderless-gateway-compiled",
        "pysyncobj",
        "redis",
        "redis-py",
    }


def test_etcd_gets_the_same_loads_except_increments():
    loads = {}
    for system in ("raft", "etcd"):
        Transfer().run(trial := trial_on(system, {"correct": True}))
        loads[system] = [call.args[0] for call in trial.system.drive.call_args_list]
    assert loads["etcd"] == [load for load in loads["raft"] if load.op != "incr"]
    assert ["--transaction" in load.options() for load in loads["etcd"]] == [True] * 4


@pytest.mark.parametrize("correct", [False, None])
def test_a_changed_or_unreadable_total_fails_the_trial_and_records_nothing(correct):
    trial = trial_on("raft", {"correct": correct})
    with pytest.raises(LoadFailed, match="total of all balances"):
        Transfer().run(trial)
    trial.record.assert_not_called()
