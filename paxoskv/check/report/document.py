"""Builds self-contained HTML files from templates with {{placeholders}}. Also used by `paxoskv.tools.film`."""

import base64
import hashlib
from collections.abc import Mapping, Sequence
from importlib import resources


def parts(package: str, style: str | Sequence[str], scripts: Sequence[str]) -> dict[str, str]:
    """The values of the `style`, `script` and `policy` placeholders.

    `style` names one style sheet or several. The content security policy blocks network requests and all other scripts.
    elements.js precedes the package's scripts.
    """
    styles = "".join(resource(package, name) for name in ([style] if isinstance(style, str) else style))
    script = (
        '"use strict";\n' + resource(__package__, "elements.js") + "".join(resource(package, name) for name in scripts)
    )
    policy = (
        f"default-src 'none'; img-src data:; base-uri 'none'; form-action 'none'; "
        f"script-src '{_hash(script)}'; style-src '{_hash(styles)}'"
    )
    return {"style": styles, "script": script, "policy": policy}


def resource(package: str, name: str) -> str:
    """A text file of a package."""
    return resources.files(package).joinpath(name).read_text(encoding="utf-8")


def filled(template: str, substitutions: Mapping[str, str]) -> str:
    """Substitute the placeholders in one pass, so that inserted text is never expanded."""
    pieces = template.split("{{")
    output = [pieces[0]]
    for piece in pieces[1:]:
        name, _, rest = piece.partition("}}")
        output += [substitutions[name], rest]
    return "".join(output)


def _hash(text: str) -> str:
    return f"sha256-{base64.b64encode(hashlib.sha256(text.encode()).digest()).decode()}"
