"""Places unnumbered operations in the gaps between the numbered states of a `Chain`.

Gap g lies after all operations of state g and before the writer of state g + 1. It can hold "loose" operations (deletes
and reads of the absent key without a version) and unanswered mutations. Real time limits each to an interval of gaps.
Where no interval is open and the next mutation fits, there is no choice to make. Elsewhere a set of configurations
advances from gap to gap. A configuration dominates another if it has placed at least the same operations using no other
unanswered mutations.

The walk first tries one configuration with a greedy plan, then a narrow beam, with and without hints from later
responses. Any order that these heuristics find is valid.

If they find none, a single gap usually proves the violation, even when given every operation that real time allows.
Otherwise the walk follows all configurations: first from the last state with a known value, with all unanswered
mutations unused, and then from the beginning.

`layout` and `index` precompute candidates, `plan` and `hindsight` are the heuristics, `moves` expands one gap, `walk`
drives the search, `proof` refutes, and `explain` builds the messages.
"""
