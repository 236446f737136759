"""Checks each transcript's recorded output. REWRITE=1 records it again; review the diff."""

import os
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from harness.mutants import planted
from harness.raft_mutants import RAFT, RAFT_RARE
from raft.transcript import Transcript
from scenarios import runner

from paxoskv.raft.context import Timing
from paxoskv.raft.engine import RaftEngine

FILES = sorted(Path(__file__).with_name("transcripts").glob("*.txt"))


def options(path: Path) -> dict[str, Any]:
    """Choose cluster options by file name."""
    if "tombstone" in path.stem:
        return {"log_bytes": 0, "build": partial(RaftEngine, sweeps=True), "timing": Timing(purge_s=0.1)}
    # So that a follower that was away needs a snapshot.
    return {"log_bytes": 0 if "snapshot" in path.stem else 1 << 25}


@pytest.mark.parametrize("path", FILES, ids=lambda path: path.stem)
def test_transcript_matches_its_recorded_output(path: Path) -> None:
    text = path.read_text(encoding="utf-8")
    now = runner.play(text, lambda nodes: Transcript(nodes, **options(path)))
    if os.environ.get("REWRITE"):
        path.write_text(now, encoding="utf-8")
    else:
        assert now == text


@pytest.mark.parametrize(
    ("name", "rule"), [("figure-3-7", "by counting"), ("a-tombstone", "tombstones go without regard to the others")]
)
def test_transcript_catches_its_mutant(name: str, rule: str) -> None:
    mutant = next(mutant for mutant in RAFT + RAFT_RARE if rule in mutant.name)
    (path,) = [path for path in FILES if path.stem.startswith(name)]
    text = path.read_text(encoding="utf-8")
    with planted(mutant):
        try:
            now = runner.play(text, lambda nodes: Transcript(nodes, **options(path)))
        except AssertionError:
            return
    assert now != text
