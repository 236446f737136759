"""Has the released version write the fixtures in `data/`: PYTHONPATH=tests python -m compat.generate"""

import itertools
import tarfile
import tempfile
from pathlib import Path

from compat.release import DATA, ENDINGS, MODES, Release, command


def pack(directory: Path, target: Path) -> None:
    with tarfile.open(target, "w:xz") as archive:
        for path in [directory / "expected.json", directory / "cluster.toml", *sorted(directory.glob("node-?/*"))]:
            member = tarfile.TarInfo(str(path.relative_to(directory)))
            member.size = path.stat().st_size
            with path.open("rb") as file:
                archive.addfile(member, file)


def main() -> None:
    with tempfile.TemporaryDirectory() as scratch:
        release = Release.export(Path(scratch))
        (DATA / "interface.txt").write_text(release.run(command("list_interface")))
        for mode, ending in itertools.product(MODES, ENDINGS):
            directory = Path(scratch, f"{mode}-{ending}")
            release.run(command("write_data", directory, mode, ending))
            pack(directory, DATA / f"{directory.name}.tar.xz")


if __name__ == "__main__":
    main()
