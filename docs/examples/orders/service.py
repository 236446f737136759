"""An order service on paxoskv. Set PAXOSKV_ENDPOINTS, and run `uvicorn --factory service:create_app`."""

import asyncio
import logging
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from typing import Annotated

from fastapi import FastAPI, HTTPException, Query, Request
from fastapi.responses import JSONResponse
from pydantic import PositiveInt

import paxoskv

log = logging.getLogger(__name__)


@dataclass
class Order:
    item: str
    count: PositiveInt


@dataclass
class Page:
    orders: dict[str, Order]
    next: str | None


async def summarize(kv: paxoskv.Client, orders: paxoskv.View[Order], interval: float) -> None:
    """Store the number of units sold at intervals, whenever this instance is the leader."""
    election = kv.election("leaders/summary", ttl=5)
    while True:
        term = await election.campaign()  # Waits through an outage.
        try:
            while term.held:
                try:
                    sold = sum([found.value.count async for found in orders.scan()])
                    await kv.atomic().check_lock(term).put("sold", sold).commit()  # Fails for a deposed leader.
                except paxoskv.PaxosKVError as error:
                    log.warning("the summary failed, and will run again: %s", error)
                await term.wait_lost(timeout=interval)
        finally:
            await election.resign()


def create_app(summary_interval: float = 60) -> FastAPI:
    """Create one instance of the service, with a client of its own."""
    kv = paxoskv.connect(timeout=2)  # The first call connects.
    orders = kv.view("orders/", paxoskv.JsonCodec(Order))
    stock = kv.view("stock/", paxoskv.JsonCodec(int))

    @asynccontextmanager
    async def lifespan(app: FastAPI) -> AsyncIterator[None]:
        try:  # Unlike `async with kv`, this lets the service start during an outage.
            async with asyncio.TaskGroup() as tasks:
                job = tasks.create_task(summarize(kv, orders, summary_interval))
                yield
                job.cancel()
        finally:
            await kv.close()

    app = FastAPI(lifespan=lifespan)

    @app.exception_handler(paxoskv.PaxosKVError)
    async def store_failed(request: Request, error: paxoskv.PaxosKVError) -> JSONResponse:
        """Answer 503 if nothing changed, and 504 if that is unknown. Every request here is safe to repeat."""
        if error.retryable or not error.definite:
            return JSONResponse({"detail": error.code}, 503 if error.definite else 504, {"Retry-After": "1"})
        if isinstance(error, paxoskv.OutOfLimits):
            return JSONResponse({"detail": str(error)}, 422)
        raise error

    @app.put("/orders/{order_id}")
    async def place_order(order_id: str, order: Order) -> Order:
        """Reserve stock and record the order. The caller chooses the id, so a repeat changes nothing."""

        async def reserve(tx: paxoskv.Transaction) -> Order:
            if (earlier := await orders.within(tx).get(order_id)) is not None:
                if earlier != order:
                    raise HTTPException(409, "another order has this id")
                return earlier
            left = await stock.within(tx).get(order.item) or 0
            if left < order.count:
                raise HTTPException(409, "out of stock")
            stock.within(tx).put(order.item, left - order.count)
            orders.within(tx).put(order_id, order)
            return order

        return await kv.transact(reserve, keys=[orders.key(order_id), stock.key(order.item)])

    @app.get("/orders")
    async def list_orders(start: str | None = None, size: Annotated[int, Query(ge=1, le=100)] = 20) -> Page:
        """List orders by id. Pass a page's `next` as `start` to get the following page."""
        found = [item async for item in orders.scan(start=start, limit=size + 1)]
        return Page({item.key: item.value for item in found[:size]}, found[size].key if len(found) > size else None)

    @app.get("/summary")
    async def summary() -> dict[str, int]:
        """Return the number of units sold, as of the latest summary."""
        return {"sold": int((await kv.get("sold")).value or 0)}

    return app
