"""State that is kept per key does not pile up when every key is new and the live data stays small."""

from paxoskv.core.retry import HEADER_BYTES, ID_BYTES, SettledIds
from paxoskv.core.scan import LocalPages
from paxoskv.paxos.records import Records

COPY, ID = bytes(HEADER_BYTES), b"i" * ID_BYTES


def test_a_node_drops_old_settled_ids_and_keeps_recent_ones():
    settled = SettledIds()
    for second in range(1000):
        settled.add([(b"%d" % second, ID)], second)
    kept = [second for second in range(1000) if settled.attach(b"%d" % second, COPY) == COPY + ID]
    assert len(kept) <= 60
    assert kept[-30:] == list(range(970, 1000))


def test_settled_ids_are_limited_by_the_size_of_their_keys():
    settled, keys = SettledIds(), [b"%065536d" % number for number in range(500)]
    for key in keys:
        settled.add([(key, ID)], 0)
    assert 8 << 20 <= sum([len(key) for key in keys if settled.attach(key, COPY) != COPY]) <= 16 << 20


def test_the_scan_index_forgets_keys_that_have_been_saved():
    records, scans, largest = Records(1 << 20, 0), [], 0
    pages = LocalPages(records, scans.append)
    for second in range(100):
        pages.page(b"", None, lambda *_: None, second)
        pages.scanned(scans.pop().number, [], None)
        pages.advance()
        for number in range(100):
            records.mark_dirty(records.admit(b"%d/%d" % (second, number), None))
        largest = max(largest, records.order.size)
        records.begin_checkpoint()
        records.flushed([key for key, _ in records.checkpoint_slice(100)])
        pages.tick(second)
    assert largest < 2500
