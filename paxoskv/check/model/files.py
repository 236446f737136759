"""Imports a Python file from any path, in a way that worker processes can repeat.

A worker unpickles a model by importing its module by name. A file's own name may be taken, as queue.py is, so each file
becomes a submodule of this module, named after its path in hexadecimal. Importing the submodule first imports this
module, which installs the finder that decodes the name.
"""

import importlib
import importlib.util
import os
import sys
from importlib.machinery import ModuleSpec, SourceFileLoader
from types import ModuleType
from typing import Final

__path__: list[str] = []
_PREFIX: Final = f"{__name__}.path_"


def import_file(path: str) -> ModuleType:
    """Import the file once per process. Its directory is appended to `sys.path`, so it can import its siblings."""
    path = os.path.realpath(path)
    if (directory := os.path.dirname(path)) not in sys.path:
        sys.path.append(directory)
    try:
        return importlib.import_module(_PREFIX + os.fsencode(path).hex())
    except ImportError as error:
        if (error.name or "").startswith(__name__):
            raise ImportError("a file with relative imports must be loaded as package.module:Class") from error
        raise


class _Finder:
    @staticmethod
    def find_spec(name: str, path: object = None, target: object = None) -> ModuleSpec | None:
        if not name.startswith(_PREFIX):
            return None
        file = os.fsdecode(bytes.fromhex(name.removeprefix(_PREFIX)))
        loader = SourceFileLoader(name, file)
        # The stubs ask for `load_module`, which Python 3.15 has removed.
        return importlib.util.spec_from_file_location(name, file, loader=loader, submodule_search_locations=None)  # type: ignore[arg-type]


sys.meta_path.append(_Finder)
