"""Tells umount(8) who ends a mount: ``/sbin/umount.fusefs``, which returns when everything is durable.

The kernel lets go of a mount before its process has flushed, and at shutdown the network may be gone by then. umount(8)
finds the name of a helper in a table of libmount; where there is none of this name it does without.
"""

from __future__ import annotations

import ctypes
import logging
import os
import threading
from collections.abc import Callable

from node.wire.limits import UTAB_WAIT_S

log = logging.getLogger(__name__)  # as in ``table``

_HELPER = b"helper=fusefs"
_SIGNATURES = {
    "mnt_new_fs": (ctypes.c_void_p,),
    "mnt_unref_fs": (None, ctypes.c_void_p),
    "mnt_fs_set_source": (ctypes.c_int, ctypes.c_void_p, ctypes.c_char_p),
    "mnt_fs_set_target": (ctypes.c_int, ctypes.c_void_p, ctypes.c_char_p),
    "mnt_fs_set_root": (ctypes.c_int, ctypes.c_void_p, ctypes.c_char_p),
    "mnt_fs_set_options": (ctypes.c_int, ctypes.c_void_p, ctypes.c_char_p),
    "mnt_new_update": (ctypes.c_void_p,),
    "mnt_free_update": (None, ctypes.c_void_p),
    "mnt_update_set_fs": (ctypes.c_int, ctypes.c_void_p, ctypes.c_ulong, ctypes.c_char_p, ctypes.c_void_p),
    "mnt_update_table": (ctypes.c_int, ctypes.c_void_p, ctypes.c_void_p),
}


def note(source: str, mount: str, netdev: bool) -> None:
    """Have umount(8) call the helper for this mount. Only root can; whatever fails is no matter.

    mount(8) adds nothing to an entry that is there. Where systemd does not find ``_netdev`` in it, it takes the mount
    for a local one whatever fstab says, and ends it after the network."""

    def replace() -> None:
        _change(mount, None)  # what a killed process has left
        _change(mount, source, _HELPER + (b",_netdev" if netdev else b""))

    _briefly(replace)


def forget(mount: str) -> None:
    """The mount has ended."""
    _briefly(lambda: _change(mount, None))


def _briefly(work: Callable[[], None]) -> None:
    """libmount waits for a lock that any user may take and keep. Then the change is made late, or never."""
    thread = threading.Thread(target=work, name="utab", daemon=True)
    try:
        thread.start()
    except RuntimeError:  # no thread is to be had
        work()
    else:
        thread.join(UTAB_WAIT_S)


def _change(mount: str, source: str | None, options: bytes = b"") -> None:
    if os.geteuid():
        return
    try:
        library = ctypes.CDLL("libmount.so.1")
        for name, (result, *arguments) in _SIGNATURES.items():
            function = getattr(library, name)
            function.restype, function.argtypes = result, arguments
    except (OSError, AttributeError) as error:
        log.debug("umount(8) will not wait for what is flushed: %s", error)
        return
    entry, update = library.mnt_new_fs() if source is not None else None, library.mnt_new_update()
    target = os.fsencode(mount)
    if source is not None:
        library.mnt_fs_set_source(entry, os.fsencode(source))
        library.mnt_fs_set_target(entry, target)
        library.mnt_fs_set_root(entry, b"/")
        library.mnt_fs_set_options(entry, options)
    failed = library.mnt_update_set_fs(update, 0, None if entry else target, entry)
    failed = failed or library.mnt_update_table(update, None)
    if failed:
        log.debug("the table of mounts was not changed for %s: code %d", mount, failed)
    library.mnt_free_update(update)
    if entry:
        library.mnt_unref_fs(entry)
