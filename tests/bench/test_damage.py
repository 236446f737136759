"""Real clusters survive damage at random places, and the trials that show this would notice if they did not."""

import contextlib
import json
import random
import signal
import sqlite3
import subprocess
import sys
from pathlib import Path

import pytest
from harness.processes import started
from harness.waiting import eventually

from bench.damage import endings, faults, layout, report
from bench.damage.load import KEYS, Expected
from bench.damage.trial import ONE, RUNNING, Damage, Result, Trial
from paxoskv.core.build import COMPILED
from paxoskv.storage.database import schema
from paxoskv.storage.journal import journal
from paxoskv.tools.local import launcher

REPOSITORY = Path(__file__).parents[2]
pytestmark = pytest.mark.skipif(sys.platform != "linux" or COMPILED, reason="the trials need /proc and a checkout")


def start(*options, **settings):
    command = [sys.executable, "-m", "bench.damage", *options]
    return started(command, cwd=REPOSITORY, stdout=subprocess.PIPE, stderr=subprocess.PIPE, **settings)


def test_damage_at_random_places_causes_no_wrong_answer_and_no_lost_write(tmp_path):
    with start("--trials", "4", "--jobs", "3", "--json", "--keep", str(tmp_path)) as trials:
        printed, progress = trials.communicate(timeout=900)
    results = json.loads(printed)
    assert len(results) == 8, progress
    for result in results:
        assert (result["wrong_answers"], result["lost_writes"], result["errors"]) == ([], [], []), result
        assert result["answers"] > (4 * len(KEYS) if result["has_recovered"] else 0), result
        assert (len(result["damage"]) == 1) == (result["kind"] == ONE), result
    assert any(each["ending"] != endings.HARMLESS for result in results for each in result["damage"])
    assert any(result["has_recovered"] for result in results)
    assert trials.returncode == 0


def list_processes(marker):
    """Return the processes that have inherited an environment variable."""
    found = []
    for path in Path("/proc").glob("[0-9]*/environ"):
        with contextlib.suppress(OSError):
            found += [path.parent.name] if marker.encode() in path.read_bytes() else []
    return found


def test_ctrl_c_prints_the_tables_and_leaves_no_process_and_no_file(tmp_path, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setenv("TMPDIR", str(tmp_path))
        with start("--jobs", "2") as trials:
            eventually(lambda: len(list(tmp_path.glob("*/*/node-*.log"))) == 6, timeout_s=120)
            assert len(list_processes(f"TMPDIR={tmp_path}")) > 6
            trials.send_signal(signal.SIGINT)
            printed, progress = trials.communicate(timeout=60)
    assert trials.returncode == 130, progress
    assert "Wrong answers" in printed
    eventually(lambda: not list_processes(f"TMPDIR={tmp_path}"))
    assert not list(tmp_path.iterdir())


class ForgetfulTrial(Trial):
    """Deletes a key behind the oracle's back, instead of damaging a node."""

    async def _damage(self, earlier):
        self.key = min(set(KEYS) - set(self._load._written))
        await self._kv.delete(self.key)


async def test_a_trial_notices_a_lost_write(tmp_path):
    trial = ForgetfulTrial(ONE, 1, tmp_path, launcher.free_base_port(3), 60)
    result = await trial.run()
    assert result.lost_writes
    assert all(text.startswith(f"{trial.key.decode()} is absent") for text in result.violations)


def test_the_oracle_admits_the_last_write_and_once_each_write_in_doubt():
    expected = Expected(b"new", 2, in_doubt=[b"late", None])
    answers = [
        (b"old", 1, False),
        (b"new", 3, False),
        (b"new", 2, True),
        (b"late", 4, True),
        (b"new", 2, False),
        (None, 0, True),
        (b"late", 4, False),
    ]
    assert [expected.admit(value, version) for value, version, _ in answers] == [each[2] for each in answers]


def read_rows(image):
    with contextlib.closing(sqlite3.connect(":memory:")) as connection:
        connection.deserialize(image[:18] + b"\1\1" + image[20:])
        assert connection.execute("PRAGMA integrity_check").fetchall() == [("ok",)]
        return dict(connection.execute("SELECT key, record FROM records"))


@pytest.fixture(scope="module")
def store(tmp_path_factory):
    """The parts and files of a closed database with overflow and free pages, and its files before some writes."""
    folder, rng = tmp_path_factory.mktemp("store"), random.Random(1)
    with (folder / layout.FILE_NAMES[layout.JOURNAL]).open("wb") as file:
        file.write(journal.Journal(journal.salt_of("disk"), -1, 1).head(b"", 0, 1).ljust(journal.BLOCK_BYTES, b"\0"))
    history = []
    for keys in (KEYS, KEYS[::7]):
        with contextlib.closing(sqlite3.connect(folder / "paxoskv.db", isolation_level=None)) as connection:
            connection.execute("PRAGMA synchronous = OFF")
            if not history:
                schema.create(connection, {"format": 1, "uuid": "disk", "trimmed": 0})
            connection.execute("BEGIN")
            rows = [(key, rng.randbytes(rng.choice((20, 20, 20, 300, 300, 9000)))) for key in keys]
            connection.executemany("INSERT OR REPLACE INTO records VALUES (?, 0, 0, x'', ?)", rows)
            connection.execute("DELETE FROM records WHERE key > ?", (KEYS[-30],))
            connection.execute("COMMIT")
        (folder / layout.FILE_NAMES[layout.WAL]).touch()
        history.append(layout.read_files(folder))
    return layout.find_parts(folder, history[1], is_running=False), history[1], history[0]


def test_the_bytes_outside_the_parts_in_use_do_not_matter(store):
    parts, files, _ = store
    image = files[layout.DATABASE]
    kept = bytearray(len(image))
    for offset, size, _, _ in parts[layout.DATABASE]:
        kept[offset : offset + size] = image[offset : offset + size]
    with contextlib.closing(sqlite3.connect(":memory:")) as connection:
        connection.deserialize(kept[:18] + b"\1\1" + kept[20:])
        assert dict(connection.execute("SELECT key, record FROM records")) == read_rows(image)
    payload = sum(len(key) * 2 + len(record) for key, record in read_rows(image).items())
    assert payload < sum(part.size for part in parts[layout.DATABASE]) < 1.03 * payload


@pytest.mark.parametrize("kind", faults.KINDS)
def test_faults_change_their_files_and_no_key_is_unreadable_on_two_nodes(store, kind):
    parts, files, earlier = store
    target, rows = faults.Target(kind, parts, files, earlier), read_rows(files[layout.DATABASE])
    for seed in range(3):
        unreadable = []
        for fault in faults.draw_disjoint([target] * 3, random.Random(seed)):
            image = bytearray(files[fault.file])
            for offset, data in fault.writes.items():
                assert image[offset : offset + len(data)] != data
                image[offset : offset + len(data)] = data
            if fault.file == layout.DATABASE and fault.keys:
                found = list_unreadable(image, rows)
                assert found <= fault.keys, fault.place
                unreadable += found
        assert unreadable
        assert len(unreadable) == len(set(unreadable))


def list_unreadable(image, rows):
    found = set(rows)
    with contextlib.closing(sqlite3.connect(":memory:")) as connection:
        connection.deserialize(image[:18] + b"\1\1" + image[20:])
        for key, record in rows.items():
            with contextlib.suppress(sqlite3.DatabaseError):
                if connection.execute("SELECT record FROM records WHERE key = ?", (key,)).fetchall() == [(record,)]:
                    found.remove(key)
    return found


def test_the_nodes_still_log_the_events_by_which_endings_are_told_apart():
    source = "".join(path.read_text() for path in (REPOSITORY / "paxoskv/server").rglob("*.py"))
    assert [event for event in endings.KNOWN_EVENTS if f'"{event}"' not in source] == []


def test_the_tables_count_a_cluster_that_serves_without_its_damaged_node_as_not_recovered():
    line = '2027-01-01T00:00:00.000Z error node=1 event="lost votes, the process ends" error="/a/node-1 lacks 3. Go."'
    ending = endings.read_ending(line, votes=False, is_refused=True)
    damage = Damage(1, RUNNING, faults.ZEROED, layout.JOURNAL, "block 3", 1, *ending)
    tables = report.render([Result(ONE, 7, damage=[damage], all_vote=False, unserved_keys=0)])
    assert "| 1 | 0 (0.0%) | 0 | 0 |" in tables
    assert "| Zeroed page, journal | 0 | 0 | 0 | 0 | 1 |" in tables
    assert "| needs a person: it refuses to start; DIRECTORY lacks N | 1 |" in tables
    assert "seeds 7" in tables
