"""A few files in two directories, of which programs on each mount keep descriptors and mappings for long.

Each step is done on one of the mounts and in a local directory, and has to come to the same. One follows the other.
"""

from __future__ import annotations

import errno
import itertools
import mmap
import os
import random
import stat
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path

from metadata import acl
from tests.fallocate import KEEP_SIZE, PUNCH_HOLE, fallocate

USER = 4001
DIRECTORIES = ("d", "e")
NAMES = ("d/f", "d/f", "d/g", "e/f")
SIZES = (5000, 5000, 6000, 9000, 40_000)  # the first is mapped, and no file is shorter
READ_BYTES = 1 << 18
LONG_AGO_NS = (10**9, 10**9)


@contextmanager
def acting_as_user() -> Iterator[None]:
    os.setegid(USER)
    os.seteuid(USER)
    try:
        yield
    finally:
        os.seteuid(0)
        os.setegid(0)


def described(found: os.stat_result) -> tuple[int, ...]:
    size = 0 if stat.S_ISDIR(found.st_mode) else found.st_size
    return found.st_mode, found.st_nlink, found.st_uid, size, found.st_mtime_ns == LONG_AGO_NS[1]


class Side:
    """What the programs of one mount have of a scene. The same ``rng`` makes the same step."""

    def __init__(self, top: Path) -> None:
        self.top = top
        self.rng = random.Random()
        self.kept = ExitStack()
        self._files: list[int] = []
        self._writable: list[int] = []
        self._directories: list[int] = []
        self._mappings: list[mmap.mmap] = []

    def _name(self) -> Path:
        return self.top / self.rng.choice(NAMES)

    def _any_name(self) -> Path:
        return self.top / self.rng.choice(NAMES + DIRECTORIES)

    def _bytes(self) -> bytes:
        return bytes([self.rng.randrange(1, 256)]) * self.rng.choice(SIZES)

    def _keep(self, path: Path, flags: int) -> int:
        fd = os.open(path, flags)
        self.kept.callback(os.close, fd)
        return fd

    @contextmanager
    def _writing(self) -> Iterator[int]:
        """Every other time the modification time is set back after that, as by ``cp -p``."""
        with ExitStack() as stack:
            if self._writable and self.rng.random() < 0.5:
                fd = self.rng.choice(self._writable)
            else:
                fd = stack.enter_context(open(self._name(), "r+b", buffering=0)).fileno()
            yield fd
            if self.rng.random() < 0.5:
                os.utime(fd, ns=LONG_AGO_NS)

    # --- what is kept -----------------------------------------------------------------------------------------------

    def do_open(self) -> None:
        flags = self.rng.choice((os.O_RDONLY, os.O_RDONLY, os.O_RDWR, os.O_WRONLY, os.O_WRONLY | os.O_APPEND))
        fd = self._keep(self._name(), flags)
        self._files += [] if flags & os.O_WRONLY else [fd]
        self._writable += [fd] if flags else []

    def do_opendir(self) -> list[str]:
        self._directories.append(self._keep(self.top / self.rng.choice(DIRECTORIES), os.O_RDONLY))
        return sorted(os.listdir(self._directories[-1]))

    def do_map(self) -> bytes:
        mapping = mmap.mmap(self._keep(self._name(), os.O_RDONLY), SIZES[0], access=mmap.ACCESS_READ)
        self._mappings.append(self.kept.enter_context(mapping))
        return mapping[:]

    def do_close(self) -> None:
        self.kept.close()
        self._files, self._writable, self._directories, self._mappings = [], [], [], []

    # --- changes ----------------------------------------------------------------------------------------------------

    def do_write(self) -> None:
        with self._writing() as fd:
            os.pwrite(fd, self._bytes()[: self.rng.choice((10, 4096, None))], self.rng.choice((0, 100, 4096, 7000)))

    def do_cut(self) -> None:
        with self._writing() as fd:
            os.ftruncate(fd, self.rng.choice(SIZES))
            os.utime(fd)  # filesystems differ where the size stays

    def do_punch(self) -> None:
        with self._writing() as fd:
            assert fallocate(fd, PUNCH_HOLE | KEEP_SIZE, self.rng.randrange(4000), 500) == 0
            os.utime(fd)

    def do_write_anew(self) -> None:
        self._name().write_bytes(self._bytes())

    def do_replace(self) -> None:
        (self.top / "new").write_bytes(self._bytes())
        (self.top / "new").rename(self._name())

    def do_rename(self) -> None:
        self._name().rename(self._name())

    def do_link(self) -> None:
        self._name().hardlink_to(self._name())

    def do_unlink(self) -> None:
        self._name().unlink()

    def do_swap_directories(self) -> None:
        for old, new in ("dx", "ed", "xe"):
            (self.top / old).rename(self.top / new)

    def do_utime(self) -> None:
        os.utime(self._any_name(), ns=LONG_AGO_NS)

    def do_chmod(self) -> None:
        self._any_name().chmod(self.rng.choice((0o755, 0o777, 0o750, 0o700)))

    def do_chown(self) -> None:
        os.chown(self._any_name(), self.rng.choice((0, 0, USER)), 0)

    def do_setfacl(self) -> None:
        perms = {acl.USER_OBJ: 7, acl.USER: self.rng.choice((0, 5, 7)), acl.GROUP_OBJ: 5, acl.MASK: 7, acl.OTHER: 5}
        entries = [acl.Entry(tag, perm, USER if tag == acl.USER else 0) for tag, perm in perms.items()]
        os.setxattr(self._any_name(), acl.ACCESS, acl.encode(entries))

    def do_setxattr(self) -> None:
        os.setxattr(self._any_name(), "trusted.note", self.rng.randbytes(4))

    # --- looks ------------------------------------------------------------------------------------------------------

    def do_read(self) -> bytes:
        return self._name().read_bytes()

    def do_stat(self) -> object:
        return described(self._any_name().stat())

    def do_list(self) -> object:
        return sorted(os.listdir(self.top / self.rng.choice(DIRECTORIES)))

    def do_getxattr(self) -> bytes:
        return os.getxattr(self._any_name(), "trusted.note")

    def do_getfacl(self) -> bytes:
        path = self._any_name()
        path.stat()  # as programs do; else the kernel may answer with the list that it has
        return os.getxattr(path, acl.ACCESS)

    def do_access(self) -> object:
        top = os.open(self.top, os.O_PATH)  # he may not come from above
        try:
            with acting_as_user():
                wishes = [(name, wish) for name in NAMES for wish in (os.R_OK, os.W_OK)]
                return [os.access(name, wish, dir_fd=top, effective_ids=True) for name, wish in wishes]
        finally:
            os.close(top)

    def do_pread(self) -> object:
        return [os.pread(fd, READ_BYTES, 0) for fd in self._files]

    def do_seek(self) -> object:
        """The first one after another mount's cut may go too far, as README says."""
        return [min(os.lseek(fd, 0, os.SEEK_END) for _ in range(2)) for fd in self._files + self._writable]

    def do_fstat(self) -> object:
        return [described(os.fstat(fd)) for fd in self._files + self._writable + self._directories]

    def do_rewind(self) -> object:
        return [sorted(os.listdir(fd)) for fd in self._directories]

    def do_load(self) -> object:
        return [mapping[:] for mapping in self._mappings]

    def step(self, name: str, seed: int) -> object:
        self.rng.seed(seed)
        try:
            return getattr(self, f"do_{name}")()
        except OSError as error:
            return errno.errorcode[error.errno or 0]


STEPS = [name.removeprefix("do_") for name in vars(Side) if name.startswith("do_")]
PLOTS = (
    [], ["open", "write", "pread"], ["map", "write", "load"], ["opendir", "rewind"],
    ["open", "write", "pread", "chmod", "access"] * 3, ["setfacl", "rename", "access"] * 2,
)  # fmt: skip


class Scene:
    """``tops``: its directory through each mount. Each has a few kinds of steps only, so that these meet often."""

    def __init__(self, tops: Sequence[Path], local: Path, rng: random.Random) -> None:
        for top in (rng.choice(tops), local):
            for name in DIRECTORIES:
                (top / name).mkdir(parents=True)
                (top / name / "f").write_bytes(b"f" * SIZES[0])
                os.utime(top / name / "f", ns=LONG_AGO_NS)
        self._sides = [(Side(top), Side(local)) for top in tops]
        self._rng = rng
        self._steps = rng.sample(STEPS, 9) + rng.choice(PLOTS)
        self.story: list[str] = []
        self.wrong = ""  # what the last step came to, where that is not right: then the story is over

    def play(self, steps: int, mounts: Sequence[int] = (0, 1)) -> None:
        for _ in range(0 if self.wrong else steps):
            mount, name, seed = self._rng.choice(mounts), self._rng.choice(self._steps), self._rng.randrange(1000)
            self.story.append(f"{mount}:{name}:{seed}")
            found, right = [side.step(name, seed) for side in self._sides[mount]]
            if found != right:
                self.wrong = f"{brief(found)} instead of {brief(right)}"
                return

    def close(self) -> None:
        for pair in self._sides:
            for side in pair:
                side.do_close()


def brief(found: object) -> object:
    """Bytes as runs: which, and how many."""
    if isinstance(found, bytes):
        return " ".join(f"{byte}*{len(list(run))}" for byte, run in itertools.groupby(found))
    return list(map(brief, found)) if isinstance(found, list) else found
