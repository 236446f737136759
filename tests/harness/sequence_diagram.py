"""Draws a sequence diagram as SVG, one row at a time from the top."""

from collections.abc import Collection
from html import escape

# The background is opaque, so the drawing is legible even where the page's theme differs from the browser's.
STYLE = """\
svg { --paper: #fff; --ink: #1f2328; --faint: #b4bcc4; --box: #e6f0fa; --bad: #c4320a }
@media (prefers-color-scheme: dark) {
  svg { --paper: #161b22; --ink: #e6edf3; --faint: #57606a; --box: #1c3552; --bad: #ff9575 }
}
text { fill: var(--ink); font: 13px sans-serif; text-anchor: middle; dominant-baseline: central }
path { fill: none; stroke: var(--ink); stroke-width: 1.4 }
rect { fill: var(--box) } circle { fill: var(--ink) }
.paper { fill: var(--paper) } .lifeline { stroke: var(--faint) } .reply { stroke-dasharray: 5 3 }
.missed { stroke: var(--bad); stroke-width: 2 } .bold { font-weight: bold }"""
MARGIN = 64
LABEL_WIDTH = 204
LINE_HEIGHT = 16


class SequenceDiagram:
    """Each lifeline has a name and an x coordinate. Messages are labelled beside the lifeline of their requester."""

    def __init__(self, lifelines: dict[str, int]) -> None:
        self.lifelines = lifelines
        self.shapes = [text(x, 18, name, "bold") for name, x in lifelines.items()]
        self.y = 34

    def boxes(self, contents: dict[str, list[str]]) -> None:
        """Draw a box with lines of text on each of these lifelines."""
        height = LINE_HEIGHT * max(map(len, contents.values())) + 8
        for name, lines in contents.items():
            x = self.lifelines[name]
            self.shapes.append(f'<rect x="{x - 52}" y="{self.y + 6}" width="104" height="{height}" rx="4"/>')
            self.shapes += [text(x, self.y + 18 + LINE_HEIGHT * row, line) for row, line in enumerate(lines)]
        self.y += height + 6

    def request(
        self, number: int, requester: str, label: str, reached: Collection[str], missed: Collection[str]
    ) -> None:
        """Draw a numbered broadcast, with an arrowhead where it arrives and a cross where it does not."""
        self.y += 34
        x, direction = self._line(requester, [*reached, *missed], label, "bold")
        self.shapes.append(text(x - 16 * direction, self.y, str(number), "bold"))
        self.shapes += [arrowhead(self.lifelines[name], self.y, direction) for name in reached]
        self.shapes += [
            path(f"M{self.lifelines[name] - 5} {self.y - 5}l10 10m0-10l-10 10", "missed") for name in missed
        ]

    def reply(self, requester: str, label: str, senders: Collection[str]) -> None:
        """Draw equal replies as one dashed line, with a dot on each sender."""
        self.y += 24
        x, direction = self._line(requester, senders, label, "reply")
        self.shapes.append(arrowhead(x, self.y, -direction))
        self.shapes += [f'<circle cx="{self.lifelines[name]}" cy="{self.y}" r="3.5"/>' for name in senders]

    def svg(self, title: str) -> str:
        width, height = max(self.lifelines.values()) + MARGIN, self.y + 14
        lines = [
            f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {width} {height}" width="{width}" role="img">',
            f"<title>{escape(title)}</title>",
            f"<style>\n{STYLE}\n</style>",
            '<rect class="paper" width="100%" height="100%" rx="6"/>',
            *(path(f"M{x} 30V{height - 6}", "lifeline") for x in self.lifelines.values()),
            *self.shapes,
            "</svg>\n",
        ]
        return "\n".join(lines)

    def _line(self, requester: str, others: Collection[str], label: str, style: str) -> tuple[int, int]:
        """Draw a labelled line to the farthest lifeline. Returns the requester's x and the direction, 1 or -1."""
        x = self.lifelines[requester]
        end = max((self.lifelines[name] for name in others), key=lambda other: abs(other - x))
        direction = 1 if end > x else -1
        self.shapes += [
            path(f"M{x} {self.y}H{end}", style),
            text(x + direction * LABEL_WIDTH // 2, self.y - 10, label, style),
        ]
        return x, direction


def text(x: int, y: int, content: str, style: str = "") -> str:
    return f'<text x="{x}" y="{y}"{class_attribute(style)}>{escape(content)}</text>'


def path(commands: str, style: str = "") -> str:
    return f'<path d="{commands}"{class_attribute(style)}/>'


def arrowhead(x: int, y: int, direction: int) -> str:
    return path(f"M{x - 9 * direction} {y - 5}L{x} {y}l{-9 * direction} 5")


def class_attribute(style: str) -> str:
    return f' class="{style}"' if style else ""
