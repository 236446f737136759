"""The checker's API reference is generated from its docstrings. REWRITE=1 updates the page."""

import re

import pytest
from harness.api_reference import Reference, format_signature
from harness.manual import assert_generated, code_blocks

PAGE = "docs/reference/check-api.md"

GROUPS = {
    "record": ["Recorder", "Call"],
    "check": ["check", "assert_linearizable", "BUDGET", "NotLinearizable", "HistoryWarning"],
    "verdict": ["Result", "KeyVerdict", "Verdict", "Way", "Counterexample"],
    "model": ["Model", "ModelOperation", "FrozenMap", "ModelError"],
    "record-model": ["ModelRecorder", "ModelCall"],
    "record-transactions": ["TransactionRecorder", "TransactionCall"],
    "isolation": ["check_transactions", "assert_consistent", "TransactionResult", "Anomaly", "Edge", "NotConsistent"],
    "files": ["read", "read_transactions", "write", "write_jsonl", "write_html", "Unreadable"],
    "histories": ["History", "Operation", "ModelHistory", "TransactionHistory", "Transaction", "Fault", "Keying"],
}


class CheckReference(Reference):
    """Also describes the pytest plugin, whose fixtures have other names than the functions that define them."""

    def find(self, name):
        return self.module[name] if name.startswith("pytest_plugin.") else super().find(name)

    def render_fixtures(self):
        plugin = self.module["pytest_plugin"]
        for function in plugin.functions.values():
            for name in re.findall(r"fixture\(name='(\w+)'", " ".join(str(each.value) for each in function.decorators)):
                yield f"### `{name}` fixture"
                assert function.docstring, name
                yield from self.render_description(f"pytest_plugin.{function.name}")
                if name.startswith("assert_"):
                    call = f"pytest_plugin.{function.returns}.__call__"
                    assert not list(self.find_problems(call))
                    yield f"```python\n{format_signature(f'def {name}', self.find(call), self.links)}\n```"
                    yield from self.render_description(call)


@pytest.fixture(scope="module")
def reference():
    return CheckReference("paxoskv.check", GROUPS, elsewhere=dict.fromkeys(("Data", "Scalar"), "#checker-api"))


@pytest.mark.extended
@pytest.mark.parametrize("group", GROUPS)
def test_the_page_matches_the_docstrings(reference, group):
    assert_generated(PAGE, group, reference.render(group))


@pytest.mark.extended
def test_the_page_matches_the_fixtures(reference):
    assert_generated(PAGE, "fixtures", "\n\n".join(reference.render_fixtures()))


def test_the_example_prints_what_its_comments_say(capsys):
    example = code_blocks(PAGE, "python")[0]
    exec(example, {})
    assert capsys.readouterr().out.splitlines() == re.findall(r"^print.*# (.*)", example, re.M)
