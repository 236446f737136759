"""Renders the help texts of the command line as the Markdown of docs/reference/cli.md."""

import inspect
import re
import textwrap
from collections import Counter
from collections.abc import Iterator

import click

from paxoskv.cli import _SECTIONS, main

_WIDTH = 125
_CONNECTION, _COMMON, _WORKLOAD = "Connection options", "Common options", "Workload options"
# Options that compute their default describe it at the end of their help.
_DESCRIBED_DEFAULT = re.compile(r"\s*\[default: (.*)\]$")
# The page's introduction says this much about `--json`, and names its variable.
_PLAIN_JSON = re.compile(r"(Print|Report) (the [\w ,]+|an error) as (JSON|one JSON object)\.")
# Help is plain text. Match its code spans, and the flags, variables and file names that should become one.
_CODE = re.compile(
    r"`[^`]+`|(?<![\w-])--(?:(?:op|driver|distribution) [a-z-]+|[a-z][a-z-]*(?: \d\w*| N\b)?)|(?<!\S)--?(?=[\s,])"
    r"|\b[A-Za-z]+_\w+(?:=\w+)?|\b\w+://|\\\w+|''|\[key value\]"
    r"|\b\w[\w/-]*\.(?:toml|jsonl|json|html|log|env|crt|key|txt|py|previous)\b(?::Class)?|\bmodule:Class"
)


def commands(group: click.Group = main, path: str = "paxoskv") -> Iterator[tuple[str, click.Command]]:
    """Yield the full name and the command for everything below `group`, each group before its subcommands."""
    context = click.Context(group)
    for name in group.list_commands(context):
        command = group.get_command(context, name)
        yield f"{path} {name}", command
        if isinstance(command, click.Group):
            yield from commands(command, f"{path} {name}")


def _prose(text: str) -> str:
    return _CODE.sub(lambda match: f"`{match[0].strip('`')}`", " ".join(text.split()))


def _wrap(text: str) -> str:
    return textwrap.fill(text, _WIDTH, break_long_words=False, break_on_hyphens=False)


def _fenced(language: str, text: str) -> str:
    return f"```{language}\n{textwrap.dedent(text)}\n```"


def _description(command: click.Command) -> Iterator[str]:
    for paragraph in inspect.cleandoc(command.help).split("\n\n"):
        # Click does not rewrap a paragraph that starts with \b. Such a block may have a title.
        if not paragraph.startswith("\b\n"):
            yield _wrap(_prose(paragraph))
            continue
        block = paragraph.removeprefix("\b\n")
        title = ""
        if not block.startswith(" "):
            title, _, block = block.partition("\n")
        if title == "Examples:":
            if not isinstance(command, click.Group):  # Its subcommands have their own.
                yield _fenced("sh", block)
            continue
        if title:
            yield _prose(title)
        yield _fenced("text", block)


def _number(value: float) -> str:
    return str(int(value) if value == int(value) else value)


def _type(parameter: click.Parameter) -> str:
    kind = parameter.type
    if isinstance(kind, click.Choice):
        return ", ".join(f"`{choice}`" for choice in kind.choices)
    name = (
        kind.name.removesuffix(" range")
        .replace("float", "number")
        .replace("boolean", "flag")
        .replace("filename", "file")
    )
    if not isinstance(kind, click.IntRange | click.FloatRange) or kind.min is None:
        return name
    if kind.max is not None:
        return f"{name}, {_number(kind.min)} to {_number(kind.max)}"
    return f"{name}, {'above' if kind.min_open else 'at least'} {_number(kind.min)}"


def _default(option: click.Option) -> str:
    if described := _DESCRIBED_DEFAULT.search(option.help):
        text = described[1]
        if f"--{text}" in option.opts:
            return f"`--{text}`"
        return re.sub(r"^\d+\b", r"`\g<0>`", _prose(text))
    if option.required:
        return "required"
    value = option.to_info_dict()["default"]
    if value is None or value == "" or (option.is_flag and not option.secondary_opts):
        return ""
    if option.is_flag:
        return f"`{(option.opts if value else option.secondary_opts)[0]}`"
    if isinstance(value, str) and "," in value:
        return ", ".join(f"`{part}`" for part in value.split(","))  # A long list must be able to wrap.
    return f"`{_number(value) if isinstance(value, float) else value}`"


def _option_row(option: click.Option, command: click.Command) -> str:
    takes_placeholder = not option.is_flag and not isinstance(option.type, click.Choice)
    placeholder = f" {option.make_metavar(click.Context(main))}" if takes_placeholder else ""
    names = ", ".join(f"`{flag}{placeholder}`" for flag in (*option.opts, *option.secondary_opts))
    description = _prose(_DESCRIBED_DEFAULT.sub("", option.help))
    for choice in getattr(option.type, "choices", ()):
        description = re.sub(rf"(^|\. ){choice}(?=[ :])", rf"\1`{choice}`", description)
    if option.envvar and not re.search(r"Every option .*has an\s+environment variable", command.help):
        description += f" Variable: `{option.envvar}`."
    # A placeholder such as FILE or N already shows the type, so only choices and bounds are stated.
    if isinstance(option.type, click.Choice):
        names += f" ({_type(option)})"
    elif bounds := _type(option).partition(", ")[2]:
        names += f" ({bounds})"
    if default := _default(option):
        description += " Required." if option.required else f" Default: {default.removesuffix('.')}."
    return f"- {names}: {description}"


def _options(command: click.Command) -> list[click.Option]:
    return [each for each in command.params if isinstance(each, click.Option) and not each.hidden]


def _option_rows(command: click.Command) -> list[str]:
    return [_option_row(each, command) for each in _options(command) if "--json" not in each.opts]


def _flags(rows: list[str]) -> str:
    return ", ".join(f"`{re.search(r'--[a-z-]+', row)[0]}`" for row in rows)


def _list(rows: list[str]) -> str:
    return "\n".join(rows)


def _argument(argument: click.Argument) -> str:
    facts = [_type(argument)]
    if not argument.required:
        default = argument.to_info_dict()["default"]
        facts.append(f"default `{default}`" if default else "optional")
    return f"`{argument.human_readable_name.strip('[].')}` ({'; '.join(facts)})"


def _anchor(heading: str) -> str:
    return "#" + heading.lower().replace(" ", "-")


def _command(name: str, command: click.Command, shared: dict[str, list[str]]) -> Iterator[str]:
    yield f"{'#' * (name.count(' ') + 2)} `{name}`"
    arguments = [each for each in command.params if isinstance(each, click.Argument)]
    if arguments:
        pieces = [each for each in command.collect_usage_pieces(click.Context(command)) if each != "[OPTIONS]"]
        yield f"`{' '.join([name, *pieces])}`"
    # An example that is only the command's name would repeat the heading.
    yield from (part for part in _description(command) if part != _fenced("sh", name))
    if isinstance(command, click.Group):
        return
    # The usage line already says all there is to say about text and paths.
    if typed := [_argument(each) for each in arguments if _type(each) not in ("text", "file", "directory", "path")]:
        yield _wrap(f"Arguments: {', '.join(typed)}.")
    rows = _option_rows(command)
    if own := [row for row in rows if not any(row in each for each in shared.values())]:
        yield _list(own)
    notes = []
    if all(row in rows for row in shared[_WORKLOAD]):
        notes.append(f"It also takes all [workload options]({_anchor(_WORKLOAD)}).")
    if common := [row for row in rows if row in shared[_COMMON]]:
        notes.append(f"[Common options]({_anchor(_COMMON)}): {_flags(common)}.")
    [json] = [each for each in _options(command) if "--json" in each.opts]
    if not _PLAIN_JSON.fullmatch(json.help):
        notes.append(f"`--json`: {_prose(json.help)}")
    if notes:
        yield _wrap(" ".join(notes))


def _takers(rows: list[str], by_name: dict[str, click.Command]) -> str:
    """List the commands by the options among `rows` that they take. A group stands for all its subcommands."""
    taken = {name: _flags([row for row in rows if row in _option_rows(each)]) for name, each in by_name.items()}
    for name, command in by_name.items():
        if isinstance(command, click.Group):
            below = [path for path, _ in commands(command, name)]
            if len({taken[path] for path in below}) == 1:
                taken[name] = taken[below[0]]
                taken |= dict.fromkeys(below, "")
    lines = ["| Options | Commands that take them |", "| --- | --- |"]
    for flags in sorted(set(taken.values()) - {""}, key=lambda each: (-len(each), each)):
        names = ", ".join(f"`{name.removeprefix('paxoskv ')}`" for name in taken if taken[name] == flags)
        lines.append(f"| {'All' if flags == _flags(rows) else flags} | {names} |")
    return "\n".join(lines)


def render() -> str:
    """Return the shared options, and then the commands in the sections of `paxoskv --help`."""
    by_name = dict(commands())

    def rows_of_both(first: str, second: str) -> list[str]:
        others = _option_rows(by_name[second])
        return [row for row in _option_rows(by_name[first]) if row in others]

    connection = rows_of_both("paxoskv get", "paxoskv put")
    workload = rows_of_both("paxoskv bench", "paxoskv compare")
    uses = Counter(row for command in by_name.values() for row in _option_rows(command))
    common = sorted(row for row, count in uses.items() if count >= 3 and row not in connection + workload)
    shared = {_CONNECTION: connection, _COMMON: common, _WORKLOAD: workload}
    parts = [
        "## Shared options",
        f"### {_CONNECTION}",
        _list(connection),
        _takers(connection, by_name),
        f"### {_COMMON}",
        "Each command below says which of these it takes.",
        _list(common),
        f"### {_WORKLOAD}",
        _list(workload),
    ]
    for title, names in _SECTIONS.items():
        parts.append(f"## {title}")
        for name, command in by_name.items():
            if name.split()[1] in names:
                parts += _command(name, command, shared)
    return "\n\n".join(parts) + "\n"
