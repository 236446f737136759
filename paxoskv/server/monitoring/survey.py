"""Collects the status of every member, starting from any endpoints."""

import asyncio
from collections.abc import Awaitable, Callable

from paxoskv.core.errors import BadRequest
from paxoskv.server.monitoring.health import Status, member_addresses

Ask = Callable[[str], Awaitable[list[Status]]]
"""Returns the status of each of some comma-separated addresses, within a timeout."""


async def ask_other_members(known: list[Status], ask: Ask) -> list[Status]:
    """Return the status of the members that `known` does not cover."""
    answers = [status for status in known if status["up"]]
    if not answers:
        return []
    tried = {status["address"] for status in known}
    answered = {status["node"] for status in answers}
    missing = {
        address: node
        for node, address in member_addresses(answers).items()
        if address and address not in tried and node not in answered
    }

    async def ask_member(address: str, node: int) -> Status:
        try:
            [status] = await ask(address)
        except BadRequest as error:
            return {"address": address, "up": False, "error": f"{address}: {error}"}
        if status["up"] and not _is_same_cluster(status, answers[0]):
            return {"address": address, "up": False, "error": f"{address}: another cluster answers, not node {node}"}
        return status

    return await asyncio.gather(*[ask_member(address, node) for address, node in missing.items()])


def _is_same_cluster(one: Status, other: Status) -> bool:
    return one["cluster"] == other["cluster"] and len({one.get("cluster_id"), other.get("cluster_id")} - {None}) < 2
