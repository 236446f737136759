"""The limits of a control group, as both kinds of them are laid out, in a container and outside."""

from pathlib import Path

import pytest

from paxoskv.server.resources import memory_limit


@pytest.mark.parametrize(
    ("groups", "files", "expected"),
    [
        ("0::/", {"memory.max": "500\n"}, 500),
        ("0::/", {"memory.max": "max\n"}, None),
        ("0::/a/b", {"a/b/memory.max": "max\n", "a/memory.max": "300\n", "c/memory.max": "1\n"}, 300),
        ("0::/a/b", {"a/b/memory.max": "200\n", "a/memory.max": "300\n"}, 200),
        ("4:memory:/a\n1:cpu:/b\n0::/", {"memory/a/memory.limit_in_bytes": "400\n", "b/memory.max": "1\n"}, 400),
        ("4:memory:/docker/0f3", {"memory/memory.limit_in_bytes": "600\n"}, 600),
        ("nonsense", {}, None),
    ],
    ids=["a container", "none", "a slice's", "a service's", "version 1", "a container of version 1", "nonsense"],
)
def test_the_lowest_limit_counts(tmp_path: Path, groups: str, files: dict[str, str], expected: int | None) -> None:
    for name, text in {"proc/self/cgroup": groups, **{f"sys/fs/cgroup/{n}": t for n, t in files.items()}}.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    assert memory_limit(tmp_path) == expected


def test_a_system_without_control_groups_has_no_limit(tmp_path: Path) -> None:
    assert memory_limit(tmp_path) is None
