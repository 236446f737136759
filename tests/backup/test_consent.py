"""Commands that would destroy copies of keys ask first on a terminal, and warn or refuse in a script."""

import json
import subprocess
import sys

import pytest
from harness.backups import read_backup, run, write_backup
from harness.commands import WAIT_S
from harness.processes import running_cluster, started
from harness.shared import delete_all_keys
from harness.terminals import ON_TERMINAL, opened_terminal, read_until

from paxoskv.cli.cluster import backup
from paxoskv.client.admin import members

pytestmark = pytest.mark.cluster(private=True)
CTRL_C, CTRL_D = b"\x03", b"\x04"


def on_terminal(cluster, arguments, question=b"", answer=b""):
    """Return the exit code and standard output, which is a pipe."""
    words = [sys.executable, "-m", "paxoskv", *map(str, arguments), "--endpoints", cluster.endpoints[0]]
    with (
        opened_terminal() as (user, device),
        started([*ON_TERMINAL, *words], stdin=device, stdout=subprocess.PIPE) as process,
    ):
        read_until(user, question)
        user.write(answer)
        output = process.communicate(timeout=WAIT_S)[0]
    return process.returncode, output


def test_an_empty_backup_replaces_one_with_keys_only_with_consent(cluster, tmp_path):
    delete_all_keys(cluster)
    path = write_backup(tmp_path / "backup", [(b"key", b"", 1, 0)])
    for answer in (b"\n", CTRL_C):
        assert on_terminal(cluster, ["backup", path], b"Replace it? [y/N] ", answer) == (130, "")
        assert list(read_backup(path)[0]) == [b"key"]
    assert on_terminal(cluster, ["backup", path], b"Replace it? [y/N] ", b"y\n")[1].startswith("saved 0 keys")
    assert list(tmp_path.iterdir()) == [path]


def test_an_empty_backup_with_json_does_not_ask_and_is_saved_beside_the_target_of_a_link(cluster, tmp_path):
    delete_all_keys(cluster)
    target, link = write_backup(tmp_path / "target", [(b"key", b"", 1, 0)]), tmp_path / "link"
    link.symlink_to(target)
    code, output = on_terminal(cluster, ["backup", link, "--json"], b"add --yes")
    assert (code, json.loads(output)["file"]) == (3, str(tmp_path / "target.partial"))
    assert (link.readlink(), list(read_backup(link)[0])) == (target, [b"key"])


def test_in_a_script_an_empty_backup_replaces_no_file_that_may_have_keys(cluster, tmp_path, monkeypatch):
    monkeypatch.setattr(backup, "_PROGRESS_INTERVAL_S", 600)  # A slow backup would print its progress.
    delete_all_keys(cluster)
    path = tmp_path / "backup"
    intact = write_backup(path, [(b"key", b"", 1, 0)]).read_bytes()
    for previous in (intact, intact[:40]):
        path.write_bytes(previous)
        assert "the cluster is empty" in run(cluster, "backup", path, code=3).stderr
        assert (path.read_bytes(), read_backup(tmp_path / "backup.partial")[0]) == (previous, {})
    assert run(cluster, "backup", path, "--yes").stderr == ""
    assert json.loads(run(cluster, "backup", path, "--json").stdout).keys() == {
        "file",
        "keys",
        "bytes",
        "atomic",
        "not_atomic_reason",
        "had_users",
        "users",
        "users_omitted_reason",
    }
    assert list(tmp_path.iterdir()) == [path]


def test_fewer_copies_need_consent_on_a_terminal_and_cause_a_warning_in_a_script(cluster, monkeypatch):
    monkeypatch.setattr(members, "_DRY_RUN_WAIT_S", WAIT_S)  # After a move, a dry run needs every node's heartbeat.

    def replicas():
        return json.loads(run(cluster, "member", "list", "--json").stdout)["replicas"]

    def plan(after):
        return f"copies of each key: 3 -> {after}; failures tolerated: 1 -> 0; the other copies are deleted"

    def question(after):
        return f"{plan(after)}\r\nContinue? [y/N] ".encode()

    assert on_terminal(cluster, ["member", "set-replicas", 1], question(1), b"n\n")[0] == 130
    assert on_terminal(cluster, ["member", "remove", 3], question(2), CTRL_D)[0] == 130
    assert on_terminal(cluster, ["member", "remove", 3, 9])[0] == 2
    preview = run(cluster, "member", "set-replicas", 1, "--dry-run")
    assert (f"warning: {plan(1)}" in preview.stderr, preview.stdout[:5]) == (True, "node ")
    assert on_terminal(cluster, ["member", "remove", 3, "--dry-run"], f"warning: {plan(2)}".encode())[0] == 0
    assert replicas() == 0
    assert "replicas: 2" in on_terminal(cluster, ["member", "set-replicas", 2], question(2), b"yes\n")[1]
    assert on_terminal(cluster, ["member", "set-replicas", 1, "--yes"])[1].startswith("node ")
    assert "copies of each key:" not in run(cluster, "member", "remove", 3, "--dry-run").stderr
    assert "replicas: 3" in on_terminal(cluster, ["member", "set-replicas", 3])[1]
    output = on_terminal(cluster, ["member", "set-replicas", 2, "--json"], f"warning: {plan(2)}".encode())[1]
    assert json.loads(output)["replicas"] == 2
    assert "each key: 2 -> 1" in run(cluster, "member", "set-replicas", 1).stderr


def test_a_removal_that_keeps_the_tolerated_failures_needs_no_consent(tmp_path):
    with running_cluster(tmp_path, 4) as cluster:
        assert on_terminal(cluster, ["member", "set-replicas", 3], b"Continue? [y/N] ", b"n\n")[0] == 130
        code, output = on_terminal(cluster, ["member", "remove", 4], b"copies of each key: 4 -> 3")
    assert (code, output[:5]) == (0, "node ")
