"""Two-key transactions for the load through the Python client, and the total that transfers must preserve."""

import itertools
import random
from collections.abc import Awaitable
from typing import Final

from paxoskv.client.client import Client, connect
from paxoskv.client.transactions.workspace import BlockingTransaction
from paxoskv.core.errors import NotAnInteger
from paxoskv.core.transaction import KEYS_MAX
from paxoskv.tools.load.keys import Keys
from paxoskv.tools.load.plan import Plan

AMOUNT_MAX: Final = 100
"""Amounts vary, so that two lost updates are unlikely to cancel out. Balances may be negative."""
_TOTAL_TIMEOUT_S: Final = 30.0


def transfer(kv: Client, source: bytes, target: bytes, amount: int) -> Awaitable[None]:
    """Read both balances, and write the computed ones."""

    def move(tx: BlockingTransaction) -> None:
        tx.put(source, b"%d" % (_balance_of(tx.get(source)) - amount))
        tx.put(target, b"%d" % (_balance_of(tx.get(target)) + amount))

    return kv.transact(move, keys=(source, target))


async def read_total(plan: Plan) -> int:
    """Return the sum of all balances. Raises PaxosKVError."""
    names, total = iter(Keys(plan, random.Random(plan.seed)).names), 0
    async with connect(plan.endpoints, timeout=_TOTAL_TIMEOUT_S) as kv:
        while batch := list(itertools.islice(names, KEYS_MAX)):
            total += sum(_balance_of(entry.value) for entry in await kv.snapshot(batch))
    return total


def _balance_of(value: bytes | None) -> int:
    try:
        return int(value or 0)
    except ValueError:
        raise NotAnInteger("an account's value is not an integer; use another prefix", value) from None
