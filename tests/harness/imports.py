"""The import statements of source files. Each file is parsed once, for all tests of the import rules."""

import ast
from collections.abc import Iterator
from functools import cache
from pathlib import Path
from typing import NamedTuple


class Import(NamedTuple):
    """`import module`, or `from module import name`."""

    module: str
    name: str
    is_for_typing: bool
    """Whether it is under TYPE_CHECKING."""

    @property
    def full_name(self) -> str:
        return f"{self.module}.{self.name}" if self.name else self.module


def module_name(path: Path, root: Path) -> str:
    return ".".join(path.relative_to(root).with_suffix("").parts).removesuffix(".__init__")


def is_typing_block(node: ast.AST) -> bool:
    return isinstance(node, ast.If) and isinstance(node.test, ast.Name) and node.test.id == "TYPE_CHECKING"


@cache
def imports_of(path: Path) -> tuple[Import, ...]:
    """Return a file's imports, including those in functions. The tree is not kept: it would slow garbage collection."""
    return tuple(_find_imports(ast.parse(path.read_text(encoding="utf-8")).body, path, False))


def _find_imports(statements: list[ast.stmt], path: Path, is_for_typing: bool) -> Iterator[Import]:
    for node in statements:
        if isinstance(node, ast.Import):
            yield from (Import(alias.name, "", is_for_typing) for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            assert node.level == 0, f"{path} has a relative import"
            yield from (Import(str(node.module), alias.name, is_for_typing) for alias in node.names)
        # Only these fields hold statements. Skipping the expressions saves most of the time.
        for field in ("body", "orelse", "handlers", "finalbody", "cases"):
            if block := getattr(node, field, None):
                yield from _find_imports(block, path, is_for_typing or (field == "body" and is_typing_block(node)))
