"""An explanation that relies on a read says what the read saw."""

import io
import json
import re

from paxoskv.check import check, read


def explain(*calls):
    """The sentence about these calls, without their clients and times."""
    lines = [
        json.dumps({"client": client, "key": "k", "kind": kind, "start": start, "finish": finish, **fields})
        for client, (start, finish, kind, fields) in enumerate(calls)
    ]
    [violation] = check(read(io.BytesIO("\n".join(lines).encode()))).violations
    return re.sub(r"( by client)? \d \(.*?\)", "", violation.sentence)


def test_a_read_that_orders_overlapping_writes_is_shown_with_its_value():
    assert explain(
        (1, 3, "put", {"value": "old"}),
        (2, 4, "put", {"value": "new"}),
        (5, 6, "get", {"result": "new"}),
        (7, 8, "get", {"result": "old"}),
    ) == (
        'Client read "old", which "new" had already overwritten: before the read began, put "new" succeeded. '
        'The order of the two values is known: put "old" succeeded before get began, and that call saw "new".'
    )


def test_a_stale_read_names_both_values_if_versions_or_a_cas_order_the_writes():
    assert explain(
        (1, 2, "put", {"value": "0-0", "version": 1}),
        (3, 4, "put", {"value": "0-1", "version": 2}),
        (5, 6, "get", {"result": "0-0", "version": 1}),
    ).startswith('Client read "0-0" at version 1, which "0-1" had already overwritten: ')
    assert (
        explain(
            (1, 2, "put", {"value": "0-0"}),
            (3, 4, "cas", {"expected": "0-0", "value": "0-1"}),
            (5, 6, "get", {"result": "0-0"}),
        )
        == 'Client read "0-0", which "0-1" had already overwritten: before the read began, '
        'cas "0-0" to "0-1" succeeded.'
    )


def test_a_read_of_a_value_that_was_written_last_is_not_called_stale():
    read = (7, 8, "get", {"result": "b"})
    cas = (5, 6, "cas", {"expected": "a", "value": "b"})
    assert explain((1, 2, "put", {"value": "a"}), (3, 4, "put", {"value": "x"}), cas, read).startswith(
        'Cas "a" to "b" succeeded, but before it began put "x" succeeded.'
    )
    assert explain((1, 2, "cas", {"expected": "b", "value": "c"}), (3, 4, "put", {"value": "b"}), read) == (
        'Put "b" succeeded, but before it began cas "b" to "c" succeeded, which is possible only after that write.'
    )
    assert explain(
        (1, 2, "put", {"value": "c", "version": 2}),
        (3, 4, "put", {"value": "b", "version": 1}),
        (7, 8, "get", {"result": "b", "version": 1}),
    ).startswith('Put "b" succeeded, creating version 1, although it began after put "c" had created version 2')


def test_a_read_that_proves_an_unanswered_or_unordered_write_stays_in_the_explanation():
    assert explain(
        (0, 1, "cas", {"expected": None, "value": "a"}),
        (2, 3, "put", {"value": "b"}),
        (4, None, "cas", {"expected": "a", "value": "c"}),
        (5, 6, "get", {"result": "c"}),
    ).startswith('Get returned "c", but before it began put "b" succeeded')
    assert explain(
        (0, 1, "put", {"value": "b", "version": 2}),
        (2, None, "put", {"value": "a"}),
        (4, 5, "get", {"result": "a", "version": 1}),
    ).endswith("and versions only increase.")
    assert explain(
        (0, 2, "append", {"value": "a", "result": 1}),
        (4, 10, "append", {"value": "c", "result": 1}),
        (5, 7, "append", {"value": "d", "result": 2}),
        (7, 9, "get", {"result": "cd"}),
    ).startswith('Get returned "cd"')


def test_the_stale_read_is_blamed_although_a_correct_read_follows_it():
    assert explain(
        (1, 2, "put", {"value": "old"}),
        (3, 4, "put", {"value": "new"}),
        (5, 6, "get", {"result": "old"}),
        (7, 8, "get", {"result": "new"}),
    ) == (
        'Client read "old", which "new" had already overwritten: before the read began, put "new" succeeded. '
        'The order of the two values is known: put "old" succeeded before put "new" began.'
    )


def test_writes_that_do_not_overlap_need_no_read():
    assert explain(
        (1, 2, "put", {"value": "old"}), (3, 4, "put", {"value": "new"}), (5, 6, "get", {"result": "old"})
    ).endswith('The order of the two values is known: put "old" succeeded before put "new" began.')


def test_a_read_that_shows_a_replacement_is_followed_by_its_writer():
    assert 'get returned "new", a newer value written by ' in explain(
        (1, 9, "cas", {"expected": None, "value": "new"}),
        (3, 4, "get", {"result": "new"}),
        (5, 6, "get", {"result": None}),
        (7, 8, "get", {"result": "new"}),
    )


def test_a_late_read_of_the_initial_state_is_blamed_although_another_read_starts_later():
    assert explain(
        (0, 1, "put", {"value": "a"}), (2, 10, "get", {"result": None}), (5, 6, "get", {"result": "a"})
    ).endswith('but before it began put "a" succeeded, and the key was absent only before the first write.')
