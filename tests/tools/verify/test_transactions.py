"""`paxoskv verify --transactions` catches broken transactions, and does not pass without having tested them."""

import asyncio
import functools
import json
import random
import shlex
import subprocess
import sys

import pytest
from click.testing import CliRunner
from tools.verify import memory_store

import paxoskv
import paxoskv.sync
from paxoskv import check
from paxoskv.cli import main
from paxoskv.tools.verify import run
from paxoskv.tools.verify.transaction_clients import TransactionClients


@pytest.fixture
def verify(monkeypatch, tmp_path, closed_port):
    """Run the command against a store in memory. Clients make a fixed number of calls, and then `then` runs."""

    def invoke(store, *options, then=None):
        async def client(workload, number):
            rng = random.Random(number)
            for _ in range(40):
                await workload.record(store, number, workload.draw(rng), 1.0)

        async def run_clients(clients, until, pace):
            await asyncio.gather(*[client(workload, number) for workload in clients.workloads for number in range(3)])
            if then is not None:
                then()

        monkeypatch.setattr(run, "_CALM_S", 0)
        monkeypatch.setattr(paxoskv, "connect", lambda *arguments, **options: store)
        monkeypatch.setattr(TransactionClients, "run", run_clients)
        arguments = ["--endpoints", f"127.0.0.1:{closed_port}", "--no-locks", "--keys", "3", "--out", str(tmp_path)]
        done = CliRunner().invoke(main, ["verify", "--transactions", *arguments, *options], catch_exceptions=False)
        path = tmp_path / "summary.json"
        return done, json.loads(path.read_text()) if path.exists() else None

    return invoke


def read_history(part):
    with open(part["history"], "rb") as file:
        return check.read_transactions(file)


def test_a_correct_store_passes_with_failed_and_unanswered_calls(verify):
    store = memory_store.Unreliable()
    store.values[b"mine"] = b"kept"
    done, summary = verify(store, "--json")
    assert done.exit_code == 0
    assert json.loads(done.stdout) == summary
    assert summary["outcomes"]["transfer"].keys() == {"ok", "declined", "failed", "unknown"}
    assert summary["operations"] == sum(len(read_history(part)) for part in summary["transactions"].values())
    for part in summary["transactions"].values():
        assert part["confirmed"]
        assert part["errors"]["outcome-unknown"] == part["outcomes"]["unknown"] > 0
    assert store.values == {b"mine": b"kept"}


def test_lists_are_retired_and_all_are_read_at_the_end(verify):
    _, summary = verify(memory_store.Store())
    *calls, final = read_history(summary["transactions"]["list-append"])
    appended = [(key, element) for call in calls for action, key, element in call.steps if action == "append"]
    assert sorted(appended) == sorted((key, element) for _, key, elements in final.steps for element in elements or ())
    assert max(len(elements or ()) for _, _, elements in final.steps) == 32


@pytest.mark.parametrize(
    ("store", "anomalies"),
    [
        (memory_store.WritesOneByOne, ["list-append: G0", "bank: wrong-total"]),
        (memory_store.SkipsValidation, ["bank: wrong-total"]),
        (memory_store.ReadsOneByOne, ["list-append: G-single", "bank: wrong-total"]),
        (memory_store.DamagesValues, ["list-append: garbage-read", "bank: wrong-total"]),
        (memory_store.DeniesItsWrites, ["list-append: G1a", "bank: no-valid-order"]),
    ],
)
def test_a_broken_store_fails_the_run_and_can_be_checked_again(verify, store, anomalies):
    done, summary = verify(store())
    assert (done.exit_code, summary["verdict"]) == (1, "illegal")
    assert summary["report"].endswith(f"{anomalies[0].partition(':')[0]}.html")
    commands = [line.partition("check again: paxoskv ")[2] for line in done.stdout.splitlines() if "again" in line]
    for anomaly, command in zip(anomalies, commands, strict=True):
        [violation] = [each for each in summary["violations"] if each.startswith(f"{anomaly}: ")]
        sentence = violation.removeprefix(f"{anomaly}: ")
        again = CliRunner().invoke(main, shlex.split(command))
        assert again.exit_code == 1
        assert sentence in done.stdout
        assert sentence in " ".join(again.stdout.split())


def test_writes_that_are_lost_after_the_last_call_show_in_the_final_read(verify):
    store = memory_store.Store()

    def roll_back():
        for key, value in store.values.items():
            if b"account" in key:
                store.values[key] = b"1000"
            elif key.endswith(b"list-0"):
                store.values[key] = value.rsplit(None, 1)[0]

    done, summary = verify(store, then=roll_back)
    assert done.exit_code == 1
    assert [part["verdict"] for part in summary["transactions"].values()] == ["illegal", "illegal"]


def test_a_run_that_commits_almost_nothing_is_undecided(verify):
    done, summary = verify(memory_store.RefusesAlmostEverything())
    assert (done.exit_code, summary["verdict"], summary["violations"]) == (3, "unknown", [])
    assert "atomic calls succeeded;" in done.stdout
    assert "transfer calls succeeded;" in done.stdout
    assert "serializable" not in done.stdout


def test_a_run_does_not_start_if_its_accounts_may_not_exist(verify, tmp_path):
    store = memory_store.Unreliable()
    store.commits = iter([4])
    done, _ = verify(store)
    assert done.exit_code == 3
    assert "the run did not start" in done.stderr
    assert not tmp_path.exists()


def test_a_run_whose_final_read_fails_is_undecided(verify):
    store = memory_store.Store()

    async def refuse(keys, timeout):
        raise paxoskv.Unavailable("no majority")

    def break_reads():
        store.snapshot = refuse

    done, summary = verify(store, then=break_reads)
    assert (done.exit_code, summary["unread"]) == (3, 2)
    assert "not every key" in done.stdout


def test_a_search_that_gives_up_is_not_called_serializable(verify, monkeypatch):
    monkeypatch.setattr(check, "check_transactions", functools.partial(check.check_transactions, budget=1))
    done, summary = verify(memory_store.Unreliable())
    assert (done.exit_code, summary["transactions"]["bank"]["confirmed"]) == (0, False)
    assert "bank transactions: no anomaly found, but not confirmed" in done.stdout
    assert "`paxoskv check --budget`" in done.stdout


class Hangs(memory_store.Store):
    """Three commits take effect but never return. Soon afterwards it cancels the run, as Ctrl-C does."""

    commits = 0

    async def commit(self, actions):
        if self.commits == 0:
            self.run = asyncio.current_task()
        self.commits += 1
        if self.commits == 110:
            self.run.cancel()
        hangs = 90 < self.commits < 94
        results = await super().commit(actions)
        if hangs:
            await asyncio.Future()
        return results


def test_an_interrupted_run_records_open_calls_as_unanswered(verify):
    done, summary = verify(Hangs())
    assert (done.exit_code, summary["interrupted"]) == (0, True)
    assert sum(part["outcomes"]["unknown"] for part in summary["transactions"].values()) >= 3
    assert done.stdout.count("no anomaly found, but not confirmed") == 2
    assert "ended before the final read" in done.stdout


def test_an_interrupted_check_names_both_histories_and_keeps_them(verify, monkeypatch, tmp_path):
    def interrupt(*arguments, **options):
        raise KeyboardInterrupt

    monkeypatch.setattr(check, "check_transactions", interrupt)
    done, _ = verify(memory_store.Store())
    assert done.exit_code == 130
    assert f"paxoskv check {tmp_path / 'list-append.jsonl'}" in done.stderr
    assert f"paxoskv check --no-overdrafts {tmp_path / 'bank.jsonl'}" in done.stderr
    done, _ = verify(memory_store.Store())
    assert done.exit_code == 2
    assert "earlier run" in done.stderr


@pytest.mark.parametrize("option", [("--workload", "mixed"), ("--keys", "1"), ("--clients", "1")])
def test_options_that_do_not_fit_are_refused(verify, option):
    done, _ = verify(memory_store.Store(), *option)
    assert done.exit_code == 2
    assert option[0] in done.stderr.splitlines()[-1]


def verify_in_a_process(out, *options):
    """Return the summary of a run that found nothing wrong. A slow machine may commit too little for a pass."""
    command = [sys.executable, "-m", "paxoskv", "verify", "--transactions", "--out", str(out), "--json", *options]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode in (0, 3), done.stdout + done.stderr
    summary = json.loads(done.stdout)
    assert (summary["violations"], summary["unmended"], summary["unread"]) == ([], [], 0)
    doubts = [doubt for part in summary["transactions"].values() for doubt in part["doubts"]]
    assert all("a pass needs" in doubt for doubt in doubts)
    assert done.returncode == (3 if doubts else 0)
    return summary


@pytest.mark.parametrize("mode", ["paxos", "raft"])
def test_transactions_under_faults_are_strictly_serializable(tmp_path, mode):
    summary = verify_in_a_process(tmp_path, "--mode", mode, "--duration", "3", "--seed", "3", "--trace")
    assert (summary["mode"], summary["clients"], summary["locks"]["verdict"]) == (mode, 12, "ok")
    assert summary["outcomes"]["final read"]["ok"] >= 6
    assert (tmp_path / "trace.jsonl").stat().st_size
    assert summary["availability"].keys() >= {fault["kind"] for fault in summary["faults"]}
    for model, part in summary["transactions"].items():
        history = read_history(part)
        assert [fault.text for fault in history.faults] == [fault["text"] for fault in summary["faults"]]
        assert check.check_transactions(history, overdrafts=False).confirmed
        assert (tmp_path / f"{model}.html").stat().st_size


def test_an_external_cluster_keeps_the_keys_of_others(shared_cluster, tmp_path):
    endpoints = shared_cluster("raft").endpoints
    with paxoskv.sync.connect(endpoints, timeout=30) as kv:
        version = kv.put("paxoskv-verify/list-0", "mine")
        summary = verify_in_a_process(tmp_path, "--endpoints", ",".join(endpoints), "--duration", "2", "--no-locks")
        assert kv.get("paxoskv-verify/list-0") == (b"mine", version)
    assert summary["mode"] == "raft"
