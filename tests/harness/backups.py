"""Runs the backup commands in this process, and reads and writes their files."""

import contextlib
import tempfile
import time
from pathlib import Path
from types import SimpleNamespace

from click.testing import CliRunner

from harness.native import node_in_thread
from paxoskv.backup import file
from paxoskv.cli import main
from paxoskv.core.address import Address
from paxoskv.wire.security import passwords
from paxoskv.wire.security.users import Rights, User, UserTable


def cheap_hash(password):
    return passwords.PasswordHash(bytes(16), passwords._scrypt(password.encode(), bytes(16), 16), 16)


def login(name):
    """Return the environment of one of `USERS`."""
    return {"PAXOSKV_USER": name, "PAXOSKV_PASSWORD": f"{name}'s password"}


ROOT = login("root")
ENTRIES = [(key, b"v", 1, 0) for key in (b"a", b"b", b"shop/c")]
NO_USERS = file.Users(exist=False)
USERS = UserTable(
    {
        "root": User(cheap_hash("root's password"), Rights(admin=True)),
        "shop": User(cheap_hash("shop's password"), Rights(read=(b"",), write=(b"shop/", b"\xff")), scripts=False),
    }
)


def run(cluster, *arguments, code=0, stdin=None, **environment):
    """Run a command through the cluster's first node, or offline if `cluster` is None, and check its exit code."""
    if cluster is not None:
        environment = {"PAXOSKV_ENDPOINTS": cluster.endpoints[0], "PAXOSKV_TIMEOUT": "30"} | environment
    result = CliRunner().invoke(main, list(map(str, arguments)), input=stdin, env=environment)
    assert result.exit_code == code, result.output
    return result


def read_backup(path):
    """Return {key: (value, version, expiry)} and the highest version."""
    with path.open("rb") as stream:
        reader = file.Reader(stream, path.name)
        return {entry[0]: entry[1:] for block in reader.blocks() for entry in block}, reader.trailer.highest_version


def read_users(path):
    with path.open("rb") as stream:
        reader = file.Reader(stream, path.name)
        list(reader.blocks())
        return reader.trailer.users


def write_backup(path, entries, atomic=True, users=NO_USERS):
    """With `users=None`, write a file like those of release 0.3.0 or earlier."""
    with path.open("wb") as stream:
        writer = file.Writer(stream, file.Header("source", "paxos", time.time_ns() // 1_000_000, atomic=atomic))
        writer.add(entries)
        writer.finish(0, users or file._UNRECORDED_USERS)
    return path


@contextlib.contextmanager
def node_and_backup(table=USERS):
    """Yield a new cluster of one node in this process, and a file with ENTRIES and these users."""
    with tempfile.TemporaryDirectory() as folder, node_in_thread(Path(folder)) as (_, address):
        cluster = SimpleNamespace(endpoints=[str(Address(*address))])
        yield cluster, write_backup(Path(folder, "backup"), ENTRIES, users=file.Users.of(table))


def read_header(path):
    with path.open("rb") as stream:
        return file.Reader(stream, path.name).header
