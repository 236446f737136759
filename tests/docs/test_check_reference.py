"""The checker's API reference is generated from its docstrings. REWRITE=1 updates the page."""

import re

import pytest
from harness.api_reference import Reference, qualify
from harness.manual import REPOSITORY, assert_generated, code_blocks, read_page

PAGE = "docs/reference/check-api.md"

GROUPS = {
    "record": ["Recorder", "Call"],
    "check": ["check", "assert_linearizable", "BUDGET", "NotLinearizable", "HistoryWarning"],
    "verdict": ["Result", "Verdict", "Way"],
    "model": ["Model", "ModelOperation.may_return", "FrozenMap", "ModelError"],
    "record-model": ["ModelRecorder", "ModelCall"],
    "record-transactions": ["TransactionRecorder", "TransactionCall"],
    "isolation": ["check_transactions", "assert_consistent", "TransactionResult", "NotConsistent"],
    "files": ["read", "read_transactions", "write", "write_jsonl", "write_edn", "write_html", "Unreadable"],
}
# The page gives one line to each of these, and links to its source.
DATA_CLASSES = [
    "KeyVerdict",
    "Counterexample",
    "ElementAnomaly",
    "ElementCounts",
    "Anomaly",
    "Edge",
    "History",
    "Operation",
]
DATA_CLASSES += ["ModelHistory", "ModelOperation", "TransactionHistory", "Transaction", "Fault", "Keying"]
BRIEF = qualify(
    Recorder="initially history now fault",
    Model="initial validate partition is_read_only describe_operation describe_state",
    ModelRecorder="call",
    ModelCall="returned failed",
    TransactionRecorder="transaction initially",
    TransactionCall="read append write transfer committed failed",
)
# These work like the methods of `Recorder` or `dict`.
OMITTED = qualify(
    ModelRecorder="history now fault", TransactionRecorder="history now fault", FrozenMap="get keys values items"
)
IMPLIED = [
    # The page's own text states these once.
    r" (TypeError|RuntimeError|OSError|ModelError|client|clock): ",
    r"^(?!Model\.|assert_|check_)\S+ ValueError: ",
    r" Returns: A context manager\.",
    r"^assert_\w+ (history|budget|timeout|jobs|consistency|overdrafts): ",
    r"^assert_consistent directory: ",
    r"^check_transactions consistency: ",
    r"^read\w* (format|keys|order|nil_reads|ignore_fields|Returns): ",
    r"^read_transactions (source|progress|model): ",
    # The signature and the first sentence say as much.
    r" (\w+): The \1( to \w+| that was checked)?\.$",
    r"^Transaction\S+ (key|source|target): ",
    r"^(ModelRecorder model|Recorder.fault (node|text)|ModelOperation.may_return value|write_html result): ",
    r"^(Model.initial|check_transactions) Returns: ",
]


class CheckReference(Reference):
    """Leaves the data classes to their docstrings."""

    def __init__(self):
        elsewhere = dict.fromkeys(("Data", "Scalar"), "#checker-api") | dict.fromkeys(DATA_CLASSES, "#data-classes")
        super().__init__("paxoskv.check", GROUPS, elsewhere, implied=IMPLIED, brief=BRIEF)

    def methods(self, name):
        return [each for each in super().methods(name) if each not in OMITTED]

    def format_declaration(self, name):
        """Only the checker creates results, so their constructors are left out."""
        return f"class {name}" if name.endswith("Result") else super().format_declaration(name)

    def format_data_class(self, name):
        item = self.find(name)
        source = item.filepath.relative_to(REPOSITORY).as_posix()
        summary = re.split(r"(?<=\.)\s", item.docstring.value)[0]
        return self.wrap(f"- [`{name}`](../../{source}): {summary}", name, "  ")


@pytest.fixture(scope="module")
def reference():
    return CheckReference()


@pytest.mark.parametrize("group", GROUPS)
def test_the_page_matches_the_docstrings(reference, group):
    assert_generated(PAGE, group, reference.render(group))


def test_the_page_lists_the_data_classes(reference):
    assert_generated(PAGE, "data", "\n".join(map(reference.format_data_class, DATA_CLASSES)))


def test_what_the_page_leaves_to_docstrings_is_described_there(reference):
    names = [each for name in DATA_CLASSES for each in (name, *reference.methods(name))] + OMITTED
    assert [(name, problem) for name in names for problem in reference.find_problems(name)] == []


def test_the_page_lists_the_fixtures(reference):
    fixtures = re.findall(r'fixture\(name="(\w+)"', reference.module["pytest_plugin"].source)
    section = read_page(PAGE).partition("## pytest fixtures")[2]
    assert set(re.findall(r"^\| `(\w+)` \|", section, re.M)) == set(fixtures) != set()


def test_the_example_prints_what_its_comments_say(capsys):
    example = code_blocks(PAGE, "python")[0]
    exec(example, {})
    assert capsys.readouterr().out.splitlines() == re.findall(r"^print.*# (.*)", example, re.M)
