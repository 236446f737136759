"""Each rule label, such as A1, is defined once, and no citation names an undefined label.

The manual defines a label in bold and in parentheses, or as the first cell of a table row. A module defines one by
starting a line of its docstring with the label in parentheses. Any other mention is a citation.

The labels in the Ivy models are citations too. Each must also name a rule that has a mutant.
"""

import ast
import re
from collections import defaultdict
from pathlib import Path

import pytest
from harness.manual import REPOSITORY

LABEL = r"[A-Z][0-9]{1,2}"
CITING_FILES = ("paxoskv/**/*.py", "tests/**/*.py", "tests/scenarios/**/*.txt", "tests/raft/**/*.txt", "docs/**/*.md")
CITING_FILES += ("spec/*.ivy",)
MODELS = sorted(REPOSITORY.glob("spec/*.ivy"))
# By function, the position of the argument that names a mutant's rule.
RULE_ARGUMENT = {"Mutant": 1, "MethodMutant": 1, "catches": 0}


def read_files(*patterns: str) -> dict[Path, str]:
    paths = sorted(path for pattern in patterns for path in REPOSITORY.glob(pattern))
    return {path.relative_to(REPOSITORY): path.read_text(encoding="utf-8") for path in paths}


def find_definitions() -> dict[str, list[Path]]:
    """Return the files that define each label, with one item per definition."""
    definitions = defaultdict(list)
    for path, text in read_files("docs/**/*.md").items():
        for bold, cell in re.findall(rf"\*\*\(({LABEL})\)|^\| ({LABEL}) \|", text, re.M):
            definitions[bold or cell].append(path)
    for path, text in read_files("paxoskv/**/*.py").items():
        docstring = text.split('"""')[1] if text.startswith('"""') else ""
        for label in re.findall(rf"^(?:- )?\(({LABEL})\) ", docstring, re.M):
            definitions[label].append(path)
    return definitions


def test_each_label_is_defined_once():
    assert {label: paths for label, paths in find_definitions().items() if len(paths) > 1} == {}


def test_labels_with_the_same_letter_are_defined_in_one_file():
    homes = defaultdict(set)
    for label, paths in find_definitions().items():
        homes[label[0]].update(paths)
    assert {letter: paths for letter, paths in homes.items() if len(paths) > 1} == {}


def test_each_cited_label_is_defined():
    citations = {
        (label, path)
        for path, text in read_files(*CITING_FILES).items()
        for label in re.findall(rf"\b{LABEL}\b", text)
        # The transaction checker has its own names: G for Adya's anomalies, and T for transactions.
        if not (label[0] in "GT" and re.search("(check|verify).*transaction|transaction_check", str(path)))
        and not (label[0] == "Z" and "spec" in str(path))  # The solver.
    }
    assert citations
    defined = find_definitions()
    assert {(label, path) for label, path in citations if label not in defined} == set()


@pytest.fixture(scope="module")
def rules_with_mutants():
    """The rules that mutants of the Paxos engine, storage and transactions break. The reference's do not count."""
    rules = set()
    files = ("tests/harness/mutants.py", "tests/paxos/**/*.py", "tests/sim/**/*.py", "tests/storage/**/*.py")
    for path, text in read_files(*files).items():
        if "reference" in path.name or not re.search(r"Mutant\(|catches\(", text):
            continue
        for call in [node for node in ast.walk(ast.parse(text)) if isinstance(node, ast.Call)]:
            index = RULE_ARGUMENT.get(ast.unparse(call.func).rpartition(".")[2])
            if index is not None and isinstance(call.args[index], ast.Constant):
                rules.add(call.args[index].value)
    return rules


@pytest.mark.parametrize("model", MODELS, ids=lambda path: path.name)
def test_each_label_of_a_model_names_a_rule_of_the_manual_and_a_mutant(model, rules_with_mutants):
    rules = set(re.findall(r"^ *[^\s#].*# \[(\S+) .*\]$", model.read_text(), re.M))
    assert rules
    assert rules - {label for label, [path] in find_definitions().items() if path.suffix == ".md"} == set()
    assert rules - rules_with_mutants == set()
