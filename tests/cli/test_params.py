"""Sizes, keywords and paths in flags and environment variables."""

from pathlib import Path

import click
import pytest
from harness.processes import running_cluster

import paxoskv.sync
from paxoskv.cli.cluster.cluster import cluster
from paxoskv.cli.cluster.serve import serve
from paxoskv.cli.lab.bench import bench
from paxoskv.cli.params import Size

SIZES = {"1": 1, "64K": 65536, "5kb": 5120, " 1 m ": 2**20, "2MiB": 2**21, "1.5Gi": 3 * 2**29, ".1k": 102, "1T": 2**40}


@pytest.mark.parametrize("text", SIZES)
def test_sizes_take_units_and_fractions(text: str) -> None:
    assert Size().convert(text, None, None) == SIZES[text]


@pytest.mark.parametrize("text", ["", "-1", "m", "64q", "1.024", "1,5g", "inf", "9" * 16])
def test_an_invalid_size_is_refused_with_examples(text: str) -> None:
    with pytest.raises(click.BadParameter, match="such as 64k"):
        Size().convert(text, None, None)


def test_only_a_value_size_may_be_zero() -> None:
    assert bench.make_context("bench", ["--value-size", "0k"]).params["value_size"] == 0
    with pytest.raises(click.BadParameter, match="too small"):
        Size().convert("0", None, None)


@pytest.mark.parametrize(
    ("command", "flag", "text", "name", "expected"),
    [
        (serve, "log-level", "INFO", "log_level", "info"),
        (serve, "log-level", "Warn ", "log_level", "warning"),
        (serve, "journal-bytes", "1.5Ki", "journal_bytes", 1536),
        (serve, "config", "~/c.toml", "config_path", Path("/home/ada/c.toml")),
        (cluster, "mode", "Raft", "mode", "raft"),
        (cluster, "dir", "$HOME/kv", "folder", Path("/home/ada/kv")),
    ],
)
def test_flags_and_variables_accept_the_same_spellings(
    monkeypatch: pytest.MonkeyPatch, command: click.Command, flag: str, text: str, name: str, expected: object
) -> None:
    monkeypatch.setenv("HOME", "/home/ada")
    for required in ("PAXOSKV_CONFIG", "PAXOSKV_NODE", "PAXOSKV_DIR"):
        monkeypatch.setenv(required, "1")
    assert command.make_context("paxoskv", [f"--{flag}={text}"]).params[name] == expected
    monkeypatch.setenv("PAXOSKV_" + flag.upper().replace("-", "_"), text)
    assert command.make_context("paxoskv", []).params[name] == expected


def test_a_node_keeps_its_data_under_a_literal_tilde_and_warns(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with running_cluster(tmp_path, 1) as local, paxoskv.sync.connect(local.endpoints, timeout=30) as kv:
        kv.put("k", "v")
        local.stop_all()
        monkeypatch.setenv("HOME", str(tmp_path / "home"))
        (tmp_path / "~").mkdir()
        (tmp_path / "node-1").rename(tmp_path / "~/kv")
        local.config.path.write_text(local.config.path.read_text().replace("node-1", "~/kv"))
        local.start_all()
        assert kv.get("k").value == b"v"
    assert f"warning: using '{tmp_path}/~/kv'" in (tmp_path / "node-1.log").read_text()
