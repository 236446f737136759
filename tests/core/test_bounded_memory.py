"""State that is kept per key does not pile up when every key is new and the live data stays small."""

from paxoskv.core.retry import HEADER_BYTES, ID_BYTES, WriteIds
from paxoskv.core.scan import LocalPages
from paxoskv.paxos.records import Records

START_MS = 1_800_000_000_000


def write(ids, key, seconds):
    first = ids.issue(key, START_MS + 1000 * seconds)
    ids.acknowledge(key, first)
    return first


def test_a_client_drops_old_acknowledgements_and_keeps_recent_ones():
    ids = WriteIds(1)
    for second in range(1000):
        write(ids, b"%d" % second, second)
    kept = [second for second in range(1000) if ids.issue(b"%d" % second, START_MS + 1_000_000)[HEADER_BYTES:]]
    assert len(kept) <= 60 + 256
    assert kept[-50:] == list(range(950, 1000))


def test_one_timestamp_in_the_future_does_not_stop_the_dropping():
    ids = WriteIds(1)
    write(ids, b"future", 30_000)
    for second in range(1000):
        write(ids, b"%d" % second, second)
    assert not ids.issue(b"0", START_MS + 1_000_000)[HEADER_BYTES:]


def test_most_acknowledgements_are_sent_although_timestamps_alternate_between_two_clocks():
    ids = WriteIds(1)
    sent = [write(ids, b"%d" % (number % 5), 70 * (number % 2))[HEADER_BYTES:] for number in range(2000)]
    assert sum(map(bool, sent)) > 1900


def test_a_key_that_is_written_regularly_loses_no_acknowledgement():
    ids = WriteIds(1)
    previous = write(ids, b"regular", 0)
    for second in range(1, 1000):
        write(ids, b"%d" % second, second)
        if second % 30 == 0:
            acknowledged, previous = previous[:ID_BYTES], write(ids, b"regular", second)
            assert previous[HEADER_BYTES:] == acknowledged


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
