"""All that pyfuse3 is given to serve a mount: the handlers of ``fusefs.mount.handlers``, and that of the volume."""

from __future__ import annotations

from typing import Any

import pyfuse3

from fusefs.mount.attributes import statfs_of
from fusefs.mount.errors import handler
from fusefs.mount.handlers.attributes import AttributeHandlers
from fusefs.mount.handlers.base import QUIET
from fusefs.mount.handlers.directories import DirectoryHandlers
from fusefs.mount.handlers.files import FileHandlers
from fusefs.mount.handlers.names import NameHandlers
from fusefs.mount.handlers.plain import PlainAnswers


class Operations(NameHandlers, AttributeHandlers, FileHandlers, DirectoryHandlers, PlainAnswers):
    """The mount of one volume."""

    @handler
    async def statfs(self, ctx: pyfuse3.RequestContext) -> pyfuse3.StatvfsData:
        return statfs_of(await self.volume.statfs())

    def unmounted(self) -> None:
        """The kernel has let go: it holds no inode any more."""
        for ino in self.kernel.clear():
            self.volume.forgotten(ino)

    def statistics(self) -> dict[str, Any]:
        return {
            "kernel": self.kernel.statistics(),
            "cache": {} if self.cache is None else self.cache.statistics(),
            "statahead": {} if self.statahead is None else self.statahead.statistics(),
            "crossings": self._crossings.statistics(),
            "files": len(self.files), "directories": len(self._directories),
            "quiet": dict(zip(QUIET, self.quiet_answers())),
        }
