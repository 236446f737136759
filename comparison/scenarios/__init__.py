"""The scenarios of `paxoskv compare`, and further ones that take longer or need root."""

from typing import Final

from comparison.scenarios import host_faults
from comparison.scenarios.bytes import Bytes
from comparison.scenarios.hung_disk import FailureWithHungDisk
from comparison.scenarios.large_values import LargeValues
from comparison.scenarios.open_loop import Jitter, OfferedLoad
from comparison.scenarios.processes import ClientProcesses
from comparison.scenarios.recovery import Recovery
from comparison.scenarios.slow_replica import SlowReplica
from comparison.scenarios.workloads import Workloads
from comparison.scenarios.ycsb import Ycsb
from paxoskv.tools.compare import scenarios

_FURTHER: Final = (
    ClientProcesses(),
    Workloads(),
    LargeValues(),
    FailureWithHungDisk(),
    Ycsb(),
    OfferedLoad(),
    Jitter(),
    SlowReplica(),
    Bytes(),
    Recovery(),
    *host_faults.SCENARIOS,
)
ALL: Final = scenarios.ALL | {each.name: each for each in _FURTHER}
