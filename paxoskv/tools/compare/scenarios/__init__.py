"""The scenarios of `paxoskv compare`, in the order of the report."""

from typing import Final

from paxoskv.tools.compare.scenario import Scenario
from paxoskv.tools.compare.scenarios.failure import Failure
from paxoskv.tools.compare.scenarios.hot_key import HotKey
from paxoskv.tools.compare.scenarios.more_nodes import MoreNodes
from paxoskv.tools.compare.scenarios.throttled import Throttled
from paxoskv.tools.compare.scenarios.throughput import PublicClient, ServerCapacity
from paxoskv.tools.compare.scenarios.transfer import Transfer
from paxoskv.tools.compare.scenarios.wide_area import WideArea
from paxoskv.tools.compare.scenarios.workers import Workers

ALL: Final[dict[str, Scenario]] = {
    each.name: each
    for each in (
        PublicClient(),
        Workers(),
        ServerCapacity(),
        HotKey(),
        Transfer(),
        Failure(),
        Throttled(),
        WideArea(),
        MoreNodes(),
    )
}
