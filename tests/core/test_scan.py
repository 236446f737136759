"""The parts that scans are made of."""

from collections.abc import Callable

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
def test_an_order_answers_what_sorting_everything_would(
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


def test_a_large_order_is_sorted_in_several_iterations() -> None:
    names = [b"%06d" % (number * 7919 % 50_000) for number in range(50_000)]
    order = KeyOrder(names, Capacity().run_keys)
    iterations = 1
    while not order.advance():
        iterations += 1
    assert iterations > 3
    assert order.first(b"0", None, 60_000) == sorted(names)


@given(st.binary(max_size=3), st.binary(max_size=4))
def test_a_prefix_ends_where_the_first_key_beyond_it_is(prefix: bytes, key: bytes) -> None:
    end = prefix_end(prefix)
    inside = key >= prefix and (end is None or key < end)
    assert inside == key.startswith(prefix)


@given(keys, keys)
def test_nothing_is_between_a_key_and_the_one_after_it(key: bytes, other: bytes) -> None:
    assert (other > key) == (other >= after(key))


def test_a_page_ends_once_it_is_full_and_says_where_the_next_one_begins() -> None:
    """This holds for known values and for those whose size is unknown until they are read."""
    answered: list[Result] = []
    asked: list[Operation] = []
    operation = ScanOperation(b"", None)
    large = bytes(100)
    keys = [(b"a", (large, 1, 0)), (b"b", None), (b"c", (large, 1, 0)), (b"d", (large, 1, 0))]
    assembly = PageBuilder(operation, keys, None, 250, asked.append, lambda _, result: answered.append(result))
    assembly.advance()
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
    together = []
    while gets := asked[:]:
        asked.clear()
        together.append(len(gets))
        for get in gets:
            assert isinstance(get.reply, InternalReply)
            get.reply.answered(get, Result(operations.OK, values[get.key[0]], 1))
    return operation, together


def test_a_page_fetches_few_large_values() -> None:
    operation, together = assemble([bytes(20_000)] * 200, False)
    assert (together, len(operation.items), operation.following) == ([4], 1, b"\1")


def test_a_page_of_keys_fetches_some_more_and_keeps_none() -> None:
    """A node that was behind held all of them: 700 MB for 600 keys, and no answer in time."""
    operation, together = assemble([bytes(20_000)] * 200, True)
    assert (together, operation.following) == ([4, 16], bytes([20]))
    assert [item.value for item in operation.items] == [None] * 20


def test_a_page_fetches_more_and_more_small_values_and_keeps_its_size_where_large_ones_follow() -> None:
    """With 64 values of 4 MiB it was more than a client takes in a frame."""
    operation, together = assemble([b"small"] * 90 + [bytes(20_000)] * 100, False)
    assert together == [4, 16, 64, 64]
    assert (len(operation.items), operation.following) == (91, bytes([91]))


def save_all(records: Records) -> None:
    records.begin_checkpoint()
    while saved := records.checkpoint_slice(1024):
        records.flushed([key for key, _ in saved])


def test_the_order_stays_bounded_under_continuous_scans() -> None:
    """The key order must be rebuilt even if some page is always in flight."""
    records = Records(1 << 20)
    asked: list[Scan] = []
    before: list[Scan] = []
    pages = LocalPages(records, asked.append)
    found = 0

    def note(keys: list[bytes], blobs: dict[bytes, bytes], following: bytes | None) -> None:
        nonlocal found
        found += 1

    for number in range(3000):
        pages.page(b"", None, note, number * 0.001)
        for new in range(20):
            records.mark_dirty(records.add(Record(b"%08d" % (number * 20 + new))))
        if number % 50 == 0:
            save_all(records)
        # Answer the previous round's request, so that pages always overlap.
        for scan in before:
            pages.scanned(scan.number, [], b"\0")
        while pages.ready:
            pages.advance()
        before, asked[:] = asked[:], []
    assert found > 2500
    assert records.order is not None
    assert records.order.size < 40_000


def test_storage_reads_no_values_while_short_pages_turn_out_to_be_in_memory() -> None:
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


def test_what_was_saved_and_left_memory_before_a_page_began_is_taken_from_storage() -> None:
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


def test_pages_of_a_disk_that_hangs_do_not_pile_up() -> None:
    asked: list[Scan] = []
    pages = LocalPages(Records(1 << 20), asked.append)
    for _ in range(100_000):
        pages.page(b"", None, lambda *_: None, 1.0)
    assert len(asked) <= 1024


def test_pages_beyond_the_storage_concurrency_limit_are_queued() -> None:
    """They never came, as if the disk hung: of 2,000 clients that scanned at once, 976 were told that it did."""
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


def finds(pages: LocalPages, asked: list[Scan], now: float) -> list[bytes]:
    """What a page has of a storage that has nothing."""
    found: list[bytes] = []
    pages.page(b"", None, lambda keys, *_: found.extend(keys), now)
    pages.scanned(asked.pop().number, [], None)
    for _ in range(3):
        pages.advance()
    return found


def test_the_order_is_forgotten_a_minute_after_the_last_scan() -> None:
    """Every write of a node that was scanned once would go on being noted in it."""
    records = Records(1 << 20)
    asked: list[Scan] = []
    pages = LocalPages(records, asked.append)
    records.mark_dirty(records.add(Record(b"a")))
    for begin in (100.0, 150.0):
        assert finds(pages, asked, begin) == [b"a"]
        pages.tick(begin + 59.0)
        assert records.order is not None
    pages.tick(211.0)
    assert records.order is None
    records.mark_dirty(records.add(Record(b"b")))
    assert finds(pages, asked, 300.0) == [b"a", b"b"]


def test_and_sooner_where_many_keys_were_written_and_saved_since() -> None:
    """After one scan a node kept every key of the next minute, whatever its cache was allowed."""
    records = Records(1 << 20)
    asked: list[Scan] = []
    pages = LocalPages(records, asked.append)
    assert finds(pages, asked, 100.0) == []
    for number in range(40_000):
        records.mark_dirty(records.add(Record(b"%08d" % number)))
    pages.tick(101.0)
    assert records.order is not None
    save_all(records)
    pages.tick(102.0)
    assert records.order is None


def test_the_order_is_not_forgotten_under_a_page_that_needs_it() -> None:
    """A disk that takes a minute is asked all the same, and a page that it has answered is not made at once."""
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


def test_a_key_that_is_written_again_and_again_is_kept_once() -> None:
    """While pages overlap, an order lives on; it grew with every write."""
    order = KeyOrder([b"b"], Capacity().run_keys)
    while not order.advance():
        pass
    for _ in range(1000):
        for key in (b"a", b"c"):
            order.add(key)
        assert order.first(b"", None, 10) == [b"a", b"b", b"c"]
    assert order.size == 3
