"""Completes the order that a `Chain` fixes, by placing the operations that have no state number.

A chain numbers the states of a key, usually by version, which orders every operation that reported a number. Two kinds
of operation are left over:

- Unnumbered operations: deletes, and reads of the absent key, that were answered without a version. Each must be placed
  exactly once.
- Unanswered mutations. Each may take effect once, at any time after it started, or never. It may be the missing writer
  of a numbered state, or change the key unobserved between two of them.

Both go into gaps. Gap g lies after all operations of state g and before the writer of state g + 1, where g is an index
into `Chain.numbers`. For example:

    state 0   the key is absent
      gap 0
    state 1   put "a" at version 1
      gap 1                                 <- a delete without a version, then an unanswered put "b"
    state 2   append "c" at version 5, and a get that returned "bc" at version 5
      gap 2

The append must have found "b", so the unanswered put belongs in gap 1. A delete that removed a value fits before that
put or in gap 2, whichever real time allows. The history is linearizable if some placement explains every response.

Real time limits each unnumbered operation to an interval of gaps, and overlapping intervals form a component. Outside
components there is usually no choice: the next numbered mutation fits the current value, and the walk moves on.
Elsewhere the walk carries a set of configurations from gap to gap. A configuration is the key's value, the unnumbered
operations placed, and the unanswered mutations used. It is dropped if another dominates it: one in an equivalent state
that has placed the same deletes and at least the same reads, and has used a subset of its unanswered mutations.

That set can grow exponentially, so `Walk.find_order` tries the cheap methods first:

1. A heuristic walk follows one configuration and places deletes as late as possible. At a dead end it backtracks and
   widens to a beam search. It runs first with values predicted from later responses, then without. Any order that it
   finds is valid, but finding none proves nothing.
2. The gap where that walk failed is given every operation that real time allows in it. If the next state is still
   unreachable, or an unnumbered operation fits none of its gaps, that proves a violation.
3. An exhaustive walk starts shortly before the failure, where the value is known, with all unanswered mutations unused.
   That only adds possibilities, so a dead end proves a violation.
4. An exhaustive walk from the beginning decides the key, unless it exceeds the budget.

Start reading at `walk`. `layout` and `index` precompute the candidates for each gap, `configuration` has the data
types, and `transitions` expands one gap. `plan` and `lookahead` are the heuristics of step 1, `proof` is step 2, and
`explain` builds the messages.
"""
