"""Runs a release to write its fixtures in `data/`: PYTHONPATH=tests python -m compat.generate COMMIT

It keeps the archives that exist.
"""

import sys
import tarfile
import tempfile
from pathlib import Path

from compat.release import DATA, MODES, PREVIOUS, SCENARIOS, Release, command
from paxoskv.tools.local.launcher import LocalCluster, free_base_port, prepare

# Certificates expire, so the tests issue their own.
PACKED = ("expected.json", "cluster.toml", "backup", "export", "node-?/*")


def pack(directory: Path, target: Path) -> None:
    with tarfile.open(target, "w:xz") as archive:
        for path in [path for pattern in PACKED for path in sorted(directory.glob(pattern))]:
            member = tarfile.TarInfo(str(path.relative_to(directory)))
            member.size = path.stat().st_size
            with path.open("rb") as file:
                archive.addfile(member, file)


def list_outputs(release: Release, directory: Path, mode: str) -> str:
    cluster = LocalCluster(prepare(directory, 3, free_base_port(3), mode), http=True)
    with release.running(cluster):
        return release.run(command("list_outputs", cluster.config.path))


def main(commit: str) -> None:
    target = DATA / commit
    target.mkdir(exist_ok=True)
    with tempfile.TemporaryDirectory() as scratch:
        release = Release.export(commit, Path(scratch))
        for mode in MODES if commit == PREVIOUS else ():
            (target / f"{mode}-outputs.txt").write_text(list_outputs(release, Path(scratch, mode), mode))
        for mode, scenario in SCENARIOS[commit]:
            directory = Path(scratch, f"{mode}-{scenario}")
            if not (archive := target / f"{directory.name}.tar.xz").exists():
                release.run(command("write_data", directory, mode, scenario))
                pack(directory, archive)


if __name__ == "__main__":
    main(*sys.argv[1:])
