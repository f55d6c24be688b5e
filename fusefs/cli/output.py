"""What commands say: lines or JSON on standard output, progress on a terminal only, failures as one line."""

from __future__ import annotations

import contextlib
import json
import os
import sys
import threading
from collections.abc import Iterable, Mapping, Sequence
from types import TracebackType
from typing import TYPE_CHECKING, Any

import click

from node.host.exitcodes import Exit
from node.host.streams import harmless

if TYPE_CHECKING:
    from rich.status import Status
    from rich.text import Text

PROGRESS_AFTER_S = 2.0
WIDTH_MIN = 200  # of tables: an address that is cut off helps nobody


def open_standard_streams() -> None:
    """Open what the caller has closed of standard input, output and error. Otherwise files and pipes would get these
    numbers, and processes that are started would lose them."""
    for name, mode in (("stdin", "r"), ("stdout", "w"), ("stderr", "w")):
        if getattr(sys, name) is None:
            stream = open(os.devnull, mode)  # gets the lowest number, which is the one that is missing
            os.set_inheritable(stream.fileno(), True)
            setattr(sys, name, stream)


class Failure(click.ClickException):
    """A command failed in a way it can explain: one line that says what is wrong and what to do, and an exit code."""

    def __init__(self, message: str, code: int = Exit.FAILED) -> None:
        super().__init__(message)
        self.code = code


class Output:
    """Where one command speaks. With ``as_json`` it prints exactly one JSON document and no lines."""

    def __init__(self, *, as_json: bool = False) -> None:
        self.as_json = as_json

    def line(self, text: str = "") -> None:
        """Print a line for a person."""
        if not self.as_json:
            click.echo(harmless(text))
            sys.stdout.flush()

    def table(self, heads: Sequence[str], rows: Iterable[Sequence[object]]) -> None:
        """Print columns for a person; a cell that is None is a dash."""
        from rich.console import Console  # takes longer to load than most commands to run
        from rich.table import Table

        table = Table(*heads, box=None, pad_edge=False)
        for row in rows:
            table.add_row(*["-" if cell is None else harmless(str(cell)) for cell in row])
        console = Console(highlight=False, markup=False, emoji=False)  # [fd00::1] is no style, :ab: no picture
        console.width = max(console.width, WIDTH_MIN)
        console.print(table)

    def warning(self, text: str) -> None:
        """Print a line that must be seen, on standard error. Where nobody is left to see it, work goes on without."""
        with contextlib.suppress(OSError):
            click.echo(harmless(text), err=True)

    def document(self, value: Mapping[str, Any]) -> None:
        """Print the JSON document, if that was asked for."""
        if self.as_json:
            click.echo(json.dumps(value, indent=2))
            sys.stdout.flush()


class Progress:
    """What is being waited for, shown on a terminal when it takes longer than two seconds. A context manager,
    which fails nothing where it cannot show: what it wraps may be the unmounting, or the stopping of servers."""

    def __init__(self, text: str) -> None:
        self._text = harmless(text)
        self._lock = threading.Lock()
        self._shown: Status | None = None
        self._timer: threading.Timer | None = None
        self._ended = False

    def update(self, text: str) -> None:
        """Say what is waited for now."""
        with self._lock:
            self._text = harmless(text)
            if self._shown is not None:
                self._shown.update(self._plain())

    def _plain(self) -> Text:
        from rich.text import Text

        return Text(self._text)  # a path may have brackets, which in a string are styles

    def _show(self) -> None:
        from rich.console import Console

        with self._lock:
            if not self._ended:
                self._shown = Console(stderr=True).status(self._plain())
                self._shown.start()

    def __enter__(self) -> Progress:
        if sys.stderr.isatty():
            self._timer = threading.Timer(PROGRESS_AFTER_S, self._show)
            self._timer.daemon = True
            with contextlib.suppress(RuntimeError):  # no thread is to be had
                self._timer.start()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        with self._lock:
            self._ended = True
            if self._timer is not None:
                self._timer.cancel()
            if self._shown is not None:
                with contextlib.suppress(OSError):  # the terminal was closed meanwhile
                    self._shown.stop()


def count(number: int, noun: str, plural: str = "") -> str:
    """Return ``1 member`` or ``3 members``."""
    return f"{number} {noun if number == 1 else plural or noun + 's'}"


def missing_copies(number: int) -> str:
    """Return the line for so many copies of blocks too few."""
    what = "1 copy of a block is" if number == 1 else f"{number} copies of blocks are"
    return f"{what} missing; should that stay so, `fusefs fsck` tells whether files have lost data, and which"
