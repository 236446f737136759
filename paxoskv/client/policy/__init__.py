"""The client's failure policy: when to probe a node, when to copy a request, and when to leave a node and return.

This package does no I/O and reads no clock. Its callers pass in the time and what their connections have seen, and
carry out its decisions. Times are the event loop's, unless a name says otherwise. No decision here can repeat or lose a
write: `core.retry` says when a copy is safe, and this package only says when one is useful.

# Theory of operation

Any node can coordinate any request, so a client need not wait for a failed one. It can send a *hedge*, which is a
further copy of the request, through another node, and take the first answer. The difficulty is to know when. A frozen
node, a thin link, a contended key and an overloaded cluster all make a reply late. A hedge cures the first and worsens
the other three. A fixed timeout cannot tell them apart, and always sending two copies would make two nodes compete for
every key. So lateness only makes the client look for evidence, in five steps. Each has its own classes.

## 1. What is late? (`Hedging`)

The client samples its latency, and derives a *hedge delay* from the mean and the deviation, as TCP derives its
retransmission timeout. Writes, reads, scans and transactions have separate delays. A large request gets more time.

## 2. Is the connection alive? (`Probes`)

Halfway through the delay, the client sends a *probe*, so that it has the answer by the time it must decide.
A node answers a probe as soon as it reads it, and both directions of a connection keep their order. So:

- If the probe is answered, the node has all earlier requests, and their replies are not on the way.
- If other bytes arrive instead, the probe is behind a transfer that is making progress. A node sends receipts while a
  request arrives slowly, so this holds for uploads too.
- If nothing arrives, the node or the path may have failed.

## 3. Is the request getting anywhere? (`Progress`)

One copy of a request is an *attempt*. It is *overdue* when a whole hedge delay has passed without any of these:

| Progress | Evidence |
| --- | --- |
| The request or its reply is being transferred | Receipts or parts of a long frame arrive ahead of the probe's answer |
| The request waits behind transactions, or for admission | The probe's answer says that the key's queue has moved |
| A large request is being replicated | The probe's answer says that transfers to the node's peers are moving |
| A large request waits behind other large ones | Earlier requests are answered, or anything overtakes the first probe |

Without progress, the node is silent, or it has the request and cannot complete it: it is cut off from its quorum, its
disk hangs, or it is slow. Another node may do better in each of these cases.

A node that completes the client's other calls is probably just busy, and probes and copies would overload it. For a
limited time, each such answer therefore postpones the probe and the hedge of a small request.

## 4. Can the cluster afford a hedge? (`Hedging.may_hedge`, `Backoff`)

A call is hedged when all its attempts are overdue. In an overload that is true of every call, and the copies would
deepen the overload. Two rules prevent this. Each hedge takes a token from a bucket that replies refill, unless its node
has stopped working, in which case the hedge moves load and adds none. And when several hedges in a row have not helped,
a *backoff* suspends probes and hedges until answers are prompt again.

A node that refuses a request for lack of capacity (`core.gate`) has ended the guesswork. Its refusal nearly empties the
bucket, and repeating the refused call takes a token too. Without one, the call fails at once. The bucket is thus the
client's one *retry budget*. A write that is in doubt is resent without a token, since only that can settle it.
New calls are limited separately, by `nodes.throttle`.

## 5. Where should the next call go? (`Health`, `Probation`)

A hedge rescues one call at the price of one delay. To spare later calls that price, the client keeps a state per node.

| State | Begins when | Ends when | New calls go to the node |
| --- | --- | --- | --- |
| UP | A handshake is verified | Another state begins | First |
| SLOW | A hedge overtakes it, or it has no quorum | Probation, then a prompt call | As trials, or if none is UP |
| | It is far slower than the others, and neither the leader nor the user's choice | The same | The same |
| | A probe has waited _BACKLOG_S behind a transfer | The probe is answered | If none is UP |
| SILENT | A probe or an overdue call gets no byte in answer | Any byte arrives | Reads, if none is UP or SLOW |
| LEAVING | The node announces that it is stopping | The connection closes | Never: they wait for another |
| DOWN | There is no verified connection | A handshake is verified | Never |

A client that is short of CPU reads its replies late, whichever node sends them. The kernel tells when a reply arrived,
and a node counts as slower only if it also took far longer than the reply then waited.

Transactions leave a SLOW node later than plain writes do (see `keeps_transactions`).
Reads and writes are SLOW separately, since a node with a hung disk still serves reads. Hedges away from a SLOW node
that answers no such call need no budget. The longer a node stays SILENT, the more the client does. The first two times
below are extended by the slack of a transfer that was under way (see `Probes.slack_s`).

| After | Action |
| --- | --- |
| One check | Hedges away from the node need no budget |
| _STALLED_S | Named calls move to other nodes, and the link dials a second connection |
| SILENCE_S_MAX | The connection is closed. TCP does not report a host that has lost power |

A throttled node answers most calls promptly, so one prompt call proves little. The client therefore probes the node
while it routes calls around it, and returns only after a *period* without a late answer. All clients see the same
stalls, so they stay away together. Probes cannot show every fault, so the period doubles after each relapse.

After the period, the node gets *trial calls*, and the first prompt one ends the probation. All clients make them at the
same moments of the nodes' time, because a hot key is slow for as long as its writers use different nodes.

## Long polls

A node holds the poll of a watch or a lock waiter on purpose, so its lateness is no evidence, and frequent probes would
make idle clients expensive. Such a call has a *standby* instead: a second poll on another node, which tells the client
that an answer is due. `watches.standby` and `locks.turn` carry that out, with the times from `long_polls`.

# The modules

| Module | State | Kept for each |
| --- | --- | --- |
| `hedging` | Latency estimates and the retry budget | Client |
| `backoff` | Recent hedges that did not help | Class of request |
| `probes` | Unanswered probes and the round trip | Connection |
| `progress` | The latest progress, and the probe that decides | Attempt |
| `health` | Silence and latency samples | Node |
| `probation` | The period, and the next trial call | Node, for reads and for writes |
| `allowances`, `long_polls` | None | |

They see connections, nodes and requests only through *views*, none of which has a method that sends anything.

Each constant says what it protects, and names a test. tests/sim/system/test_policy.py switches each one off in turn,
and requires its test to fail. A rule that no test needs should be deleted.
"""

from paxoskv.client.policy.allowances import (
    DEADLINE_PARTS,
    READ,
    SCAN,
    SMALL_BYTES,
    TRANSACTION,
    WRITE,
    busy_limit_s,
    keys_s,
    last_attempt_s,
    share_of,
    transfer_s,
)
from paxoskv.client.policy.backoff import BACKOFF_RECHECK_S, backoff_ends_at
from paxoskv.client.policy.health import CHECK_S, SILENCE_S_MAX, Action, Health, State
from paxoskv.client.policy.hedging import Hedging
from paxoskv.client.policy.long_polls import (
    HEAD_START_S,
    STANDBY_RETRY_S,
    head_start_s,
    queue_patience_s,
    transfer_stalls_at,
)
from paxoskv.client.policy.probation import Probation
from paxoskv.client.policy.probes import Probe, Probes
from paxoskv.client.policy.progress import Limits, Progress

__all__ = [
    "BACKOFF_RECHECK_S",
    "CHECK_S",
    "DEADLINE_PARTS",
    "HEAD_START_S",
    "READ",
    "SCAN",
    "SILENCE_S_MAX",
    "SMALL_BYTES",
    "STANDBY_RETRY_S",
    "TRANSACTION",
    "WRITE",
    "Action",
    "Health",
    "Hedging",
    "Limits",
    "Probation",
    "Probe",
    "Probes",
    "Progress",
    "State",
    "backoff_ends_at",
    "busy_limit_s",
    "head_start_s",
    "keys_s",
    "last_attempt_s",
    "queue_patience_s",
    "share_of",
    "transfer_s",
    "transfer_stalls_at",
]
