"""Batching of concurrent page reads into one SQL statement."""

import asyncio
import sqlite3
from collections.abc import Iterator, Sequence
from typing import Any

import pytest

from paxoskv.storage.database.listing import Listing


class Table:
    """A table with the keys 0 to 99. Reads complete once `answers` is set."""

    def __init__(self) -> None:
        self.database = sqlite3.connect(":memory:")
        self.database.execute("CREATE TABLE records (key, crc, head, record)")
        self.database.executemany("INSERT INTO records VALUES (?, 0, x'', x'')", [(bytes([n]),) for n in range(100)])
        self.statements = 0
        self.answers = asyncio.Event()
        self._listing = Listing(self._read)

    async def _read(self, sql: str, parameters: Sequence[Any]) -> list[Any]:
        self.statements += 1
        rows = self.database.execute(sql, parameters).fetchall()
        await self.answers.wait()
        return rows

    async def _keys(self, start: int, count: int) -> list[int]:
        return [key[0] for key in (await self._listing.rows(bytes([start]), count)).keys]

    async def ask(self, start: int, count: int) -> asyncio.Task[list[int]]:
        task = asyncio.create_task(self._keys(start, count))
        await asyncio.sleep(0)
        return task


@pytest.fixture
def table() -> Iterator[Table]:
    made = Table()
    yield made
    made.database.close()


async def test_each_caller_gets_its_own_page_of_a_batch(table: Table) -> None:
    wanted = [(5 * number, number % 7 + 1) for number in range(21)]
    tasks = [await table.ask(*each) for each in wanted]
    table.answers.set()
    assert await asyncio.gather(*tasks) == [list(range(start, min(start + count, 100))) for start, count in wanted]
    assert table.statements == 3  # Batches of 1, 16 and 4 pages.


async def test_long_pages_are_not_batched(table: Table) -> None:
    tasks = [await table.ask(0, 1000) for _ in range(3)]
    table.answers.set()
    await asyncio.gather(*tasks)
    assert table.statements == 3


async def test_a_page_is_read_after_it_was_requested(table: Table) -> None:
    first = await table.ask(0, 1)
    table.database.execute("DELETE FROM records WHERE key = x'00'")
    second = await table.ask(0, 1)
    table.answers.set()
    assert await asyncio.gather(first, second) == [[0], [1]]


async def test_a_batch_survives_cancellation_of_its_first_caller(table: Table) -> None:
    first, cancelled, *others = [await table.ask(start, 1) for start in range(4)]
    cancelled.cancel()
    table.answers.set()
    assert await asyncio.gather(first, *others) == [[0], [2], [3]]


async def test_a_failure_reaches_every_caller(table: Table) -> None:
    first, *others = [await table.ask(start, 1) for start in range(3)]
    table.database.execute("DROP TABLE records")
    table.answers.set()
    assert await first == [0]
    for task in others:
        with pytest.raises(sqlite3.OperationalError):
            await task
