"""Watch the leader's healing until something is reached: a progress bar on a terminal, nothing elsewhere."""

from __future__ import annotations

import sys
from collections.abc import Callable
from typing import TYPE_CHECKING, NamedTuple

import msgspec
import trio

from fusefs.cli.leading import asking_leader
from fusefs.cli.output import Failure, count
from metadata.api import GetHealing, HealingReply
from node.host.cluster import ClusterConfig
from node.host.exitcodes import Exit
from node.rpc.security import CurveKeys

if TYPE_CHECKING:
    from rich.progress import Progress

CALL_TIMEOUT_S = 10.0
LOOK_S = 0.5
STUCK_LOOKS = 60  # in a row; room is made, and blocks that have only just failed are read again, sooner than that


class Step(NamedTuple):
    """How far it is: ``left`` of what there was, in whatever unit; ``text`` for a person. ``stuck``: nothing is left
    but groups that do not get on. ``forgotten``: what was asked for first has to be asked for again."""

    left: float
    text: str
    done: bool
    stuck: bool = False
    forgotten: bool = False


def stuck_text(groups: int) -> str:
    """Why these do not get on."""
    which = count(groups, "group") if groups else "groups"
    return f"{which} cannot move: blocks are unreadable or find no room, or a server is away (see status and the logs)"


async def watch(
    config: ClusterConfig, keys: CurveKeys | None, step: Callable[[HealingReply], Step], what: str,
    first: msgspec.Struct | None = None,
) -> HealingReply:
    """Ask the leader every LOOK_S until ``step`` says that it is done. Failure where it stays stuck.

    ``first`` is asked once before; requests that start something must be repeatable."""
    most, stuck = 0.0, 0
    with _bar() as bar:
        task = bar.add_task(what, total=None)
        async with asking_leader(config, keys) as ask:
            if first is not None:
                await ask(first, CALL_TIMEOUT_S)
            while True:
                reply: HealingReply = await ask(GetHealing(), CALL_TIMEOUT_S)
                now = step(reply)
                most = max(most, now.left)
                bar.update(task, total=most or 1, completed=most - now.left, description=f"{what}: {now.text}")
                if now.done:
                    return reply
                if now.forgotten and first is not None:
                    await ask(first, CALL_TIMEOUT_S)
                stuck = stuck + 1 if now.stuck else 0
                if stuck >= STUCK_LOOKS:
                    raise Failure(f"{what}: {stuck_text(reply.stuck)}; it goes on when that is over", Exit.FINDINGS)
                await trio.sleep(LOOK_S)


def _bar() -> Progress:
    from rich.console import Console  # commands that only list have nothing to watch
    from rich.progress import BarColumn, Progress, TextColumn, TimeElapsedColumn, TimeRemainingColumn

    times = TimeElapsedColumn(), TextColumn("ETA"), TimeRemainingColumn()
    columns = TextColumn("{task.description}"), BarColumn(), *times
    return Progress(*columns, console=Console(stderr=True), transient=True, disable=not sys.stderr.isatty())
