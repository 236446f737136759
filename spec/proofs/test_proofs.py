"""Ivy proves each model, and rejects three faults that release 0.5.0 had."""

import os
import re
import subprocess
import sys

import pytest
from tools.labels import MODELS, SPEC, text_without


def ivy_check(path, *options):
    """Return the output. A fixed hash seed makes Ivy build the same formulas each time."""
    command = [sys.executable, "-O", "-W", "ignore", SPEC / "tools/ivy_check.py", *options, path.name]
    environment = {**os.environ, "PYTHONHASHSEED": "0"}
    result = subprocess.run(command, cwd=path.parent, env=environment, capture_output=True, text=True, check=False)
    return result.stdout + result.stderr


def failures(output):
    """Return each obligation that has not passed, after the action that it belongs to."""
    found, action = [], "the initial state"
    for line in map(str.strip, output.splitlines()):
        if match := re.fullmatch(r"\(internal\) (\w+)|in action (\w+) when .*", line):
            action = match[1] or match[2]
        elif "FAIL" in line or "error" in line.lower():
            found.append(f"{action}: {line}")
    return found


# Each worker begins with two tests. This order gives the two long proofs to different workers.
@pytest.mark.parametrize("model", list(dict.fromkeys(["move.ivy", "attempts.ivy", "register.ivy", *MODELS])))
def test_ivy_proves(model):
    output = ivy_check(SPEC / model)
    assert output.split()[-1:] == ["OK"], "\n".join(failures(output)) or output[-2000:]
    assert "BOUNDED" not in output


@pytest.mark.parametrize("model", MODELS)
def test_the_axioms_do_not_prove_everything(model, tmp_path):
    """The runs show that the axioms hold for a few numbers, but Ivy reads them for all."""
    declarations = (SPEC / model).read_text().partition("\nafter init")[0]
    (tmp_path / model).write_text(declarations + "\ninvariant false\n")
    assert "FAIL" in ivy_check(tmp_path / model)


@pytest.mark.parametrize("model", MODELS)
def test_nothing_is_assumed_among_the_actions_or_in_the_proof(model):
    actions, _, proof = (SPEC / model).read_text().partition("\nafter init")[2].partition("- Proof\n")
    declarations = {"relation", "function", "definition", "invariant"}
    assert set(re.findall(r"^\w+", proof, re.M)) <= declarations
    assert set(re.findall(r"^\w+", actions, re.M)) <= {*declarations, "export", "action"}


@pytest.mark.parametrize("model", MODELS)
def test_no_name_begins_with_old(model):
    """Ivy silently reads `old_x` as the value that `x` had before the step."""
    assert not re.findall(r"^[^#\n]*\bold_\w+", (SPEC / model).read_text(), re.M)


@pytest.mark.parametrize("model", MODELS)
def test_each_model_has_runs(model):
    assert f'Runs("{model}"' in (SPEC / f"runs/test_{model.removesuffix('.ivy')}.py").read_text()


@pytest.mark.parametrize(
    ("model", "label", "action"),
    [
        ("journal.ivy", "D3 a refused Accept is not journaled", "accept"),
        ("journal.ivy", "C2 a purged record is kept", "save_record"),
        ("register.ivy", "P7 a forwarded write keeps its first ballot", "forward"),
    ],
)
def test_ivy_rejects_a_model_without(model, label, action, tmp_path):
    (tmp_path / model).write_text(text_without(model, label))
    assert "FAIL" in ivy_check(tmp_path / model, f"action={action}")


def test_a_trace_shows_the_step_that_breaks_an_invariant(tmp_path):
    (tmp_path / "register.ivy").write_text(text_without("register.ivy", "F4 a drop raises the floor"))
    output = ivy_check(tmp_path / "register.ivy", "action=drop", "trace=true")
    assert "call drop" in output.partition("FAIL")[2], output[-2000:]
    assert "The proof has failed" in output
