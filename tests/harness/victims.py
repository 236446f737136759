"""Chooses the node whose failure hurts most."""


async def busiest_node(kv):
    """Return the Raft leader, or the node that has coordinated the most operations."""
    ranks = [
        (node.get("raft", {}).get("role") == "leader", node["engine"]["operations"], node["node"])
        for node in await kv.status()
        if node["up"]
    ]
    return max(ranks)[-1]
