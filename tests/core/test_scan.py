"""The building blocks of scans: the key index, local pages and the page builder."""

from collections.abc import Callable

import pytest
from hypothesis import given
from hypothesis import strategies as st

from paxoskv.core import operations
from paxoskv.core.engine import Scan
from paxoskv.core.limits import Capacity
from paxoskv.core.operations import Operation
from paxoskv.core.results import Result
from paxoskv.core.scan import InternalReply, KeyOrder, LocalPages, PageBuilder, ScanOperation, after, prefix_end
from paxoskv.paxos.records import Record, Records

keys = st.binary(min_size=1, max_size=3)


@given(st.lists(keys), st.lists(keys), keys, st.none() | keys, st.integers(1, 5))
def test_the_key_index_matches_a_full_sort(
    first: list[bytes], later: list[bytes], start: bytes, end: bytes | None, count: int
) -> None:
    order = KeyOrder(first, Capacity().run_keys)
    for key in later[::2]:
        order.add(key)
    while not order.advance():
        pass
    known = {*first, *later[::2]}
    for more in (later[1::2], []):
        expected = sorted(key for key in known if key >= start and (end is None or key < end))[:count]
        assert order.first(start, end, count) == expected
        for key in more:
            order.add(key)
            known.add(key)


def test_a_large_key_index_is_sorted_in_several_iterations() -> None:
    names = [b"%06d" % (number * 7919 % 50_000) for number in range(50_000)]
    order = KeyOrder(names, Capacity().run_keys)
    iterations = 1
    while not order.advance():
        iterations += 1
    assert iterations > 3
    assert order.first(b"0", None, 60_000) == sorted(names)


@given(st.binary(max_size=3), st.binary(max_size=4))
def test_prefix_end_bounds_exactly_the_keys_with_the_prefix(prefix: bytes, key: bytes) -> None:
    end = prefix_end(prefix)
    inside = key >= prefix and (end is None or key < end)
    assert inside == key.startswith(prefix)


@given(keys, keys)
def test_after_returns_the_immediate_successor(key: bytes, other: bytes) -> None:
    assert (other > key) == (other >= after(key))


def test_a_full_page_ends_and_returns_the_next_start_key() -> None:
    """This holds for known values and for those whose size is unknown until they are read."""
    answered: list[Result] = []
    asked: list[Operation] = []
    operation = ScanOperation(b"", None)
    large = bytes(100)
    keys = [(b"a", (large, 1, 0)), (b"b", None), (b"c", (large, 1, 0)), (b"d", (large, 1, 0))]
    builder = PageBuilder(operation, keys, None, 250, asked.append, lambda _, result: answered.append(result))
    builder.advance()
    [get] = asked
    assert isinstance(get.reply, InternalReply)
    get.reply.answered(get, Result(operations.OK, large, 1))
    assert [result.status for result in answered] == [operations.OK]
    assert [item.key for item in operation.items] == [b"a", b"b"]
    assert operation.following == b"c"


def assemble(values: list[bytes], keys_only: bool) -> tuple[ScanOperation, list[int]]:
    """Build a 10,000-byte page that needs a get per key. Return it and the numbers of concurrent gets."""
    operation = ScanOperation(b"", None, keys_only)
    asked: list[Operation] = []
    PageBuilder(
        operation, [(bytes([n]), None) for n in range(len(values))], None, 10_000, asked.append, lambda *_: None
    ).advance()
    concurrency = []
    while gets := asked[:]:
        asked.clear()
        concurrency.append(len(gets))
        for get in gets:
            assert isinstance(get.reply, InternalReply)
            get.reply.answered(get, Result(operations.OK, values[get.key[0]], 1))
    return operation, concurrency


def test_a_page_fetches_few_large_values() -> None:
    operation, concurrency = assemble([bytes(20_000)] * 200, False)
    assert (concurrency, len(operation.items), operation.following) == ([4], 1, b"\1")


def test_a_keys_only_page_fetches_a_bounded_number_of_values_and_discards_them() -> None:
    """Otherwise a lagging node could hold 700 MB of values for 600 keys, and miss the deadline."""
    operation, concurrency = assemble([bytes(20_000)] * 200, True)
    assert (concurrency, operation.following) == ([4, 16], bytes([20]))
    assert [item.value for item in operation.items] == [None] * 20


def test_the_read_window_grows_for_small_values_and_the_page_is_cut_after_large_ones() -> None:
    """A page with 64 values of 4 MiB would exceed a client's frame limit."""
    operation, concurrency = assemble([b"small"] * 90 + [bytes(20_000)] * 100, False)
    assert concurrency == [4, 16, 64, 64]
    assert (len(operation.items), operation.following) == (91, bytes([91]))


def save_all(records: Records) -> None:
    records.begin_checkpoint()
    while saved := records.checkpoint_slice(1024):
        records.flushed([key for key, _ in saved])


def test_the_key_index_stays_bounded_under_continuous_scans() -> None:
    """The key index must be rebuilt even if some page is always in flight."""
    records = Records(1 << 20)
    asked: list[Scan] = []
    before: list[Scan] = []
    pages = LocalPages(records, asked.append)
    found = 0

    def count_page(keys: list[bytes], blobs: dict[bytes, bytes], following: bytes | None) -> None:
        nonlocal found
        found += 1

    for number in range(3000):
        pages.page(b"", None, count_page, number * 0.001)
        for new in range(20):
            records.mark_dirty(records.add(Record(b"%08d" % (number * 20 + new))))
        if number % 50 == 0:
            save_all(records)
        # Answer the previous round's request, so that pages always overlap.
        for scan in before:
            pages.scanned(scan.number, [], b"\0")
        while pages.has_work:
            pages.advance()
        before, asked[:] = asked[:], []
    assert found > 2500
    assert records.order is not None
    assert records.order.size < 40_000


def test_short_pages_request_only_heads_while_their_records_are_resident() -> None:
    records = Records(1 << 20)
    records.add(Record(b"a"))
    asked: list[Scan] = []
    pages = LocalPages(records, asked.append)
    found: list[tuple[list[bytes], dict[bytes, bytes]]] = []

    def heads_asked_for(stored: bytes, limit: int | None = 5) -> list[bool]:
        records.order = None  # Forget the earlier listings.
        pages.page(b"", None, lambda keys, blobs, _: found.append((keys, blobs)), 1.0, limit)
        heads = []
        while asked:
            scan = asked.pop()
            heads.append(scan.heads)
            pages.scanned(scan.number, [(stored, b"head" if scan.heads else b"whole")], None)
            pages.advance()
        return heads

    assert [heads_asked_for(b"a"), heads_asked_for(b"a", None), heads_asked_for(b"a")] == [[False], [False], [True]]
    assert found[-1] == ([b"a"], {})
    assert [heads_asked_for(b"b"), heads_asked_for(b"b")] == [[True, False], [False]]
    assert found[-2:] == [([b"b"], {b"b": b"whole"})] * 2


@pytest.mark.parametrize("limit", [None, 1000])
@pytest.mark.parametrize("is_awaited", [True, False])
def test_a_long_page_of_resident_keys_is_read_from_storage_once_if_a_client_waits_for_it(limit, is_awaited):
    records, asked, found = Records(1 << 20), [], []
    pages = LocalPages(records, asked.append, Capacity(page_keys=3))
    for key in (b"a", b"c", b"d"):
        records.add(Record(key))

    def request(start):
        pages.page(start, b"z", lambda keys, _, rest: found.append((keys, rest)), 1.0, limit, is_awaited=is_awaited)

    request(b"")
    pages.advance()
    pages.scanned(asked.pop().number, [(b"a", b"A"), (b"c", b"C"), (b"d", b"D")], None)
    pages.advance()
    records.mark_dirty(records.add(Record(b"b")))
    request(b"")
    request(b"c\0")
    pages.advance()
    assert (len(found), pages.has_work) == ((2, True) if is_awaited else (1, False)), "one full page per iteration"
    pages.advance()
    assert len(asked) == (0 if is_awaited else 2)
    assert found[1:] == ([([b"a", b"b", b"c"], b"c\0"), ([b"d"], None)] if is_awaited else [])


def test_a_record_saved_and_evicted_before_the_request_comes_from_the_stored_page() -> None:
    """Evicted keys must not cost one read each in later scans.

    A key saved while the page is in flight is still read, because storage may have returned an older record.
    """
    records = Records(1)
    asked: list[Scan] = []
    pages = LocalPages(records, asked.append)
    found: list[tuple[list[bytes], dict[bytes, bytes]]] = []

    def scan(meanwhile: Callable[[], None]) -> None:
        pages.page(b"", None, lambda keys, blobs, _: found.append((keys, blobs)), 1.0)
        scan = asked.pop()
        meanwhile()
        pages.scanned(scan.number, [(b"a", b"A"), (b"b", b"B")], None)
        pages.advance()

    def save() -> None:
        save_all(records)
        records.evict()
        records.evict()
        assert not records.resident

    records.mark_dirty(records.add(Record(b"a")))
    scan(save)
    scan(lambda: None)
    assert found == [([b"a", b"b"], {b"b": b"B"}), ([b"a", b"b"], {b"a": b"A", b"b": b"B"})]


def test_page_requests_to_a_hung_disk_are_bounded() -> None:
    asked: list[Scan] = []
    pages = LocalPages(Records(1 << 20), asked.append)
    for _ in range(100_000):
        pages.page(b"", None, lambda *_: None, 1.0)
    assert len(asked) <= 1024


def test_pages_beyond_the_storage_concurrency_limit_are_queued() -> None:
    """Dropping them would fail 976 of 2,000 concurrent scans as if the disk were hung."""
    asked: list[Scan] = []
    pages = LocalPages(Records(1 << 20), asked.append)
    found: list[int] = []
    for number in range(5000):
        pages.page(b"", None, lambda *_, number=number: found.append(number), 1.0)
    while asked:
        in_flight, asked[:] = asked[:], []
        for scan in in_flight:
            pages.scanned(scan.number, [], None)
        pages.advance()
    assert found == [*range(5000)]


def page_keys(pages: LocalPages, asked: list[Scan], now: float) -> list[bytes]:
    """Return the keys of one page when storage is empty."""
    found: list[bytes] = []
    pages.page(b"", None, lambda keys, *_: found.extend(keys), now)
    pages.scanned(asked.pop().number, [], None)
    for _ in range(3):
        pages.advance()
    return found


def test_the_key_index_is_dropped_a_minute_after_the_last_scan() -> None:
    """Otherwise one scan would make every later write update the index."""
    records = Records(1 << 20)
    asked: list[Scan] = []
    pages = LocalPages(records, asked.append)
    records.mark_dirty(records.add(Record(b"a")))
    for begin in (100.0, 150.0):
        assert page_keys(pages, asked, begin) == [b"a"]
        pages.tick(begin + 59.0)
        assert records.order is not None
    pages.tick(211.0)
    assert records.order is None
    records.mark_dirty(records.add(Record(b"b")))
    assert page_keys(pages, asked, 300.0) == [b"a", b"b"]


def test_the_key_index_is_dropped_early_once_most_of_its_keys_are_saved() -> None:
    """Otherwise it would hold every key written in the minute after a scan, regardless of the cache limit."""
    records = Records(1 << 20)
    asked: list[Scan] = []
    pages = LocalPages(records, asked.append)
    assert page_keys(pages, asked, 100.0) == []
    for number in range(40_000):
        records.mark_dirty(records.add(Record(b"%08d" % number)))
    pages.tick(101.0)
    assert records.order is not None
    save_all(records)
    pages.tick(102.0)
    assert records.order is None


def test_the_key_index_is_kept_while_a_page_needs_it() -> None:
    """Storage may take over a minute to answer, and its answer then waits for `advance`."""
    records = Records(1 << 20)
    asked: list[Scan] = []
    pages = LocalPages(records, asked.append)
    records.mark_dirty(records.add(Record(b"a")))
    found: list[bytes] = []
    pages.page(b"", None, lambda keys, *_: found.extend(keys), 100.0)
    pages.tick(200.0)
    pages.scanned(asked.pop().number, [], None)
    pages.tick(300.0)
    for _ in range(3):
        pages.advance()
        pages.tick(400.0)
    assert found == [b"a"]
    assert records.order is None


def test_a_repeatedly_written_key_is_indexed_once() -> None:
    """The index is kept while pages overlap, so it must not grow with every write."""
    order = KeyOrder([b"b"], Capacity().run_keys)
    while not order.advance():
        pass
    for _ in range(1000):
        for key in (b"a", b"c"):
            order.add(key)
        assert order.first(b"", None, 10) == [b"a", b"b", b"c"]
    assert order.size == 3
