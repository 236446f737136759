"""The scenarios of `paxoskv compare`, in the order of the report."""

from typing import Final

from paxoskv.compare.scenario import Scenario
from paxoskv.compare.scenarios.failure import Failure
from paxoskv.compare.scenarios.hot_key import HotKey
from paxoskv.compare.scenarios.more_nodes import MoreNodes
from paxoskv.compare.scenarios.throughput import PublicClient, ServerCapacity
from paxoskv.compare.scenarios.wide_area import WideArea

ALL: Final[dict[str, Scenario]] = {
    each.name: each for each in (PublicClient(), ServerCapacity(), HotKey(), Failure(), WideArea(), MoreNodes())
}
