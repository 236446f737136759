"""Compiled code does not rely on a narrowed attribute when it tests whether that attribute has changed.

mypy assumes that an attribute keeps its value across calls and awaits, and mypyc checks that assumption at run time. So
`self.spare = None; await connect(); if self.spare is None` raises TypeError, but only in the compiled build.
This finds the forms that involve None, and not those of `isinstance`.
"""

import runpy
import sys
from pathlib import Path
from unittest import mock

from harness.manual import REPOSITORY

ANYTHING = ("object", "builtins.object")


def stale_reads(paths):
    """Return where attributes are read while narrowed to None, or compared with None while narrowed to a class."""
    from mypy import build, nodes, types
    from mypy.find_sources import create_source_list
    from mypy.options import Options
    from mypy.server.subexpr import get_subexpressions

    options = Options()
    options.preserve_asts = options.export_types = options.ignore_missing_imports = True
    options.incremental = False
    sources = create_source_list([str(path) for path in paths], options)
    result = build.build(sources, options)

    def is_attribute(expression, kind):
        found = types.get_proper_type(result.types.get(expression))
        return isinstance(expression, nodes.MemberExpr) and isinstance(found, kind) and str(found) not in ANYTHING

    def is_stale(expression):
        if isinstance(expression, nodes.ComparisonExpr):
            left, right = expression.operands[:2]
            return isinstance(right, nodes.NameExpr) and right.name == "None" and is_attribute(left, types.Instance)
        return is_attribute(expression, types.NoneType)

    return sorted(
        {
            f"{source.path}:{expression.line}"
            for source in sources
            for expression in get_subexpressions(result.files[source.module])
            if is_stale(expression)
        }
    )


EXAMPLE = """
class Link:
    spare: str | None = None

    def replace(self) -> None:
        self.spare = None
        if self.spare is None:
            self.spare = "new"
        if self.spare is not None:
            print()
"""


def test_no_compiled_module_reads_a_narrowed_attribute_again(tmp_path, monkeypatch):
    monkeypatch.chdir(REPOSITORY)
    with mock.patch.dict(sys.modules, dict.fromkeys(("setuptools", "setuptools.command.build_ext"), mock.MagicMock())):
        modules = runpy.run_path("setup.py")["compiled_modules"]()
    example = tmp_path / "example.py"
    example.write_text(EXAMPLE)
    assert Path("paxoskv/server/peers/link.py") in modules
    assert stale_reads([example, *modules]) == [f"{example}:7", f"{example}:9"]
