"""The checker's API reference is generated from its docstrings. REWRITE=1 updates the page."""

import re

import pytest
from harness.api_reference import Reference, format_signature, section_items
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


# Only the checker creates these, so their attributes are all that a reader needs.
RESULTS = {"Result", "KeyVerdict", "Counterexample", "TransactionResult", "Anomaly", "Edge", "Keying"}
# The page's introduction states these once.
GENERAL_ERRORS = r"- `(TypeError`: .* has the wrong type|RuntimeError`: This was called outside the call's block)\."


class CheckReference(Reference):
    """Describes what several names share only once, and adds the fixtures of the pytest plugin."""

    def find(self, name):
        return self.module[name] if name.startswith("pytest_plugin.") else super().find(name)

    def methods(self, name):
        """Leave out the methods that all recorders inherit, except for the first recorder."""
        shared = ("now", "fault") if name in ("ModelRecorder", "TransactionRecorder") else ()
        return [each for each in super().methods(name) if each.partition(".")[2] not in shared]

    def format_declaration(self, name):
        return f"class {name}" if name in RESULTS else super().format_declaration(name)

    def format_attribute(self, owner, attribute, text):
        if re.search(rf"[ (]{attribute.name}: ", self.format_declaration(owner)):  # The signature has its type.
            return self.wrap(f"- `{attribute.name}`: {text}", owner, "  ")
        return super().format_attribute(owner, attribute, text)

    def render_description(self, name):
        blocks = iter(super().render_description(name))
        for block in blocks:
            if block not in ("**Arguments:**", "**Raises:**"):
                yield block
                continue
            entries = re.split(r"\n(?=- )", next(blocks))
            if block == "**Arguments:**":
                entries = self.shorten_arguments(name, entries)
            if entries := [each for each in entries if not re.fullmatch(GENERAL_ERRORS, each)]:
                yield from (block, "\n".join(entries))

    def shorten_arguments(self, name, entries):
        """Drop descriptions that only repeat the name, and link to an earlier entry that has the same one."""
        own, repeated = [], {}
        for entry, argument in zip(entries, section_items(self.find(name), "parameters"), strict=True):
            if re.fullmatch(rf"The {argument.name}( to \w+)?\.", argument.description):
                continue
            first = next(each for each in (*self.headings, name) if self.describes(each, argument))
            if first == name or len(argument.description.split()) < 8:
                own.append(entry)
            else:
                repeated.setdefault(first, []).append(f"`{argument.name}`")
        return own + [
            f"- {', '.join(names)}: See [`{first}`]({self.links[first]})." for first, names in repeated.items()
        ]

    def describes(self, name, argument):
        return any(
            (each.name, each.description.split()) == (argument.name, argument.description.split())
            for each in section_items(self.find(name), "parameters")
        )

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


@pytest.fixture(scope="module")
def reference():
    return CheckReference("paxoskv.check", GROUPS, elsewhere=dict.fromkeys(("Data", "Scalar"), "#checker-api"))


@pytest.mark.parametrize("group", GROUPS)
def test_the_page_matches_the_docstrings(reference, group):
    assert_generated(PAGE, group, reference.render(group))


def test_the_page_matches_the_fixtures(reference):
    assert_generated(PAGE, "fixtures", "\n\n".join(reference.render_fixtures()))


def test_the_example_prints_what_its_comments_say(capsys):
    example = code_blocks(PAGE, "python")[0]
    exec(example, {})
    assert capsys.readouterr().out.splitlines() == re.findall(r"^print.*# (.*)", example, re.M)
