"""Loads a user's model from `file.py:Class` or `module:Class`."""

import importlib
import inspect
import os
import sys
from types import ModuleType
from typing import Any

from paxoskv.check.model.model import MODEL_FAILURES, Model, ModelError, locate_error


def load_class(source: str, name: str) -> Model[Any]:
    """Instantiate the class `name` of a file or a module, without arguments. Raises ModelError."""
    prefix = f"cannot load model {f'{source}:{name}'!r}"
    is_file = source.endswith(".py") or os.sep in source
    if is_file and not os.path.isfile(source := os.path.expanduser(source)):
        raise ModelError(f"{prefix}: there is no file {os.path.abspath(source)}")
    try:
        module = _import(source, is_file)
        if (problem := _find_problem(module, name)) is None:
            model: Model[Any] = getattr(module, name)()
            return model
    except MODEL_FAILURES as error:
        raise ModelError(f"{prefix}: {type(error).__name__}: {error}{locate_error(error)}") from error
    raise ModelError(f"{prefix}: {problem}")


def _import(source: str, is_file: bool) -> ModuleType:
    if is_file:
        # Imported here because it installs an import hook.
        from paxoskv.check.model.files import import_file

        return import_file(source)
    if os.getcwd() not in sys.path:
        sys.path.append(os.getcwd())
    return importlib.import_module(source)


def _find_problem(module: ModuleType, name: str) -> str | None:
    if not hasattr(module, name):
        own = [key for key, each in vars(module).items() if _is_model(each) and each.__module__ == module.__name__]
        return f"the module has no attribute {name!r}; " + (
            f"it defines {', '.join(own)}" if own else "it has no models"
        )
    found = getattr(module, name)
    if not _is_model(found):
        return "it is not a subclass of paxoskv.check.Model"
    if inspect.isabstract(found):
        return f"the class is abstract, because it does not define {' or '.join(sorted(found.__abstractmethods__))}"
    return None


def _is_model(found: object) -> bool:
    return isinstance(found, type) and issubclass(found, Model)
