"""What the commands say about transactions, and a backup of real nodes during transfers."""

import json
import random
import threading
from concurrent.futures import ThreadPoolExecutor

from harness.backups import NO_USERS, read_backup, run, write_backup
from harness.processes import running_cluster
from harness.shared import delete_all_keys

import paxoskv.sync
from paxoskv.backup import file, reports
from paxoskv.cli.cluster import backup

ACCOUNTS = [b"%02d" % number for number in range(12)]


def test_a_file_of_an_older_release_is_restored_with_a_warning_unless_atomicity_is_required(tmp_path, monkeypatch):
    monkeypatch.setattr(backup, "_PROGRESS_INTERVAL_S", 600)  # A slow run would print its progress.
    path = write_backup(tmp_path / "backup", [], atomic=None)
    result = run(None, "restore", path, "--dry-run", "--json")
    assert json.loads(result.stdout)["atomic"] is None
    assert "older release" in result.stderr
    assert "--require-atomic" in run(None, "restore", path, "--dry-run", "--require-atomic", code=3).stderr
    assert not run(None, "restore", write_backup(path, []), "--dry-run", "--require-atomic").stderr


def test_the_reason_in_a_file_is_shown_as_text(tmp_path):
    with file.replace_atomically(tmp_path / "backup") as stream:
        file.Writer(stream, file.Header("", "paxos", 1, atomic=False, not_atomic_reason="a\n\x1b[2J")).finish(
            0, NO_USERS
        )
    assert run(None, "restore", tmp_path / "backup", "--dry-run", "--allow-non-atomic").stderr.endswith(
        "a\\x0a\\x1b[2J\n"
    )


def test_a_backup_during_transfers_restores_the_total_and_one_without_a_node_is_marked(tmp_path, monkeypatch):
    path, stop = tmp_path / "backup", threading.Event()

    def transfer():
        rng, count = random.Random(0), 0
        while count < 20_000 and not stop.wait(0.005 * (1 + count // 100)):  # A slow machine needs longer pauses.
            source, target = rng.sample(ACCOUNTS, 2)
            kv.atomic().incr(source, -1).incr(target, 1).commit()
            count += 1
        return count

    with running_cluster(tmp_path / "cluster") as cluster, paxoskv.sync.connect(cluster.endpoints, timeout=30) as kv:
        for key in ACCOUNTS:
            kv.put(key, "100")
            kv.put(key + b" fills a page", bytes(300_000))
        monkeypatch.setattr(reports, "_CONTACT_S_MAX", 30)
        with ThreadPoolExecutor() as pool:
            transfers = pool.submit(transfer)
            try:
                assert json.loads(run(cluster, "backup", path, "--require-atomic", "--json").stdout)["atomic"]
            finally:
                stop.set()
        assert transfers.result()
        delete_all_keys(cluster)
        assert json.loads(run(cluster, "restore", path, "--require-atomic", "--json").stdout)["atomic"]
        assert sum(int(kv.get(key).value) for key in ACCOUNTS) == 100 * len(ACCOUNTS)

        cluster.kill(3)
        monkeypatch.setattr(reports, "_CONTACT_S_MAX", 0.3)
        before = path.read_bytes()
        assert "did not answer" in run(cluster, "backup", path, "--require-atomic", code=3).stderr
        partial = tmp_path / "backup.partial"
        assert not partial.exists()
        assert run(cluster, "backup", path, code=3).stdout.endswith(f"{partial} (consistent per key only)\n")
        assert (path.read_bytes(), len(read_backup(partial)[0])) == (before, 2 * len(ACCOUNTS))
        saved = run(cluster, "backup", path, "--allow-non-atomic", "--json")
    assert len(read_backup(path)[0]) == 2 * len(ACCOUNTS)
    for result in (saved, run(None, "restore", path, "--dry-run", "--allow-non-atomic", "--json")):
        assert "consistent per key only" in result.stderr
        assert json.loads(result.stdout)["atomic"] is False
        assert "did not answer" in json.loads(result.stdout)["not_atomic_reason"]
    run(None, "restore", path, "--dry-run", "--require-atomic", code=3)
