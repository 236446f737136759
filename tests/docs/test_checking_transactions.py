"""The examples in the guide to checking transactions behave as described."""

import contextlib
import io
import os

import psycopg
import pytest
from check.transactions.postgres import temporary_cluster
from harness.examples import assert_shown, invoke, run_pytest, transcript
from harness.manual import example

from paxoskv.check import TransactionRecorder, check_transactions, read_transactions

GUIDE = "docs/guides/check-transactions.md"


def test_the_commands_and_the_library_example_print_what_the_guide_shows(tmp_path, capsys):
    (tmp_path / "skew.edn").write_text(example(GUIDE, ":f :txn"))
    with contextlib.chdir(tmp_path):
        for command, shown in transcript(example(GUIDE, "$ paxoskv check skew.edn")):
            assert_shown(shown, invoke(command, codes=[1 if "NOT" in shown else 0]))
        exec(example(GUIDE, "write_html("), {})
    assert capsys.readouterr().out.startswith("G2-item ['T1 precedes T2")


def test_the_json_lines_example_is_valid():
    history = read_transactions(io.BytesIO(example("docs/reference/history-format.md", '"kind": "txn"').encode()))
    assert check_transactions(history).confirmed


@pytest.fixture(scope="module")
def postgres():
    with temporary_cluster() as address, pytest.MonkeyPatch.context() as patch:
        patch.setenv("DATABASE_URL", address)
        yield


@pytest.mark.parametrize(
    ("isolation", "level"),
    [("SERIALIZABLE", "serializable"), ("REPEATABLE READ", "snapshot-isolation"), ("READ COMMITTED", "read-committed")],
)
def test_the_example_passes_for_each_level_of_postgres(isolation, level, postgres, tmp_path):
    source = example(GUIDE, "def test_postgres")
    done = run_pytest(tmp_path, source.replace("SERIALIZABLE", isolation).replace('"serializable"', f'"{level}"'))
    assert done.returncode == 0, done.stdout


def test_the_example_fails_if_some_commits_are_rolled_back(postgres, tmp_path):
    source = example(GUIDE, "def test_postgres")
    done = run_pytest(tmp_path, source.replace('"COMMIT"', '"COMMIT" if rng.random() < 0.7 else "ROLLBACK"'))
    assert (done.returncode, "NOT serializable" in done.stdout) == (1, True), done.stdout


def test_a_row_per_element_makes_postgres_look_wrong(postgres):
    recorder = TransactionRecorder("list-append")

    def connect():
        connection = psycopg.connect(os.environ["DATABASE_URL"])
        connection.isolation_level = psycopg.IsolationLevel.SERIALIZABLE
        return connection

    @contextlib.contextmanager
    def append(element):
        with recorder.transaction(client=element) as txn:
            with connect() as db:
                txn.append("x", element)
                db.execute("INSERT INTO elements (element) VALUES (%s)", [element])
                yield
            txn.committed()

    def read():
        with recorder.transaction(client=0) as txn:
            with connect() as db:
                txn.read("x", [element for (element,) in db.execute("SELECT element FROM elements ORDER BY id")])
            txn.committed()

    with connect() as db:
        db.execute("CREATE TABLE elements (id serial, element int)")
    with append(1):
        with append(2):
            pass
        read()
    read()
    result = check_transactions(recorder.history(), consistency="serializable")
    assert "incompatible-order" in [anomaly.name for anomaly in result.anomalies]
