"""A write's digest stays with its result, wherever that is stored (R18)."""

from harness.rules import Rules

from paxoskv.core import receipts, retry
from paxoskv.core.guard_operations import Receipt, Release
from paxoskv.core.limits import Limits, Retention
from paxoskv.core.operations import ABORTED, OK
from paxoskv.core.result_table import FirstCopies, ResultTable
from paxoskv.core.results import Result
from paxoskv.core.retry import ID_REUSED, WriteIds, with_digest
from paxoskv.raft.retries import RESULT_LOST, Retries

FIRST = WriteIds(0).issue(1)
OWN, RIVAL = with_digest(FIRST, b"own"), with_digest(FIRST, b"rival")
DONE = Result(OK, None, 2**62, 2**42)
rules = Rules()


def test_a_copy_or_an_entry_without_a_digest_matches_any():
    for stored, asked in [(FIRST, OWN), (OWN, retry.as_resend(FIRST))]:
        table = ResultTable()
        table.record(stored, DONE)
        assert ResultTable(table.encode()).check(asked, 1) == DONE
    assert FirstCopies(1, Retention()).record(table.encode(), FIRST, DONE)[1] == 0


@rules.catches("R18", "lost in a chain", "core.retry:next_id", "[end:]", "[end:HEADER_BYTES]")
@rules.catches("R18", "chain not followed", "core.result_table:ResultTable.lookup", "return later", "pass")
def test_a_receipt_behind_a_rivals_abort_goes_only_to_its_own_write():
    table = ResultTable()
    table.record(RIVAL, Result(ABORTED, None, 0))
    receipts.store(table, Release(1, None, receipts=(Receipt(OWN, True, b"outcome"),)))
    assert table.check(retry.next_id(RIVAL), 1) == ID_REUSED
    assert table.check(OWN, 1).value == b"outcome"


@rules.catches("R15", "ages from its ids", "core.result_table:ResultTable.last_used_at", "self.stamps", "()")
def test_a_table_keeps_200_late_results_and_they_do_not_raise_its_time_floor():
    table, ids = ResultTable(), WriteIds(0)
    for _ in range(300):
        table.record(with_digest(ids.issue(1), b""), DONE)
    table = ResultTable(table.trim_and_encode(60_000, Retention()))
    assert len(table.stamps) == len(table.results) >= 200
    assert (table.last_used_at(60_000), table.highest_timestamp()) == (60_000, 1)
    assert not ResultTable(table.trim_and_encode(30_000, Retention())).results, "the stamps are from a fast clock"


@rules.catches("R18", "not in the base", "raft.retries:Retries.encode", "any(digests)", "False")
def test_a_raft_base_saves_no_result_without_its_digest():
    retries, ids = Retries(Retention().entries), WriteIds(0)
    copies = [with_digest(ids.issue(1), b"%d" % number) for number in range(Retention().entries)]
    for version, copy in enumerate(copies, 1):
        assert retries.check(b"k", copy, version, 1) is None
        retries.record(b"k", copy, version, DONE)
    assert 64 * len(retries.encode()) < Limits(value_bytes_max=1).frame_bytes_max
    retries.restore(retries.encode())

    def check(copy):
        return retries.check(b"k", copy, retries.version + 1, 1)

    answers = {(check(copy), check(with_digest(copy, b"rival"))) for copy in copies}
    assert answers == {(RESULT_LOST, RESULT_LOST), (DONE, retry.DIGEST_MISMATCH)}


test_mutant = rules.mutant_test()
