"""The sidecar's memory limit and the manual's table follow the gateway's budgets."""

import re

import yaml
from harness.deployment import DEPLOY

from paxoskv.core.limits import Capacity
from paxoskv.frontends.redis import connection, script_cache
from paxoskv.frontends.redis.atomic import executor, worker
from paxoskv.frontends.redis.commands import transactions
from paxoskv.runtime import partial_requests

MIB = 1024 * 1024
BUDGETS = {
    "Redis input that is not parsed yet": connection._ALL_UNPARSED_BYTES_MAX,
    "Requests that have arrived only in part": partial_requests.BYTES_MAX,
    "Commands in open `MULTI` blocks": transactions._ALL_BYTES_MAX,
    "Scripts and transactions that wait or run": executor._QUEUED_BYTES_MAX,
    "Values of operations in flight": Capacity().operation_bytes,
    # `OutputBudget` disconnects clients at one and a half times its limit.
    "Replies that callers have not read": Capacity().answer_bytes * 3 // 2,
    "Cached scripts": script_cache._BYTES_MAX,
    "The process that runs scripts": worker._ADDRESS_SPACE_BYTES,
}
MANIFEST = yaml.safe_load((DEPLOY / "kubernetes-gateway.yaml").read_text())
RESOURCES = MANIFEST["spec"]["template"]["spec"]["initContainers"][0]["resources"]
GUIDE = (DEPLOY.parent / "docs/guides/any-language.md").read_text()


def bytes_of(quantity: str) -> int:
    return int(quantity[:-2]) * {"Mi": MIB, "Gi": 1024 * MIB}[quantity[-2:]]


def test_the_sidecars_limit_covers_all_budgets_at_once():
    """The request stands for the idle process, and an eighth of the budgets for copies and the allocator's waste."""
    needed = bytes_of(RESOURCES["requests"]["memory"]) + sum(BUDGETS.values()) * 9 // 8
    assert needed <= bytes_of(RESOURCES["limits"]["memory"]) < needed + 1024 * MIB


def test_the_manual_states_the_budgets_and_the_sidecars_memory():
    section = GUIDE.partition("### Size its memory")[2].partition("\n#")[0]
    rows = re.findall(r"^\| (.+?) \| ([\d,]+) MiB \|", section, re.MULTILINE)
    stated = {name: int(size.replace(",", "")) * MIB for name, size in rows}
    assert stated == BUDGETS | {"All budgets": sum(BUDGETS.values())}
    assert f"requests `{RESOURCES['requests']['memory']}`" in section
    assert f"limit of `{RESOURCES['limits']['memory']}`" in section
