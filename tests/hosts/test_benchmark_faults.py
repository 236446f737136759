"""The comparison's faults between hosts do what they say."""

import os

from click.testing import CliRunner

from comparison.__main__ import main
from paxoskv.tools.compare.results import Results


def test_a_leader_that_is_cut_off_is_replaced_and_the_benchmark_returns_to_its_own_network(tmp_path):
    network, out = os.readlink("/proc/thread-self/ns/net"), tmp_path / "out.json"
    arguments = ["--only", "raft", "--scenario", "hosts-no-peers", "--quick", "--dir", tmp_path, "--out", out]
    assert CliRunner().invoke(main, list(map(str, arguments)), catch_exceptions=False).exit_code == 0
    [sample] = [each["data"] for each in Results.load(out).records]
    assert sample["victim"] == sample["leader"]
    assert sample["elections"] >= 1
    assert os.readlink("/proc/thread-self/ns/net") == network
