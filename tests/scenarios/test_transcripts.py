"""Every transcript produces its expected output. REWRITE=1 updates the files; review the diff."""

import os
from pathlib import Path

import pytest

from scenarios import runner


@pytest.mark.parametrize("path", runner.files(), ids=lambda path: path.stem)
def test_each_transcript_produces_its_expected_output(path: Path) -> None:
    text = path.read_text(encoding="utf-8")
    now = runner.play(text)
    if os.environ.get("REWRITE"):
        path.write_text(now, encoding="utf-8")
    else:
        assert now == text
