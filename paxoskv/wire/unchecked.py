"""A further check of the messages that arrive without a checksum. It costs too much for the other links."""

from collections.abc import Iterable

from paxoskv.core.errors import ProtocolError
from paxoskv.core.result_table import ResultTable
from paxoskv.paxos import messages
from paxoskv.paxos.register import HEAD_BYTES, table_of
from paxoskv.wire import framing


def check_result_tables(message: object) -> None:
    """Raise ProtocolError for a Paxos register with a malformed table. Once stored, it would end every reader."""
    try:
        for register in _registers_of(message):
            if register and len(register) > HEAD_BYTES:
                ResultTable(table_of(register))
    except framing.MALFORMED as error:
        raise ProtocolError(f"malformed result table: {error}") from error


def _registers_of(message: object) -> Iterable[bytes | None]:
    if isinstance(message, messages.Proposals):
        return message.accept_registers
    if isinstance(message, messages.Promised | messages.SyncPage):
        return message.registers
    if isinstance(message, messages.Registers):
        return [item.register for item in message.items]
    return message.registers.values() if isinstance(message, messages.Page) else ()
