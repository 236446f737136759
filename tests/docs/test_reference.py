"""The reference pages agree with the code."""

import re
from pathlib import Path
from typing import get_args

import click
from harness.manual import assert_generated, code_blocks, read_page

from paxoskv.cli import main
from paxoskv.core.errors import PaxosKVError, all_errors
from paxoskv.paxos.messages import Message
from paxoskv.server import config
from paxoskv.server.monitoring.advice import REFUSALS
from paxoskv.server.monitoring.findings import KINDS

CONFIGURATION = "docs/reference/configuration.md"


def quoted_names(page: str) -> set[str]:
    return set(re.findall(r"`([\w-]+)", read_page(page)))


def test_the_table_of_findings_matches_the_code() -> None:
    rows = ["| Kind | Severity | Meaning | Remedy |", "| --- | --- | --- | --- |"]
    rows += [f"| `{name}` | {kind.severity} | {kind.meaning} | {kind.remedy} |" for name, kind in KINDS.items()]
    assert_generated("docs/guides/troubleshoot.md", "findings", "\n".join(rows))


def test_the_table_of_refusals_matches_the_code() -> None:
    rows = ["| Kind | Cause | Remedy |", "| --- | --- | --- |"]
    rows += [f"| `{name}` | {each.cause} | {each.remedy} |" for name, each in REFUSALS.items()]
    assert_generated("docs/guides/troubleshoot.md", "refusals", "\n".join(rows))


def test_every_error_has_its_own_description_and_code() -> None:
    codes = [error.code for error in all_errors()]
    assert len(set(codes)) == len(codes)
    assert all(error.__doc__ and error.__doc__ != PaxosKVError.__doc__ for error in all_errors())


def test_every_command_is_listed() -> None:
    assert set(main.list_commands(click.Context(main))) <= quoted_names("docs/reference/cli.md")


def test_every_paxos_message_is_listed() -> None:
    listed = [quoted_names(f"docs/internals/{page}.md") for page in ("protocol", "sharding", "watch")]
    assert {message.__name__ for message in get_args(Message)} <= set().union(*listed)


def test_the_example_configuration_loads(tmp_path: Path) -> None:
    [example] = code_blocks(CONFIGURATION, "toml")
    path = tmp_path / "cluster.toml"
    path.write_text(example)
    assert str(config.load(path).node(3).peer) == "10.0.0.3:7501"
