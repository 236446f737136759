"""What replicas say to each other. Columns for many keys: one message of a kind per peer and turn.

Requests carry a `number`, unique within their sender's incarnation, and their answers repeat it. Which incarnation
that was stands in the header of the frame (wire), so an answer to a former one never reaches an engine (B9).
"""

from typing import Annotated

from msgspec import Meta

from paxoskv.core.message import Fields, Key, Number
from paxoskv.core.operations import GET, KIND_NAMES, Argument, Condition, Expiry
from paxoskv.core.results import Result
from paxoskv.paxos.ballot import BALLOT_MAX, NODE_MAX, VERSION_MAX

Ballot = Annotated[int, Meta(ge=1, le=BALLOT_MAX)]
BallotOrZero = Annotated[int, Meta(ge=0, le=BALLOT_MAX)]
Version = Annotated[int, Meta(ge=1, le=VERSION_MAX)]
VersionOrZero = Annotated[int, Meta(ge=0, le=VERSION_MAX)]


class Refusal(Fields):
    """Why one key of a batch was refused: the acceptor had promised `promised`, or its floor forbids it (6)."""

    key: Key
    promised: BallotOrZero
    by_floor: bool


class Proposals(Fields, tag=0):
    """Prepares and Accepts of one node. The same object goes to every replica, and its bytes to every journal.

    Columns: prepare_keys, prepare_ballots and prepare_known (the version that the sender has, so that an equal
    register need not be shipped back) belong together, and accept_keys, accept_versions and accept_registers.
    """

    number: Number
    prepare_keys: tuple[Key, ...]
    prepare_ballots: tuple[Ballot, ...]
    prepare_known: tuple[VersionOrZero, ...]
    accept_keys: tuple[Key, ...]
    accept_versions: tuple[Version, ...]
    accept_registers: tuple[bytes, ...]
    begins: bool = False
    """These Accepts are the first of their keys (3)."""
    encoded: Annotated[bytes, Meta(max_length=0)] = b""
    """The columns as bytes, filled in by the wire when it encodes or decodes them; empty within those bytes."""


class Accepted(Fields, tag=1):
    """All Accepts of the batch are accepted and durable, but for the exceptions."""

    number: Number
    exceptions: tuple[Refusal, ...]


class Promised(Fields, tag=2):
    """The batch's Prepares are promised and durable, but for the exceptions.

    `accepted` and `registers` have one entry for each Prepare in its order, beginning with the one at `start` (an
    answer that would exceed a frame comes in parts, each with its own exceptions; Accepted follows the last): the
    highest accepted version (0: none) and its register, None where it is the one that the Prepare named as known. What
    stands there for an exception means nothing. `floor` is the acceptor's (6).
    """

    number: Number
    start: Number
    accepted: tuple[VersionOrZero, ...]
    registers: tuple[bytes | None, ...]
    exceptions: tuple[Refusal, ...]
    floor: VersionOrZero


class Refused(Fields, tag=3):
    """The exceptions of a batch ahead of its answer, which waits for the disk: refusals need not (D1)."""

    number: Number
    exceptions: tuple[Refusal, ...]


class Reads(Fields, tag=4):
    """Which version of each key have you accepted?"""

    number: Number
    keys: tuple[Key, ...]


class Versions(Fields, tag=5):
    """The durable accepted versions, in the order of the Reads' keys, and the floor beside them."""

    number: Number
    versions: tuple[VersionOrZero, ...]
    floor: VersionOrZero


class Fetch(Fields):
    """Which version of the key have you accepted, and what is its register?"""

    number: Number
    key: Key


class Fetches(Fields, tag=6):
    """Fetches of one turn, each with a number of its own, since their answers can be large."""

    items: tuple[Fetch, ...]


class Fetched(Fields):
    """The durable accepted version and its register."""

    number: Number
    version: VersionOrZero
    register: bytes


class Registers(Fields, tag=7):
    """Answers to some fetches."""

    items: tuple[Fetched, ...]


class RelayedOperation(Fields):
    """An operation in the hands of another node than its origin. `exposed`: the first ballot at which it was."""

    number: Number
    exposed: Ballot
    kind: Annotated[int, Meta(gt=GET, lt=len(KIND_NAMES))]
    argument: Argument
    condition: Condition
    expiry: Expiry = None


class RelayItem(Fields):
    """All unresolved operations of the sender on a key, ascending, for the node that holds the key at `ballot`."""

    number: Number
    key: Key
    ballot: Ballot
    operations: Annotated[tuple[RelayedOperation, ...], Meta(min_length=1)]


class Relays(Fields, tag=8):
    """Relays of one turn."""

    items: tuple[RelayItem, ...]


class RelayAnswer(Fields):
    """The results of a relay, in the order of its operations from `start` on.

    With `promised` not 0 the receiver does not hold the key at the ballot (NotHolder), or has lost it since: the
    operations may have happened all the same, and the results, if any, are its evaluations at that ballot.
    """

    number: Number
    promised: BallotOrZero
    start: Number
    results: tuple[Result, ...]


class RelayAnswers(Fields, tag=9):
    """Answers to relays of one turn."""

    items: tuple[RelayAnswer, ...]


class Evaluated(Fields):
    """What became of relayed operations, by their numbers, in the chain of `ballot`. Nothing of it need be chosen."""

    key: Key
    ballot: Ballot
    origin: Annotated[int, Meta(ge=1, le=NODE_MAX)]
    numbers: tuple[Number, ...]
    results: tuple[Result, ...]


class Evaluations(Fields, tag=16):
    """From a holder to all replicas, ahead of its Accepts; or passed on by one of them to the origin (5). No answer."""

    items: tuple[Evaluated, ...]


class Pages(Fields, tag=10):
    """Which keys from `start` on, and before `end` (None: all), do you have, as far as a page goes, and no more than
    `limit`? A page goes further if it is `keys_only`: no values are read for it."""

    number: Number
    start: bytes
    end: bytes | None
    limit: Annotated[int, Meta(ge=1)] | None = None
    keys_only: bool = False


class Page(Fields, tag=11):
    """All keys from `start` on and before `following` (None: the end of what was asked for), ascending, and the durable
    accepted versions. 0 says that the key has to be asked for."""

    number: Number
    start: bytes
    keys: tuple[Key, ...]
    versions: tuple[VersionOrZero, ...]
    following: bytes | None


class Forgets(Fields, tag=12):
    """Tombstones, with the versions at which their keys stand (6).

    First the question whether they do so on this replica's disk, too. Then, once all replicas have said yes, `sure`:
    drop them. In a journal: those that were dropped.
    """

    number: Number
    sure: bool
    keys: Annotated[tuple[Key, ...], Meta(min_length=1)]
    versions: tuple[Version, ...]


class Forgotten(Fields, tag=13):
    """Yes; or they are gone, on the disk, too. But for the exceptions, by their index."""

    number: Number
    exceptions: tuple[Number, ...]


class Copies(Fields, tag=14):
    """A joining node asks for the records of all keys from `start` on, as far as a page goes (7)."""

    number: Number
    start: bytes


class Copied(Fields, tag=15):
    """All records from `start` on and before `following` (None: the end): what is promised, the durable accepted
    version, 0 for none, and its register; and the floor. In the journal of who joins: what it took over."""

    number: Number
    start: bytes
    keys: tuple[Key, ...]
    promised: tuple[Ballot, ...]
    versions: tuple[VersionOrZero, ...]
    registers: tuple[bytes, ...]
    following: bytes | None
    floor: VersionOrZero


class Missed(Fields, tag=19):
    """The recipient has accepted steps of these keys from the sender, whose own acceptor has not (9)."""

    keys: Annotated[tuple[Key, ...], Meta(min_length=1)]


class Listening(Fields, tag=20):
    """A long frame of the recipient's is arriving. Its questions stand behind that, so it is told unasked."""


# Tags 17 and 18 belonged to removed messages and must not be reused.
Message = (
    Proposals
    | Accepted
    | Promised
    | Refused
    | Reads
    | Versions
    | Fetches
    | Registers
    | Relays
    | RelayAnswers
    | Evaluations
    | Pages
    | Page
    | Forgets
    | Forgotten
    | Copies
    | Copied
    | Missed
    | Listening
)
