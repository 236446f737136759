"""Checks that the Paxos engine does only what `paxoskv.paxos.reference` allows (docs/internals/simulation.md).

check      observes the nodes, and compares their replies and answers with the following
acceptors  a reference acceptor for each node and key, fed from the node's journal
tree       a key's proposals, their parents, and the chain of chosen ones
steps      re-executes the writes of one proposal
terms      translates the engine's integers and bytes into the reference's types
"""
