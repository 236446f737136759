import io

import pytest

from paxoskv.backup import file, versions
from paxoskv.core.errors import OutOfLimits, StorageError
from paxoskv.core.limits import VALUE_BYTES_CEILING
from paxoskv.core.system_keys import USERS_KEY

HEADER = file.Header("source", "paxos", 1)
ENTRIES = [(b"\0", b"", 1, 0), (b"a", b"\xff\n", 2**63 - 1, 2**63 - 1)]


def encode(entries):
    stream = io.BytesIO()
    writer = file.Writer(stream, HEADER)
    writer.add(entries)
    writer.finish(0)
    return stream.getvalue()


def decode(data):
    return [entry for block in file.Reader(io.BytesIO(data), "x").blocks() for entry in block]


def test_empty_many_and_largest_entries_round_trip():
    many = [(b"b%05d" % number, b"v", number, 0) for number in range(3000)]
    largest = (b"c" * 65_536, bytes(VALUE_BYTES_CEILING), 1, 0)
    for entries in ([], [*ENTRIES, *many, largest]):
        assert decode(encode(entries)) == entries


def test_users_are_left_out():
    assert decode(encode([*ENTRIES, (USERS_KEY, b"hashes", 1, 0)])) == ENTRIES


def test_every_truncation_and_flipped_bit_is_refused():
    data = encode(ENTRIES)
    for at in range(len(data)):
        with pytest.raises(StorageError, match="truncated"):
            decode(data[:at])
        for bit in range(8):
            with pytest.raises(StorageError):
                decode(data[:at] + bytes([data[at] ^ 1 << bit]) + data[at + 1 :])


@pytest.mark.parametrize(
    ("data", "message"),
    [(b"{}", "not a paxoskv backup"), (file.MAGIC + b"\3", "format 3"), (encode([]) * 2, "follows the trailer")],
    ids=["foreign", "newer", "concatenated"],
)
def test_a_refusal_names_its_cause(data, message):
    with pytest.raises(StorageError, match=message):
        decode(data)


def test_an_interrupted_write_keeps_the_previous_file(tmp_path):
    path = tmp_path / "backup"
    with file.replace_atomically(path) as stream:
        stream.write(b"old")
    with pytest.raises(KeyboardInterrupt), file.replace_atomically(path):
        raise KeyboardInterrupt
    assert list(tmp_path.iterdir()) == [path]
    assert (path.read_bytes(), path.stat().st_mode & 0o777) == (b"old", 0o600)


def test_five_generations_of_day_old_backups_stay_exact_as_doubles():
    floor = 0
    for _ in range(5):
        floor = versions.choose_version_floor(floor, 86_400_000)
    assert 5 * versions.MARGIN < floor < 2**53


def test_the_version_floor_rises_with_age_and_stays_within_63_bits():
    assert versions.choose_version_floor(7, 1) > versions.choose_version_floor(7, -(10**12)) == 7 + versions.MARGIN
    assert versions.choose_version_floor(7, 50 * 365 * 86_400_000) < 2**63
    with pytest.raises(OutOfLimits):
        versions.choose_version_floor(2**63 - 1, 0)


def test_a_backup_is_dated_by_the_cluster_time_if_any_node_knows_it():
    statuses = [{"up": False}, {"clock": {"time_ms": None}}, {"clock": {"time_ms": 5000}}]
    assert versions.current_time_ms(statuses) == 5000
    assert versions.current_time_ms(statuses[:2]) > 1_700_000_000_000
