"""Tells whether this build is interpreted or compiled by mypyc."""

from typing import Final

COMPILED: Final = not __file__.endswith(".py")
"""Whether this module, and with it the engines, was compiled (see setup.py)."""
BUILD: Final = "compiled" if COMPILED else "interpreted"
"""The name of this build in reports."""
