"""Test the service on real nodes and in the simulator. The tests are plain functions, so they need no async plugin."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress

from httpx import ASGITransport, AsyncClient
from service import create_app

from paxoskv import ConditionFailed, OutcomeUnknown
from paxoskv.testing import Cluster, simulate


@asynccontextmanager
async def instance() -> AsyncIterator[AsyncClient]:
    """Run one instance of the service in this process."""
    app = create_app(summary_interval=0.5)
    async with app.router.lifespan_context(app), AsyncClient(transport=ASGITransport(app), base_url="http://x") as http:
        yield http


async def order(http: AsyncClient, order_id: str, count: int = 1) -> int:
    """Order tea, repeat the request while the store fails, and return the status."""
    while True:
        response = await http.put(f"/orders/{order_id}", json={"item": "tea", "count": count})
        if response.status_code not in (503, 504):
            return response.status_code
        await asyncio.sleep(int(response.headers["Retry-After"]))


async def wait_for_summary(http: AsyncClient, sold: int) -> None:
    """Wait until the background job has counted this many units."""
    async with asyncio.timeout(30):
        while (await http.get("/summary")).json() != {"sold": sold}:  # noqa: ASYNC110
            await asyncio.sleep(0.1)


def test_orders_on_real_nodes(paxoskv_cluster: Cluster) -> None:
    async def scenario() -> None:
        async with instance() as http, paxoskv_cluster.connect() as kv:
            await kv.put("stock/tea", 3)
            assert [await order(http, name) for name in "aab"] == [200, 200, 200]
            assert await order(http, "a", count=2) == 409
            assert await order(http, "c", count=-1) == await order(http, "c" * 2000) == 422
            paxoskv_cluster.kill(1)
            assert [await order(http, name) for name in "cd"] == [200, 409]
            first = (await http.get("/orders", params={"size": 2})).json()
            last = (await http.get("/orders", params={"size": 2, "start": first["next"]})).json()
            assert (list(first["orders"]), list(last["orders"]), last["next"]) == (["a", "b"], ["c"], None)
            await wait_for_summary(http, 3)

    asyncio.run(scenario())


def test_repeated_orders_reserve_once_under_random_faults() -> None:
    async def scenario(cluster: Cluster) -> None:
        async with instance() as one, instance() as two, cluster.connect(timeout=120) as kv:
            while not await kv.get("stock/tea"):  # The long timeout outlasts the faults, but a write's result may not.
                with suppress(OutcomeUnknown, ConditionFailed):
                    await kv.put("stock/tea", 10, if_version=0)
            for name in "abcdef":
                assert list(await asyncio.gather(order(one, name), order(two, name))) == [200, 200]
            cluster.heal()
            assert (await kv.get("stock/tea")).value == b"4"
            await wait_for_summary(one, 6)

    simulate(scenario, seeds=5)


def test_the_summary_outlasts_an_outage_and_its_leader() -> None:
    async def scenario(cluster: Cluster) -> None:
        async with cluster.connect() as kv, instance() as leader:
            await kv.put("stock/tea", 2)
            cluster.kill(1, 2)
            assert (await leader.get("/orders")).status_code == 503
            await asyncio.sleep(10)  # Longer than a term's TTL.
            cluster.heal()
            assert await order(leader, "a") == 200
            await wait_for_summary(leader, 1)
        async with instance() as successor:
            assert await order(successor, "b") == 200
            await wait_for_summary(successor, 2)

    simulate(scenario, seeds=1, faults=False)
