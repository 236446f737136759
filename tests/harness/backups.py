"""Runs the backup commands in this process, and reads and writes their files."""

import time

from click.testing import CliRunner

from paxoskv.backup import file
from paxoskv.cli import main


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


def write_backup(path, entries, atomic=True):
    with path.open("wb") as stream:
        writer = file.Writer(stream, file.Header("source", "paxos", time.time_ns() // 1_000_000, atomic=atomic))
        writer.add(entries)
        writer.finish(0)
    return path


def read_header(path):
    with path.open("rb") as stream:
        return file.Reader(stream, path.name).header
