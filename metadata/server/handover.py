"""How inodes get from one time slice to the next: by the recalls that any request may cause."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from metadata.api import LocksGranted
from metadata.leases import LeaseTable
from metadata.state.machine import Machine


class Handover:
    """See ``metadata.sharing.timeslices.Handover``. ``send`` sends a recall."""

    def __init__(
        self, machine: Machine, table: LeaseTable, send: Callable[[int, int, tuple[int, ...]], None],
        push: Callable[[int, LocksGranted], object],
    ) -> None:
        self._machine = machine
        self._table = table
        self._send = send
        self._push = push

    def has_locks(self, inos: Sequence[int], session: int) -> bool:
        return self._machine.has_locks(inos, session)

    def unlocked(self, inos: Sequence[int], session: int) -> bool:
        table = self._table
        for recall in table.vacate(inos, session, owners_only=True):
            self._send(*recall)
        return not (table.debts.unsaid(inos, session) or self._machine.locked(inos, but=session))

    def vacate(self, inos: Sequence[int], locked: Sequence[int], session: int) -> None:
        self._push(session, LocksGranted(session, (), tuple({*inos, *locked})))
        for recall in self._table.vacate(inos, session):
            self._send(*recall)
