"""Draws the diagrams of a node and of shards, in the style of the sequence diagrams. REWRITE=1 redraws them."""

import os
from html import escape

import pytest
from harness.manual import REPOSITORY
from harness.sequence_diagram import LINE_HEIGHT, STYLE, class_attribute, path, text

from paxoskv.core.cluster.map import ClusterMap, Member
from paxoskv.core.cluster.placement import preferred_nodes
from paxoskv.core.slots import SLOTS, key_slot

MORE_STYLE = """\
.left { text-anchor: start } .group { fill: none; stroke: var(--faint); stroke-width: 1.4 }
.dashed { stroke-dasharray: 5 3 } .marked { stroke: var(--ink); stroke-width: 1.4 }"""


class Drawing:
    """Boxes, arrows and labels at given coordinates."""

    def __init__(self, width, height, title):
        self.shapes = [
            f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {width} {height}" width="{width}" role="img">',
            f"<title>{escape(title)}</title>",
            f"<style>\n{STYLE}\n{MORE_STYLE}\n</style>",
            '<rect class="paper" width="100%" height="100%" rx="6"/>',
        ]

    def box(self, x, y, width, height, *lines, style=""):
        """Draw a box with centred lines, of which the first is bold."""
        self.shapes.append(f'<rect x="{x}" y="{y}" width="{width}" height="{height}" rx="4"{class_attribute(style)}/>')
        top = y + (height - LINE_HEIGHT * (len(lines) - 1)) // 2
        for row, line in enumerate(lines):
            self.label(x + width // 2, top + LINE_HEIGHT * row, line, "" if row else "bold")

    def label(self, x, y, content, style=""):
        self.shapes.append(text(x, y, content, style))

    def arrow(self, x, y, dx, dy, step="", style=""):
        """Draw a horizontal or vertical arrow. Its step number is on the left, as seen along the arrow."""
        ux, uy = (dx > 0) - (dx < 0), (dy > 0) - (dy < 0)
        end_x, end_y = x + dx, y + dy
        barbs = [f"{end_x - 9 * ux + side * uy} {end_y - 9 * uy + side * ux}" for side in (5, -5)]
        self.shapes += [path(f"M{x} {y}L{end_x} {end_y}", style), path(f"M{barbs[0]}L{end_x} {end_y}L{barbs[1]}")]
        if step:
            self.label(x + dx // 2 + 14 * uy, y + dy // 2 - 12 * ux, str(step), "bold")

    def exchange(self, x, y, dx, dy, request, reply):
        """Draw a solid arrow for a request, and beside it a dashed arrow back."""
        aside_x, aside_y = 12 * ((dy > 0) - (dy < 0)), -12 * ((dx > 0) - (dx < 0))
        self.arrow(x + aside_x, y + aside_y, dx, dy, request)
        self.arrow(x + dx - aside_x, y + dy - aside_y, -dx, -dy, reply, "reply")

    def svg(self):
        return "\n".join([*self.shapes, "</svg>\n"])


def draw_node():
    """The path of a write in docs/internals/architecture.md, with its steps merged into seven."""
    drawing = Drawing(680, 624, "The parts of a node, and the path of a write through them in Paxos mode.")
    drawing.box(256, 12, 176, 32, "Client")
    drawing.box(472, 12, 176, 32, "Nodes 2 and 3")
    drawing.box(12, 64, 656, 384, style="group")
    drawing.label(24, 80, "Node 1", "left bold")
    drawing.box(256, 92, 176, 48, "Client connections", "native, Redis, HTTP")
    drawing.box(256, 180, 176, 48, "Dispatcher", "checks each request")
    drawing.box(472, 92, 176, 48, "Peer connections", "to every other node")
    drawing.box(
        256, 268, 392, 64, "Driver", "feeds the engine in batches,", "and does the I/O that the engine asks for"
    )
    drawing.box(256, 372, 176, 64, "Journal", "on disk; makes", "a vote durable")
    drawing.box(472, 372, 176, 64, "SQLite database", "on disk; has a", "record for each key")
    drawing.box(24, 100, 196, 244, style="group dashed")
    drawing.label(122, 116, "deterministic, no I/O")
    drawing.box(36, 132, 172, 96, "Engine", "proposer", "acceptor", "record cache")
    drawing.box(36, 268, 172, 64, "Transaction layer", "plain writes", "pass unchanged")

    drawing.exchange(344, 44, 0, 48, "", "")
    drawing.exchange(344, 140, 0, 40, 1, 6)
    drawing.exchange(344, 228, 0, 40, 1, 6)
    drawing.exchange(256, 300, -48, 0, "", "")
    drawing.exchange(122, 268, 0, -40, "", "")
    for x, y, steps in ((238, 326, "2, 5"), (238, 274, "3, 6"), (86, 248, "2, 5"), (158, 248, "3, 6")):
        drawing.label(x, y, steps, "bold")
    drawing.exchange(560, 268, 0, -128, 4, 5)
    drawing.exchange(560, 92, 0, -48, "", "")
    drawing.exchange(344, 332, 0, 40, 4, 5)
    drawing.arrow(560, 332, 0, 40, 7)

    steps = [
        "A client sends a write. The dispatcher checks the write and queues it for the driver.",
        "The driver gives the engine everything that has arrived, as one batch.",
        "The proposer owns the key, so it builds an Accept. The local acceptor votes for it.",
        "The driver sends the Accept to the peers, and appends the vote to the journal.",
        "The journal is synced. Each peer replies once its own journal is synced.",
        "With a majority of durable votes the write is chosen, and the client gets the result.",
        "Later, a checkpoint copies the changed record to the database.",
    ]
    for row, step in enumerate(steps):
        drawing.label(24, 470 + 22 * row, str(row + 1), "bold")
        drawing.label(40, 470 + 22 * row, step, "left")
    return drawing


def draw_shards():
    """The slots, replicas and preferred nodes come from the cluster map of a new cluster."""
    key, zones = "orders/17", "abc"
    members = [Member(node, zone=zones[(node - 1) % 3]) for node in range(1, 10)]
    cluster_map = ClusterMap.initial(members, replicas=3)
    slot, preferred = key_slot(key.encode()), preferred_nodes(cluster_map)
    ends = [each.start for each in cluster_map.ranges[1:]] + [SLOTS]

    drawing = Drawing(640, 400, "A key is hashed to a slot. Nine nodes in three zones form three shards.")
    drawing.box(88, 12, 160, 32, f"key {key}")
    drawing.arrow(248, 28, 208, 0)
    drawing.label(348, 16, f"CRC16 modulo {SLOTS:,}")
    drawing.box(456, 12, 160, 32, f"slot {slot:,}")
    for row, zone in enumerate(zones):
        drawing.box(12, 196 + 56 * row, 616, 48, style="group dashed")
        drawing.label(46, 220 + 56 * row, f"zone {zone}")
    for column, (each, end) in enumerate(zip(cluster_map.ranges, ends, strict=True)):
        assert end - each.start in (SLOTS // 3, SLOTS // 3 + 1)
        assert sorted(members[node - 1].zone for node in each.nodes) == list(zones)
        x, has_key = 88 + 184 * column, each.start <= slot < end
        style = "marked" if has_key else ""
        if has_key:
            assert x == 456, "the slot's box must be above its range"
            drawing.arrow(x + 80, 44, 0, 36)
        drawing.box(x, 80, 160, 48, "a third of the slots", f"{each.start:,} to {end - 1:,}", style=style)
        drawing.arrow(x + 80, 128, 0, 36)
        drawing.box(x, 164, 160, 200, style="group")
        drawing.label(x + 80, 180, "shard", "bold")
        for node in each.nodes:
            notes = ["preferred"] if node == preferred[each.nodes] else []
            y = 200 + 56 * zones.index(members[node - 1].zone)
            drawing.box(x + 20, y, 120, 40, f"node {node}", *notes, style=style)
    drawing.label(320, 384, "The key is stored on the three nodes of its shard, one in each zone.")
    return drawing


@pytest.mark.parametrize(("name", "draw"), [("node", draw_node), ("shards", draw_shards)])
def test_a_diagram_is_current(name, draw):
    file, svg = REPOSITORY / f"docs/diagrams/{name}.svg", draw().svg()
    if os.environ.get("REWRITE"):
        file.write_text(svg, encoding="utf-8")
    assert file.read_text(encoding="utf-8") == svg, f"{file.name} is stale; run this test with REWRITE=1"
