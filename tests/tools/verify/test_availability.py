"""The longest time without a success, by fault."""

import time

from paxoskv.tools.verify.availability import SEVERAL, availability
from paxoskv.tools.verify.clients import ClientLog
from paxoskv.tools.verify.nemesis import Incident

BEGAN = time.monotonic() - 100
ENDED = BEGAN + 100


def log(node: int, *successes: float) -> ClientLog:
    return ClientLog(node, list(successes))


def incident(kind: str, node: int, start: float, finish: float | None) -> Incident:
    return Incident(kind, "", (node,), BEGAN + start, None if finish is None else BEGAN + finish)


def test_clients_of_the_faulty_node_are_counted_separately() -> None:
    found = availability(
        [incident("kill", 2, 10, 12)],
        [log(1, 9.9, 10.5, 11, 12.5), log(2, 9.9, 13.4), log(3, *[n / 10 for n in range(200)])],
        BEGAN,
        ENDED,
    )["kill"]
    assert found.incidents == 1
    # A gap runs from the fault's start or the last success to the next success, even one after the fault has ended.
    assert round(found.others_gap_s, 3) == 1.5
    assert round(found.own_gap_s, 3) == 3.4


def test_gaps_outside_a_fault_are_not_attributed_to_it() -> None:
    found = availability([incident("pause", 1, 50, 51)], [log(2, 1, 49.9, 50.2, 50.9, 51.1, 80)], BEGAN, ENDED)["pause"]
    assert round(found.others_gap_s, 3) == 0.7


def test_a_client_that_never_succeeds_again_counts_until_the_end_of_the_fault() -> None:
    found = availability([incident("partition", 1, 10, 14)], [log(1, 9, 10)], BEGAN, ENDED)["partition"]
    assert round(found.own_gap_s, 3) == 4.0


def test_each_kind_reports_its_longest_gap() -> None:
    found = availability(
        [incident("kill", 1, 10, 11), incident("kill", 1, 20, 21), incident("clock", 2, 30, 31)],
        [log(2, *range(20), 20.1, 23.1, *range(24, 40))],
        BEGAN,
        ENDED,
    )
    assert found["kill"].incidents == 2
    assert round(found["kill"].others_gap_s, 3) == 3.0
    assert round(found["clock"].own_gap_s, 3) == 1.0


def test_overlapping_faults_are_reported_separately() -> None:
    found = availability(
        [incident("kill", 1, 10, 14), incident("pause", 2, 11, 13)],
        [log(3, 9.9, 10.1, 10.9, 13.2, 13.3, 14.05), log(2, 9.9, 10.2, 10.8, 13.9, 14.1)],
        BEGAN,
        ENDED,
    )
    assert round(found["kill"].others_gap_s, 3) == 0.8
    assert found["pause"].others_gap_s == found["pause"].own_gap_s == 0
    assert found[SEVERAL].incidents == 2
    assert (round(found[SEVERAL].others_gap_s, 3), round(found[SEVERAL].own_gap_s, 3)) == (2.3, 3.1)


def test_the_time_after_the_load_is_not_an_outage() -> None:
    found = availability([incident("kill", 1, 98, 130)], [log(1, 98, 99, 99.5)], BEGAN, ENDED)["kill"]
    assert round(found.own_gap_s, 3) == 1.0


def test_waiting_for_the_rate_limit_is_not_an_outage() -> None:
    client = ClientLog(1, [9, 12.1, 17], failures=[5, 15.2], resumed={9: 12, 12.1: 15, 17: 25})
    found = availability([incident("kill", 1, 10, 20)], [client], BEGAN, ENDED)["kill"]
    assert (round(found.own_gap_s, 3), found.succeeded, found.failed) == (2.0, 2, 1)
