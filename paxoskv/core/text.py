"""Formats bytes and values for traces, JSON and other output."""

import binascii


def text(data: bytes) -> str:
    """Decode as UTF-8, showing invalid bytes as \\xNN."""
    return data.decode(errors="backslashreplace")


def shown(value: bytes | int | None) -> str | int | None:
    """Convert an argument, condition or result for JSON."""
    return text(value) if isinstance(value, bytes) else value


def words(*parts: bytes | int | str | None) -> str:
    """Join the parts with spaces, skipping None."""
    return " ".join(str(shown(part)) if not isinstance(part, str) else part for part in parts if part is not None)


def value_fields(value: bytes | None, name: str = "value") -> dict[str, object]:
    """Encode a value for JSON: as text if it is valid UTF-8, otherwise as base64."""
    if value is None:
        return {name: None}
    try:
        return {name: value.decode()}
    except UnicodeDecodeError:
        return {f"{name}_base64": binascii.b2a_base64(value, newline=False).decode()}
