"""Where the kernel lets a file end. We know bounds only: it takes no notice of an answer about attributes if it was
told anything of the inode since it *asked*, and does not say so. The read that has asked goes on with the size before.

With too small a size it would miss what has been appended. So a file is made longer by a notification before a reader
is answered (``Notifier.extend``). With too large a size it would show zeros; how it is made shorter ``crossing`` says.
"""

from __future__ import annotations

from msgspec import Struct

from fusefs.mount.crossing import QUEUE_S


class Sizes(Struct, eq=False, gc=False):
    """Of one file, in bytes."""

    size: int = 0  # told last, or less where the file was found to end sooner since
    least: int = 0  # the kernel lets it end here at least
    shown: int = 0  # and here at most
    sent: int = 0  # the largest in replies that may be on their way still
    sent_s: float = 0.0  # when the last of them went
    former: int = 0  # what ``shown`` was before answers that the kernel is believed to have taken
    former_s: float = 0.0  # when the last of them went
    lags: bool = False  # others may have moved the end since the kernel has heard of it
    mover: int = 0  # a thread that moves the end when it looks at its answer, and may not have yet
    cuts: int = 0  # how often it was found to be shorter than before
    growths: int = 0  # and that it may have become longer
    truncations: int = 0  # how often programs here have given it a size
    reached: int = 0  # the next change from here finds it so long at least: they take turns
    fills: int = 0  # how often pages were begun to be filled behind ``least``
    emptied: int = 0  # so many of these are known to be gone

    def told(self, size: int) -> None:
        """It is so long now, and a reply is going to say that."""
        if size < self.size or size < self.least:
            self._ends(size)
        self.growths += size > self.size
        self.size = size

    def sends(self, size: int, now_s: float) -> None:
        """That reply goes now."""
        if size > self.shown:
            self.shown = size
        if size > self.sent or self.sent_s < now_s - QUEUE_S:
            self.sent = size
        self.sent_s = now_s

    def takes(self, size: int, now_s: float) -> None:
        """An answer goes now by which the kernel lets it end here, as far as is known."""
        if size < self.shown:
            self.former = self.shown if self.former_s < now_s - QUEUE_S else max(self.former, self.shown)
            self.former_s = now_s
        self.shown = size

    def ignored(self, now_s: float) -> bool:
        """The kernel may have taken no size for a while. Return whether it was given a smaller one then."""
        if self.former <= self.shown or self.former_s < now_s - QUEUE_S:
            return False
        self.shown, self.former = self.former, 0
        return True

    def grown(self, end: int) -> None:
        """A change was answered that lets the kernel believe that it reaches up to here. It does when that thread
        runs again; until then a reader may miss this change, but not what others have done before."""
        self.shown, self.reached = max(self.shown, end), max(self.reached, end)
        self.growths += 1
        if not self.lags and self.least >= self.size:
            self.least = max(self.least, end)

    def hole(self, offset: int) -> int:
        """From where on the kernel may take for a hole what others have written, before a write that begins here."""
        return min(offset, max(self.least, self.reached)) if self.lags else offset

    def crosses(self, thread: int, now_s: float) -> None:
        """A thread's write is answered. That makes short reads void, and leaves the end where the kernel believes it
        to be, although others may have cut the file."""
        self.sends(self.shown, now_s)
        self.mover = thread or self.mover

    def cut(self, size: int, thread: int = 0) -> None:
        """The kernel makes it so long, for a program here: that answer it takes whatever has crossed it."""
        self._ends(size)
        self.grown(size)
        self.shown = self.sent = self.former = size
        self.mover = thread
        self.truncations += 1

    def outgrew(self, end: int, growths: int) -> bool:
        """Whether it may have become longer than what was read after so many ``growths``, and ended here."""
        return growths != self.growths and max(self.size, self.reached) > end

    def shorter(self, end: int) -> bool:
        """It is found to end here at the latest, and is not made longer from now on. Return whether the kernel may let
        it reach further."""
        if max(self.size, self.shown, self.sent) > end:
            self._ends(end)
        return max(self.shown, self.sent) > end

    def _ends(self, end: int) -> None:
        self.size, self.least, self.reached = min(self.size, end), min(self.least, end), min(self.reached, end)
        self.cuts += 1

    def overtaken(self, end: int, now_s: float) -> bool:
        """Whether a reply may still be on its way that tells of more than that, and would have the kernel show zeros.
        Who is told so makes it void."""
        if self.sent <= end or self.sent_s < now_s - QUEUE_S:
            return False
        self.shown, self.sent = max(self.shown, self.sent), 0
        return True

    def extends(self, size: int, cuts: int) -> int:
        """The size that the kernel is made to take at this moment, 0: none, for one that was told after so many
        ``cuts``. From any thread."""
        return size if cuts == self.cuts else 0

    def extended(self, size: int, cuts: int) -> bool:
        """That is done. Return whether it holds."""
        self.least = max(self.least, self.extends(size, cuts))
        return cuts == self.cuts
