"""What the previous release's manual shows still exists: Python names, commands, options, variables and settings."""

import ast
import functools
import importlib
import inspect
import re
import subprocess

import click
import pytest
from harness.manual import REPOSITORY
from harness.processes import running_cluster

from compat.release import DATA, MODES, PREVIOUS, command
from paxoskv.check import pytest_plugin
from paxoskv.cli import main
from paxoskv.server import config

# The deliberate breaks. The changelog has an upgrade step for each.
REMOVED_FROM_PYTHON = {"paxoskv.connect(linger)", "paxoskv.sync.connect(linger)"}
REMOVED_FROM_COMMANDS = {f"{name} {flag}" for name in ("bench", "compare") for flag in ("--linger", "--no-linger")}

MODULES = {"python-api": "paxoskv", "errors": "paxoskv", "check-api": "paxoskv.check", "testing-api": "paxoskv.testing"}
FLAG = r"`(--?[a-z][\w-]*)( [^`]+)?`"


@pytest.fixture(scope="module")
def manual(export_release):
    """The pages by their paths below `docs/`, without the suffix."""
    docs = export_release(PREVIOUS).source / "docs"
    return {str(path.relative_to(docs).with_suffix("")): path.read_text() for path in docs.rglob("*.md")}


def sections(page):
    """Return the text under each heading."""
    _, *parts = re.split(r"^##+ (.+)\n", page, flags=re.M)
    return dict(zip(parts[::2], parts[1::2], strict=True))


def has_attribute(owner, name):
    own = [base for base in inspect.getmro(owner) if base.__module__.startswith("paxoskv")]
    return hasattr(owner, name) or any(
        name in inspect.get_annotations(base) or re.search(rf"\bself\.{name}\b", inspect.getsource(base))
        for base in own
    )


def changed_parameters(name, shown, function):
    """Yield each parameter that has gone, moved, changed its default, or become required."""
    current = {key: each for key, each in inspect.signature(function).parameters.items() if key != "self"}
    positional = [each.arg for each in shown.posonlyargs + shown.args]
    defaults = dict(zip(reversed(positional), reversed(shown.defaults), strict=False))
    defaults |= {each.arg: default for each, default in zip(shown.kwonlyargs, shown.kw_defaults, strict=True)}
    movable = [key for key, each in current.items() if each.kind <= each.POSITIONAL_OR_KEYWORD]
    for key in positional + [each.arg for each in shown.kwonlyargs]:
        default = defaults.get(key)
        if (
            key not in current
            or (key in positional and movable[positional.index(key) :][:1] != [key])
            or (default is not None and current[key].default is inspect.Parameter.empty)
            or (isinstance(default, ast.Constant) and default.value != ... and current[key].default != default.value)
        ):
            yield f"{name}({key})"
    for key, each in current.items():
        is_required = each.default is each.empty and each.kind not in (each.VAR_POSITIONAL, each.VAR_KEYWORD)
        if is_required and key not in positional and key not in defaults:
            yield f"{name}({key})"


def changes_of(module, path, text):
    """Yield how an object differs from its section of the reference."""
    name = f"{module}.{path}"
    owner, _, member = path.partition(".")
    found = getattr(importlib.import_module(module), owner, None)
    if found is None or (member and not has_attribute(found, member)):
        yield name
        return
    found = getattr(found, member, None) if member else found
    block = re.match(r"\s*```python\n(.*?)```", text, re.S)
    for parameters in re.findall(
        r"^(?:async )?def \w+(?:\[.*?\])?(\(.*?\)) ->", block[1] if block else "", re.M | re.S
    ):
        yield from changed_parameters(name, ast.parse(f"def shown{parameters}: ...").body[0].args, found)
    if inspect.isclass(found):
        listed = re.search(r"^\*\*Attributes:\*\*\n\n(.*?)(\n\n|\Z)", text, re.M | re.S)
        attributes = re.findall(r"^- `(\w+)`", listed[1], re.M) if listed else []
        yield from (f"{name}.{each}" for each in attributes if not has_attribute(found, each))


@pytest.mark.interpreted
def test_the_python_names_and_parameters_are_kept(manual):
    shown = [
        (module, heading.strip("`"), text)
        for page, module in MODULES.items()
        for heading, text in sections(manual[f"reference/{page}"]).items()
        if re.fullmatch(r"`[\w.]+`", heading)
    ]
    # The blocking client has the same methods and arguments.
    blocking = ("Client.", "Lock.", "Election.", "Lease.", "Watch.", "Atomic.", "Transaction.")
    shown += [
        ("paxoskv.sync", path if path == "connect" else f"Blocking{path}", text)
        for module, path, text in shown
        if module == "paxoskv" and (path == "connect" or path.startswith(blocking))
    ]
    assert len(shown) > 180
    assert {change for each in shown for change in changes_of(*each)} == REMOVED_FROM_PYTHON


def test_the_pytest_fixtures_are_kept(manual):
    shown = re.findall(r"^(?:\||-) `(\w+)[`(]", sections(manual["reference/check-api"])["pytest fixtures"], re.M)
    assert "assert_linearizable" in shown
    fixtures = {value.name for value in vars(pytest_plugin).values() if hasattr(value, "__wrapped__")}
    assert {*shown} - fixtures == set()


def find_command(name):
    return functools.reduce(
        lambda group, word: group and group.get_command(click.Context(group), word), name.split(), main
    )


def commands_of(page):
    """Return the lines of the command-line reference that describe each command's options."""
    texts = sections(page)

    def option_lines(text):
        return re.findall(r"^- (`-.*)", text, re.M)

    def shared(heading, names):
        flags = {flag for flag, _ in re.findall(FLAG, names)}
        lines = option_lines(texts[heading])
        return [
            line for line in lines if names == "All" or flags & {flag for flag, _ in re.findall(FLAG, head_of(line))}
        ]

    commands = {}
    for heading, text in texts.items():
        if heading.startswith("`paxoskv "):
            lines = commands[heading.strip("`").removeprefix("paxoskv ")] = option_lines(text)
            for names in re.findall(r"^\[Common options\]\S+ (.*?)\.", text, re.M):
                lines += shared("Common options", names)
            if "takes all [workload options]" in text:
                lines += shared("Workload options", "All")
    for names, users in re.findall(r"^\| (All|`.*?) \| (.*) \|$", texts["Connection options"], re.M):
        for user in re.findall(r"`(.+?)`", users):
            for name in [name for name in commands if name.startswith(f"{user} ")] or [user]:  # A group's commands.
                commands[name] += shared("Connection options", names)
    return commands


def head_of(line):
    """Return the flags and choices of an option's line."""
    return re.match(r"(?:`[^`]*`|[^:`])*", line)[0]


def lost_options(name, lines):
    if (found := find_command(name)) is None:
        yield name
        return
    options = {flag: each for each in found.params for flag in each.opts + each.secondary_opts}
    for line in lines:
        flags = re.findall(FLAG, head_of(line))
        for flag, value in flags:
            if flag not in options or (value and options[flag].is_flag):
                yield f"{name} {flag}"
        if option := options.get(flags[0][0]):
            for choice in re.findall(r"`(\w[\w-]*)`", head_of(line).partition(" (")[2]):
                option.type.convert(choice, option, None)  # Raises BadParameter if it is no longer accepted.
            yield from (f"{name} ${each}" for each in re.findall(r"Variable: `(\w+)`", line) if option.envvar != each)


def test_the_commands_and_their_options_are_kept(manual):
    commands = commands_of(manual["reference/cli"])
    assert sum(map(len, commands.values())) > 400
    assert {lost for each in commands.items() for lost in lost_options(*each)} == REMOVED_FROM_COMMANDS


def variables_of(group):
    yield from (each.envvar for each in group.params)
    if isinstance(group, click.Group):
        context = click.Context(group)
        for name in group.list_commands(context):
            yield from variables_of(group.get_command(context, name))


def test_the_variables_are_kept(manual):
    def named_in(texts):
        return {name for text in texts for name in re.findall(r"\bPAXOSKV_\w+", text)}

    sources = [*REPOSITORY.glob("paxoskv/**/*.py"), *REPOSITORY.glob("deploy/*.*"), REPOSITORY / "setup.py"]
    shown = named_in(text for page, text in manual.items() if page.startswith(("guides/", "reference/")))
    assert len(shown) > 20
    assert shown - named_in(path.read_text() for path in sources) - {*variables_of(main)} == set()


def test_the_settings_are_kept(manual, tmp_path):
    page, path = manual["reference/configuration"], tmp_path / "cluster.toml"
    [example] = re.findall(r"```toml\n(.*?)```", page, re.S)
    path.write_text(example)
    assert config.load(path).replicas == 3

    # The page describes these outside its example.
    in_entry = 'tls_dir = "certs"\nlisten_client = "[::]:7401"\nlisten_peer = "[::]:7501"\n'
    raft = example.replace('"paxos"', '"raft"').replace("replicas = 3", 'election_timeout = "100ms"')
    path.write_text(re.sub(r"(?m)^data = .*\n", lambda line: line[0] + in_entry, raft))
    assert str(config.load(path).node(3).listen_peer) == "[::]:7501"


@pytest.mark.parametrize("mode", MODES)
def test_released_json_keys_exit_codes_routes_metrics_and_redis_commands_are_kept(tmp_path, mode):
    with running_cluster(tmp_path, mode=mode, http=True) as cluster:
        found = subprocess.check_output(command("list_outputs", cluster.config.path), text=True).splitlines()
    released = (DATA / PREVIOUS / f"{mode}-outputs.txt").read_text().splitlines()
    assert [line for line in released if line not in found] == []
