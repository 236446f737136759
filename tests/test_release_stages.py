"""`make test-release` repeats exactly the stages that have not passed on the present files."""

from pathlib import Path

import pytest
import release_stages
from release_stages import Stage


@pytest.fixture(autouse=True)
def _in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def run(**scripts):
    """Run stages that each test the file of their own name. Returns those that ran, and those that have not passed."""
    Path("log").write_text("")
    stages = {name: Stage(name, ["sh", "-c", f"echo {name} >>log; {text}"], [name]) for name, text in scripts.items()}
    for name in stages:
        Path(name).touch()
    failed = release_stages.run([*stages], stages.get)
    return Path("log").read_text().split(), failed


def test_only_failed_and_outdated_stages_are_repeated():
    scripts = {"a": "true", "b": "test -e fixed", "c": "true"}
    assert run(**scripts) == (["a", "b", "c"], ["b"])
    Path("fixed").touch()
    assert run(**scripts) == (["b"], [])
    assert run(**scripts) == ([], [])
    Path("c").write_text("changed")
    assert run(**scripts) == (["c"], [])


def test_a_stage_does_not_count_if_its_files_change_before_the_run_ends():
    assert run(a="true", b="echo x | tee -a a >>b") == (["a", "b"], ["a", "b"])


@pytest.mark.parametrize(
    ("changed", "repeated"),
    [
        ("CHANGELOG.md", set()),
        ("tests/long_cases.json", set()),
        ("docs/unread.md", set()),
        ("docs/read.md", {"system", "cli"}),
        ("docs/guides/any.md", {"sim"}),
        ("docs/examples/service.py", {"sim", "system", "cli"}),
        ("tests/sim/test_own.py", {"sim"}),
        ("tests/sim/system/test_importer.py", {"system"}),
        ("tests/cli/test_imported.py", {"sim", "system", "cli"}),
        ("tests/harness/helper.py", {"sim", "system", "cli"}),
        ("paxoskv/new.py", {"sim", "system", "cli"}),
    ],
)
def test_a_change_outdates_the_stages_that_can_see_it(changed, repeated):
    def write(name, text):
        Path(name).parent.mkdir(parents=True, exist_ok=True)
        with open(name, "a") as file:
            file.write(text)
        stages = release_stages.list_stages([str(path) for path in Path().rglob("*.*")])
        return {stage.name.removeprefix("test-long-"): release_stages.compute_stamp(stage) for stage in stages}

    write("tests/harness/page.py", 'PAGE = read_page("docs/read.md")\n')
    write("tests/cli/test_imported.py", "from harness.page import PAGE\n")
    write("tests/sim/test_guides.py", 'read_page(f"docs/guides/{name}.md")\n')
    before = write("tests/sim/system/test_importer.py", "from cli import (\n    test_imported,\n)\n")
    after = write(changed, "# changed\n")
    assert {name for name in ("sim", "system", "cli") if before[name] != after[name]} == repeated
    assert before["test"] != after["test"]


def test_publishing_figures_repeats_only_the_stages_that_check_them(monkeypatch):
    monkeypatch.chdir(Path(__file__).parents[1])
    published = ["README.md", "docs/benchmarks.md", "docs/guarantees.md", "comparison/results/results.json"]
    stages = release_stages.list_stages([*published, *map(str, Path("tests").rglob("*.py"))])
    repeated = {stage.name.removeprefix("test-long-") for stage in stages if set(published) & set(stage.files)}
    # tests/compat names the pages of the previous release, which cannot be told from the present ones.
    assert repeated == {"test", "test-docs", "docs", "comparison", "tree", "compat"}
