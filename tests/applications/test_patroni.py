"""Two Patroni members with PostgreSQL, on the example's configuration store."""

import contextlib
import itertools
import json
import os
import shutil
import signal
import threading

import psycopg
import pytest
import yaml
from check.transactions.postgres import find_programs
from harness.manual import example
from harness.processes import is_running
from harness.waiting import eventually

from paxoskv.tools.local.launcher import free_ports

PAGE = "docs/guides/applications.md"
USER = "postgres" if os.geteuid() == 0 else None
# Patroni allows no shorter TTL.
SETTINGS = {"ttl": 20, "loop_wait": 1, "retry_timeout": 9, "synchronous_mode": True, "synchronous_mode_strict": True}


class Member:
    def __init__(self, programs, name, port, api_port):
        self.name, self.port, self.folder = name, port, programs.folder / name
        self.folder.mkdir()
        if USER:
            shutil.chown(self.folder, USER)
        config = yaml.safe_load(example(PAGE, "endpoints:"))
        config["paxoskv"]["endpoints"] = programs.environment["PAXOSKV_ENDPOINTS"]
        hba = ["host all all 127.0.0.1/32 trust", "host replication all 127.0.0.1/32 trust"]
        config |= {
            "scope": "shop",
            "name": name,
            "restapi": dict.fromkeys(("listen", "connect_address"), f"127.0.0.1:{api_port}"),
            "bootstrap": {"dcs": SETTINGS, "initdb": ["no-sync", {"encoding": "UTF8"}]},
            "watchdog": {"mode": "off"},
            "postgresql": {
                **dict.fromkeys(("listen", "connect_address"), f"127.0.0.1:{port}"),
                "bin_dir": str(find_programs()),
                "data_dir": str(self.folder / "data"),
                "pgpass": str(self.folder / "pgpass"),
                "authentication": {"superuser": {"username": "test"}, "replication": {"username": "replicator"}},
                "parameters": {"unix_socket_directories": "", "fsync": "off"},
                "basebackup": ["no-sync", {"checkpoint": "fast"}],
                "pg_hba": hba,
            },
        }
        (programs.folder / f"{name}.yml").write_text(yaml.safe_dump(config))
        self.process = programs.start(name, "python", "member.py", f"{name}.yml", user=USER)

    def connect(self):
        return psycopg.connect(host="127.0.0.1", port=self.port, user="test", dbname="postgres", autocommit=True)

    def query(self, statement):
        """Return the first column of the result, or None if the server is down."""
        with contextlib.suppress(psycopg.OperationalError), self.connect() as connection:
            return [row[0] for row in connection.execute(statement)]
        return None

    def kill(self):
        """Kill Patroni, and stop PostgreSQL at once, which runs in its own session."""
        self.process.kill()
        self.process.wait()
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):
            pid = int((self.folder / "data" / "postmaster.pid").read_text().split()[0])
            os.kill(pid, signal.SIGQUIT)
            eventually(lambda: not is_running(pid))


@pytest.fixture
def installed_store(programs):
    programs.run("sh", "-ec", example(PAGE, "cp paxoskv_dcs.py"))


@pytest.fixture
def members(programs, installed_store):
    ports = iter(free_ports(4))
    members = {name: Member(programs, name, next(ports), next(ports)) for name in ("one", "two")}
    yield members
    for member in members.values():
        member.kill()


def insert_rows(member, acknowledged):
    """Insert rows until the server fails, and note those whose commit has returned."""
    with contextlib.suppress(psycopg.OperationalError), member.connect() as connection:
        for number in itertools.count():
            connection.execute("INSERT INTO orders SELECT %s FROM pg_sleep(0.02)", [number])
            acknowledged.append(number)


def test_a_hung_leader_is_replaced_and_no_acknowledged_row_is_lost(nodes, programs, members):
    def read_roles():
        listed = json.loads(programs.run("patronictl", "-c", "one.yml", "list", "--format", "json"))
        return {member["Role"]: members[member["Member"]] for member in listed}

    def wait_for_renewals(count):
        for _ in range(count):
            version = kv.get("/service/shop/leader").version
            eventually(lambda version=version: kv.get("/service/shop/leader").version != version)
            assert kv.get("/service/shop/leader").value == primary.name.encode()

    with nodes.connect_sync() as kv:
        eventually(lambda: json.loads(kv.get("/service/shop/sync").value or "{}").get("sync_standby"))
        roles = read_roles()
        primary, standby = roles["Leader"], roles["Sync Standby"]
        with primary.connect() as connection:
            connection.execute("CREATE TABLE orders (number int PRIMARY KEY)")
        acknowledged = []
        writer = threading.Thread(target=insert_rows, args=(primary, acknowledged), daemon=True)
        writer.start()

        nodes.kill(1)
        nodes.pause(2)
        wait_for_renewals(5)
        programs.run("python", "rival.py")
        nodes.resume(2)
        nodes.pause(3)
        wait_for_renewals(5)
        eventually(lambda: len(acknowledged) >= 100)
        assert writer.is_alive()

        primary.process.send_signal(signal.SIGUSR1)
        eventually(lambda: not kv.get("/service/shop/leader"), interval_s=0.2)
        assert primary.process.poll() is None
        assert writer.is_alive()

        # Patroni promotes nobody while the old primary answers. A watchdog would now reset its host.
        primary.kill()
        eventually(lambda: standby.query("SELECT pg_is_in_recovery()") == [False], interval_s=0.2)
        eventually(lambda: not writer.is_alive())
        assert set(acknowledged) <= set(standby.query("SELECT number FROM orders"))
        eventually(lambda: read_roles().get("Leader") is standby)


@pytest.mark.usefixtures("installed_store")
def test_an_outage_is_not_mistaken_for_a_lost_race(nodes, programs):
    nodes.kill(1, 2)
    nodes.pause(3)
    programs.run("python", "outage.py")
