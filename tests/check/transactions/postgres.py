"""A temporary PostgreSQL cluster, and clients that record their transactions on it."""

import contextlib
import os
import shutil
import signal
import subprocess
import tempfile
from pathlib import Path

import psycopg
import pytest
from harness.waiting import eventually

_READ = "SELECT elements, value FROM data WHERE key = %s"
_APPEND = """INSERT INTO data (key, elements) VALUES (%s, ARRAY[%s::int])
    ON CONFLICT (key) DO UPDATE SET elements = data.elements || excluded.elements"""
_WRITE = "INSERT INTO data (key, value) VALUES (%s, %s) ON CONFLICT (key) DO UPDATE SET value = excluded.value"
_ADD = "UPDATE data SET value = value + %s WHERE key = %s"


def find_programs():
    """Return the folder of the server's programs. Debian keeps it off the PATH."""
    for initdb in (shutil.which("initdb"), *sorted(Path("/usr/lib/postgresql").glob("*/bin/initdb"), reverse=True)):
        if initdb:
            return Path(initdb).resolve().parent
    refuse = pytest.fail if os.environ.get("CI") else pytest.skip
    return refuse("needs PostgreSQL; on Debian: apt-get install postgresql")


@contextlib.contextmanager
def temporary_cluster():
    """Run a server that listens only on a Unix socket in its own folder, and yield the connection string."""
    programs = find_programs()
    # PostgreSQL refuses to run as root, and other users cannot enter pytest's temporary folders.
    user = "postgres" if os.geteuid() == 0 else None
    with tempfile.TemporaryDirectory(prefix="postgres-") as folder:
        if user:
            shutil.chown(folder, user)
        initdb = [programs / "initdb", "--no-sync", "--auth=trust", "--username=test", "--no-locale", "-EUTF8", "data"]
        subprocess.run(initdb, user=user, cwd=folder, check=True, timeout=120)
        settings = ["--listen_addresses=", "--fsync=off", "--deadlock_timeout=10ms", "--log_min_messages=fatal"]
        serve = [programs / "postgres", "-D", "data", "-k", folder, "-p", "5432", *settings]
        address = psycopg.conninfo.make_conninfo(host=folder, port=5432, user="test", dbname="postgres")
        with subprocess.Popen(serve, user=user, cwd=folder) as server:

            def is_ready():
                if server.poll() is not None:
                    pytest.fail("PostgreSQL exited")
                with contextlib.suppress(psycopg.OperationalError), psycopg.connect(address):
                    return True
                return False

            try:
                eventually(is_ready)
                yield address
            finally:
                server.send_signal(signal.SIGINT)


def create_table(address, balances):
    with psycopg.connect(address) as connection:
        connection.execute("DROP TABLE IF EXISTS data")
        connection.execute("CREATE TABLE data (key int PRIMARY KEY, value int, elements int[])")
        for row in balances.items():
            connection.execute(_WRITE, row)


class Client:
    """One connection, whose transactions go to a recorder."""

    def __init__(self, address, isolation, recorder, name):
        self.connection = psycopg.connect(address, autocommit=True)
        self.isolation = isolation
        self.recorder = recorder
        self.name = name

    def close(self):
        self.connection.close()

    def stepwise(self, plan):
        """Run one transaction, and pause after each step so that a test can interleave several."""
        with self.recorder.transaction(client=self.name) as transaction:
            try:
                self.connection.execute(f"BEGIN ISOLATION LEVEL {self.isolation}")
                for step in plan:
                    self._execute(transaction, *step)
                    yield
                self.connection.execute("COMMIT")
            except psycopg.errors.SerializationFailure, psycopg.errors.DeadlockDetected:
                self.connection.rollback()
                transaction.failed()
            else:
                transaction.committed()

    def run(self, plan):
        for _ in self.stepwise(plan):
            pass

    def _execute(self, transaction, kind, key, value):
        if kind == "r":
            elements, value = self.connection.execute(_READ, [key]).fetchone() or (None, None)
            transaction.read(key, tuple(elements) if elements else value)
        elif kind == "transfer":
            transaction.transfer(*key, value)
            for account, change in zip(key, (-value, value), strict=True):
                self.connection.execute(_ADD, [change, account])
        else:
            (transaction.append if kind == "append" else transaction.write)(key, value)
            self.connection.execute(_APPEND if kind == "append" else _WRITE, [key, value])
