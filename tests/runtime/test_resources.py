"""Resource limits under cgroup v1 and v2."""

from pathlib import Path

import pytest

from paxoskv.core.errors import ConfigurationError
from paxoskv.runtime import resources
from paxoskv.runtime.logs import NodeLog
from paxoskv.runtime.resources import check_threads, cpu_limit, memory_limit
from paxoskv.server.lifecycle import process
from paxoskv.server.modes import MODES


def write_cgroup_files(root: Path, groups: str, files: dict[str, str]) -> None:
    for name, text in {"proc/self/cgroup": groups, **{f"sys/fs/cgroup/{n}": t for n, t in files.items()}}.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text)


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
    write_cgroup_files(tmp_path, groups, files)
    assert memory_limit(tmp_path) == expected


@pytest.mark.parametrize(("high", "hard", "expected"), [(100, "max", 100), (100, 200, 100), ("max", 200, 200)])
def test_the_limit_at_which_the_kernel_throttles_counts(
    tmp_path: Path, high: int | str, hard: int | str, expected: int
) -> None:
    write_cgroup_files(tmp_path, "0::/a/b", {"a/memory.high": f"{high}\n", "a/b/memory.max": f"{hard}\n"})
    assert memory_limit(tmp_path) == expected


def test_a_system_without_control_groups_has_no_limit(tmp_path: Path) -> None:
    assert memory_limit(tmp_path) is None
    check_threads(tmp_path)


def test_a_node_without_threads_is_refused(tmp_path: Path) -> None:
    own = {"a/b/pids.max": "max\n", "a/b/pids.current": "1\n"}
    write_cgroup_files(tmp_path, "0::/a/b", {**own, "a/pids.max": "100\n", "a/pids.current": "80\n"})
    check_threads(tmp_path)
    write_cgroup_files(tmp_path, "0::/a/b", {"a/pids.current": "91\n"})
    with pytest.raises(ConfigurationError, match=r"9 threads.* 20"):
        check_threads(tmp_path)


@pytest.mark.parametrize(("mode", "needed_mib"), [("paxos", 556), ("raft", 812)])
@pytest.mark.parametrize("warns", [True, False])
def test_an_oversized_cache_causes_a_warning(
    monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str], mode: str, needed_mib: int, warns: bool
) -> None:
    limit_mib = needed_mib - warns
    monkeypatch.setattr(resources, "memory_limit", lambda: limit_mib << 20)
    log = NodeLog(1, "info")
    process._warn_of_low_memory(log, 256 << 20, 1 << 20, MODES[mode])
    log.flush(60)
    assert (f'"too little memory" limit_mib={limit_mib} needed_mib={needed_mib}' in capfd.readouterr().err) == warns


@pytest.mark.parametrize(
    ("group", "files", "cores"),
    [
        ("0::/a/b", {"a/b/cpu.max": "max 100000", "a/cpu.max": "250000 100000"}, 2.5),
        ("0::/", {"cpu.max": "max 100000"}, None),
        ("1:cpu:/", {"cpu/cpu.cfs_quota_us": "50000", "cpu/cpu.cfs_period_us": "100000"}, 0.5),
        ("1:cpu:/", {"cpu/cpu.cfs_quota_us": "-1", "cpu/cpu.cfs_period_us": "100000"}, None),
    ],
)
def test_the_cpu_limit_is_the_lowest_quota(tmp_path: Path, group: str, files: dict, cores: float | None) -> None:
    write_cgroup_files(tmp_path, group, files)
    assert cpu_limit(tmp_path) == cores
