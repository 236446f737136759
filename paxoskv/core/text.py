"""Formats bytes and values for traces and other human-readable output."""


def text(data: bytes) -> str:
    """Decode as UTF-8, showing invalid bytes as \\xNN."""
    return data.decode(errors="backslashreplace")


def shown(value: bytes | int | None) -> str | int | None:
    """Convert an argument, condition or result for JSON."""
    return text(value) if isinstance(value, bytes) else value


def words(*parts: bytes | int | str | None) -> str:
    """Join the parts with spaces, skipping None."""
    return " ".join(str(shown(part)) if not isinstance(part, str) else part for part in parts if part is not None)
