"""`isolate_clients` finds the one unfenced lock in a program that has many other keys with a TTL."""

import asyncio
import contextlib
from dataclasses import dataclass

import pytest

import paxoskv
from paxoskv.testing import simulate

LEDGERS = ("stock", "orders", "audit")


@dataclass
class Shop:
    """Each worker adds its name to three ledgers, each under its own lock. Two of the locks are nested."""

    unfenced: str | None
    """The ledger that is written without a check of its lock."""
    steps: tuple[str, ...] = ("log_in", "browse", "order", "browse", "audit")
    ttls: tuple[float, ...] = (10, 10, 10)
    """The TTLs of the locks, in the order of `LEDGERS`."""
    ledger_ttl: float | None = None
    workers: str = "abc"

    async def log_in(self, kv, name):
        await kv.put(f"sessions/{name}", "token", ttl=300)
        await kv.put(f"seen/{name}", "today")
        await kv.put(f"nonces/{name}", "1", if_version=0, ttl=2)

    async def browse(self, kv, name):
        if (await kv.get(f"cache/{name}")).value is None:
            await kv.put(f"cache/{name}", "page", ttl=5)
        await kv.put("cache/prices", "list", ttl=60)
        await kv.incr("views")

    async def order(self, kv, name):
        async with self.locked(kv, "stock") as outer:
            await kv.put(f"progress/{name}", "ordering")
            async with self.locked(kv, "orders") as inner:
                await self.add_name(kv, inner, "orders", name)
            await self.add_name(kv, outer, "stock", name)

    async def audit(self, kv, name):
        async with self.locked(kv, "audit") as lock:
            await self.add_name(kv, lock, "audit", name)
            await kv.put(f"progress/{name}", "audited")

    @contextlib.asynccontextmanager
    async def locked(self, kv, ledger):
        lock = kv.lock(f"locks/{ledger}", ttl=self.ttls[LEDGERS.index(ledger)])
        await lock.acquire()
        try:
            yield lock
        finally:
            await lock.release()

    async def add_name(self, kv, lock, ledger, name):
        names = ((await kv.get(ledger)).value or b"") + name.encode()
        if ledger == self.unfenced:
            await kv.put(ledger, names, ttl=self.ledger_ttl)
        else:
            await kv.atomic().check_lock(lock).put(ledger, names, ttl=self.ledger_ttl).commit()

    async def work(self, kv, name):
        lease = kv.lease()
        with contextlib.suppress(paxoskv.PaxosKVError):
            await lease.put(f"workers/{name}", "up")
        for step in self.steps:
            while True:
                with contextlib.suppress(paxoskv.PaxosKVError):
                    await getattr(self, step)(kv, name)
                    break

    async def run(self, cluster):
        async with contextlib.AsyncExitStack() as stack:
            clients = [await stack.enter_async_context(cluster.connect(timeout=30)) for _ in self.workers]
            await asyncio.gather(*map(self.work, clients, self.workers, strict=False))
            cluster.heal()
            for ledger in LEDGERS:
                assert set((await clients[0].get(ledger)).value.decode()) == set(self.workers), "an update is lost"


@pytest.mark.parametrize(
    "shop",
    [
        Shop("stock"),
        Shop("orders", ttls=(10, 3, 3)),
        Shop("audit", ttls=(3, 3, 3), workers="ab"),
        Shop("stock", steps=("audit", "log_in", "order", "browse"), ledger_ttl=3600),
    ],
    ids=["outer lock", "inner lock", "last lock", "data with a TTL"],
)
def test_the_default_seeds_find_the_one_unfenced_lock(shop):
    # Of the 20 default seeds, these aim at a read-modify-write. Another may find the bug by chance, with a write that
    # is delayed after its lock has expired, and then names only the keys that the client still holds.
    seeds = [seed for seed in range(20) if seed % 5 in (0, 2)]
    with pytest.raises(AssertionError, match="an update is lost") as failure:
        simulate(shop.run, isolate_clients=True, seeds=seeds)
    failure.match(f"delays a write of '{shop.unfenced}' by the holder of .*'locks/{shop.unfenced}'")


def test_the_fenced_program_passes_a_seed_of_each_kind():
    simulate(Shop(None).run, isolate_clients=True, seeds=5)


def delayed_writes(action, seeds):
    """Run `action(kv)` once for each seed, and return the events that report a delayed write."""
    events = []

    async def scenario(cluster):
        async with cluster.connect(timeout=30) as kv:
            with contextlib.suppress(paxoskv.PaxosKVError):
                await action(kv)
        events.extend([line for line in cluster.logs().splitlines() if "delays a write" in line])

    simulate(scenario, isolate_clients=True, seeds=seeds)
    return "\n".join(events)


@pytest.mark.parametrize("is_built_in", [True, False])
def test_a_lease_whose_first_put_is_unconditional_is_aimed_at(is_built_in):
    async def action(kv):
        await (kv.lease(3).put("leader", "me") if is_built_in else kv.put("leader", "me", ttl=3))
        await kv.get("plan")
        await kv.put("plan", "mine")

    assert "'plan' by the holder of 'leader'" in delayed_writes(action, [0, 2, 5, 7])


def test_a_transaction_without_a_condition_is_aimed_at():
    async def action(kv):
        await kv.lock("lock").acquire()
        await kv.get("plan")
        await kv.atomic().put("log", "planned").put("plan", "mine").commit()

    assert "'plan' by the holder of 'lock'" in delayed_writes(action, [0, 2, 5, 7])


@pytest.mark.parametrize(("key", "work_s"), [("plan", 0), ("lock", 2)], ids=["write without a read", "renewal"])
def test_some_seeds_aim_at_any_write_by_a_holder(key, work_s):
    async def action(kv):
        await kv.lock("lock", ttl=3).acquire()
        await (asyncio.sleep(work_s) if work_s else kv.put("plan", "mine"))

    assert f"'{key}' by the holder of 'lock'" in delayed_writes(action, [4, 9, 14, 19])


@pytest.mark.filterwarnings("ignore:no run had a random fault")
def test_a_key_that_no_fault_can_outlast_is_not_a_lock():
    async def action(kv):
        await kv.put("session", "token", if_version=0, ttl=12)
        await kv.get("plan")
        await kv.put("plan", "mine")

    assert not delayed_writes(action, [0, 2, 4, 5, 7, 9])
