"""Prints the public interface, one fact per line. A compatible version prints every line that the release prints."""

import enum
import importlib
import inspect
from pathlib import Path

import click

from paxoskv.check import pytest_plugin
from paxoskv.cli import main


def describe_parameters(name, function):
    parameters = [each for each in inspect.signature(function).parameters.values() if each.name not in ("self", "_cls")]
    yield f"{name} requires ({', '.join(each.name for each in parameters if each.default is each.empty)})"
    for position, each in enumerate(parameters):
        default = f"={each.default!r}" if isinstance(each.default, int | float | str | bytes | None) else ""
        place = "" if each.kind is each.KEYWORD_ONLY else f" at {position}"
        yield f"{name} takes {each.name}{default}{place}"


def describe(name, value):
    yield name
    if inspect.isroutine(value):
        yield from describe_parameters(name, value)
    elif isinstance(value, enum.EnumType):
        yield from (f"{name}.{key} = {member.value!r}" for key, member in value.__members__.items())
    elif inspect.isclass(value):
        own = [base for base in value.__mro__ if base.__module__.startswith("paxoskv")]
        if issubclass(value, Exception):
            yield from (f"{name} is a {base.__name__}" for base in value.__mro__[1:-3])
        if any("__init__" in vars(base) or "__new__" in vars(base) for base in own):
            yield from describe_parameters(name, value)
        for member in {member for base in own for member in vars(base) if not member.startswith("_")}:
            yield from describe(f"{name}.{member}", getattr(value, member))


def describe_command(name, command):
    yield name
    # Users never type the name of a positional argument.
    required = [each.opts[0] if isinstance(each, click.Option) else "ARG" for each in command.params if each.required]
    yield f"{name} requires ({', '.join(required)})"
    for option in command.params:
        if isinstance(option, click.Option):
            for flag in option.opts + option.secondary_opts:
                yield f"{name} {flag}{'' if option.is_flag else ' VALUE'}"
            if option.envvar:
                yield f"{name} reads ${option.envvar}"
        for choice in getattr(option.type, "choices", ()):
            yield f"{name} {option.opts[0]} accepts {choice}"
    if isinstance(command, click.Group):
        context = click.Context(command)
        for child in command.list_commands(context):
            yield from describe_command(f"{name} {child}", command.get_command(context, child))


def describe_fixtures():
    fixtures = {value.name: value for value in vars(pytest_plugin).values() if hasattr(value, "__wrapped__")}
    yield from (f"pytest fixture {name}" for name in fixtures)
    check = fixtures["assert_linearizable"].__wrapped__(Path())
    yield from describe_parameters("pytest fixture assert_linearizable", check)


def describe_all():
    yield from describe_fixtures()
    yield from describe_command("paxoskv", main)
    for module in map(importlib.import_module, ("paxoskv", "paxoskv.sync", "paxoskv.check")):
        for name in module.__all__:
            yield from describe(f"{module.__name__}.{name}", getattr(module, name))


if __name__ == "__main__":
    print(*sorted(describe_all()), sep="\n")
