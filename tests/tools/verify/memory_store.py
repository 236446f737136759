"""A correct in-memory stand-in for the client, and variants with one fault each."""

import asyncio
import itertools

from paxoskv import Entry, OutcomeUnknown, Unavailable
from paxoskv.client.results import ActionResult


async def let_others_run():
    await asyncio.sleep(0)


class Builder:
    def __init__(self, store):
        self.store, self.actions = store, []

    def get(self, key):
        self.actions.append(("get", key, None))

    def put(self, key, value):
        self.actions.append(("put", key, value))

    def append(self, key, suffix):
        self.actions.append(("append", key, suffix))

    async def commit(self, timeout=None):
        return await self.store.commit(self.actions)


class Workspace(Builder):
    def __init__(self, store):
        super().__init__(store)
        self.reads = {}

    async def get(self, key):
        await let_others_run()
        return self.reads.setdefault(key, self.store.values.get(key))


class Store:
    def __init__(self):
        self.values = {}

    async def __aenter__(self):
        return self

    async def __aexit__(self, *error):
        pass

    async def close(self):
        pass

    async def status(self):
        return [{"mode": "paxos", "up": True}]

    async def delete_prefix(self, prefix):
        self.values = {key: value for key, value in self.values.items() if not key.startswith(prefix)}

    def apply(self, kind, key, argument):
        if kind != "get":
            self.values[key] = (self.values.get(key, b"") if kind == "append" else b"") + argument
        return ActionResult(self.values.get(key), 0)

    async def commit(self, actions):
        """Take effect before suspending, so that `transact` validates and commits in one step."""
        results = [self.apply(*action) for action in actions]
        await let_others_run()
        return results

    def atomic(self):
        return Builder(self)

    async def append(self, key, suffix, timeout):
        await self.commit([("append", key, suffix)])

    async def get(self, key, timeout):
        return (await self.snapshot([key], timeout))[0]

    async def snapshot(self, keys, timeout):
        await let_others_run()
        return [Entry(self.values.get(key), 0) for key in keys]

    def is_valid(self, reads):
        return all(self.values.get(key) == value for key, value in reads.items())

    async def transact(self, function, keys, timeout):
        while True:
            await function(workspace := Workspace(self))
            if self.is_valid(workspace.reads):
                return await workspace.commit()


class WritesOneByOne(Store):
    async def commit(self, actions):
        return [(await Store.commit(self, [action]))[0] for action in actions]


class SkipsValidation(Store):
    def is_valid(self, reads):
        return True


class ReadsOneByOne(Store):
    async def snapshot(self, keys, timeout):
        return [(await Store.snapshot(self, [key], timeout))[0] for key in keys]


class DamagesValues(Store):
    async def snapshot(self, keys, timeout):
        return [Entry(b"\xff" + (entry.value or b""), 0) for entry in await super().snapshot(keys, timeout)]


class Unreliable(Store):
    """Of every nine commits after the first, it refuses one, drops one, and applies one but raises `late_error`."""

    late_error = OutcomeUnknown

    def __init__(self):
        super().__init__()
        self.commits = itertools.count()

    async def commit(self, actions):
        turn = next(self.commits) % 9
        if turn in (2, 4):
            raise (Unavailable if turn == 2 else OutcomeUnknown)("no majority")
        results = await super().commit(actions)
        if turn == 6:
            raise self.late_error("no majority")
        return results


class DeniesItsWrites(Unreliable):
    late_error = Unavailable


class RefusesAlmostEverything(Store):
    def __init__(self):
        super().__init__()
        self.commits = itertools.count()

    async def commit(self, actions):
        if next(self.commits) > 5:
            raise Unavailable("no majority")
        return await super().commit(actions)
