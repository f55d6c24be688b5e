"""Only the C extension; everything else is in setup.cfg. Where it cannot be built, a mount works without it."""

import shlex
import subprocess
import zlib
from pathlib import Path

from setuptools import Extension, setup

PARTS = ("request", "quiet", "listing", "origin", "shown", "agreed", "gather", "lazy", "plain", "stat", "timeouts")
SOURCES = zlib.crc32(b"".join(path.read_bytes() for path in sorted(Path("fusefs/mount").glob("_*.[ch]"))))


def fuse(what: str) -> list[str]:
    try:
        return shlex.split(subprocess.check_output(["pkg-config", what, "fuse3"], text=True))
    except (OSError, subprocess.CalledProcessError):
        return []


setup(
    ext_modules=[
        Extension(
            "fusefs.mount._fuseops",
            [f"fusefs/mount/_{name}.c" for name in ("fuseops", *PARTS)],
            depends=[f"fusefs/mount/_{name}.h" for name in ("clock", *PARTS)],
            define_macros=[("SOURCES", str(SOURCES))],  # for interpose.check_built
            extra_compile_args=[*fuse("--cflags"), "-Wall", "-Wextra"],
            extra_link_args=[*fuse("--libs"), "-ldl"],
            optional=True,
        ),
        Extension(
            "storage._packing",
            ["storage/_packing.c"],
            extra_compile_args=["-Wall", "-Wextra"],
            extra_link_args=["-l:liblz4.so.1", "-l:libxxhash.so.0"],  # no headers needed
            optional=True,
        ),
    ]
)
