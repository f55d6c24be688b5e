"""What users may do where the mount has to decide, because the kernel does not know what another mount has done."""

from __future__ import annotations

import os
import random
import shutil
import subprocess
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

from metadata import acl
from tests.harness import LONG, contained, seed
from tests.mount.test_acls import as_user

USER = 1000
TURNS = 500 if LONG else 10
PERMS = {acl.USER_OBJ: 7, acl.USER: 7, acl.GROUP_OBJ: 0, acl.MASK: 7, acl.OTHER: 0}
LIST = acl.encode([acl.Entry(tag, perm, USER if tag == acl.USER else 0) for tag, perm in PERMS.items()])
OF_OWNER: dict[str, Callable[[int], None]] = {
    "chmod": lambda fd: os.fchmod(fd, 0o4777),
    "chown": lambda fd: os.fchown(fd, USER, -1),
    "chgrp": lambda fd: os.fchown(fd, -1, USER),
    "set a list": lambda fd: os.setxattr(fd, acl.ACCESS, LIST),
    "remove a list": lambda fd: os.removexattr(fd, acl.ACCESS),
}


@pytest.fixture
def fd(work: Path) -> Iterator[int]:
    """Of a file ``f`` that is the user's."""
    work.chmod(0o777)
    opened = os.open(work / "f", os.O_RDWR | os.O_CREAT, 0o600)
    os.fchown(opened, USER, USER)
    yield opened
    os.close(opened)


@pytest.mark.parametrize("call", OF_OWNER)
def test_what_was_given_away_elsewhere_is_not_his_who_has_it_open(call: str, fd: int, work: Path, other: Path) -> None:
    assert as_user(USER, USER, (), work, lambda _: OF_OWNER[call](fd)) == "None"
    os.chown(other / "f", 0, 0)
    assert as_user(USER, USER, (), work, lambda _: OF_OWNER[call](fd)) == "Operation not permitted"


def test_setgid_goes_by_the_group_that_was_given_elsewhere(fd: int, work: Path, other: Path) -> None:
    os.chown(other / "f", -1, 0)
    as_user(USER, USER, (), work, lambda _: os.fchmod(fd, 0o2755))
    assert (other / "f").stat().st_mode & 0o7777 == 0o755


def test_a_group_that_was_taken_elsewhere_does_not_come_back(fd: int, work: Path, other: Path) -> None:
    os.fchown(fd, -1, 42)
    assert as_user(USER, USER, (), work, lambda _: os.fchown(fd, -1, 42)) == "None"
    os.chown(other / "f", -1, 43)
    assert as_user(USER, USER, (), work, lambda _: os.fchown(fd, -1, 42)) == "Operation not permitted"


def test_a_user_with_the_capability_changes_what_is_not_his(fd: int, work: Path) -> None:
    capable = ("setpriv", "--reuid=7", "--regid=7", "--clear-groups", "--inh-caps=+fowner", "--ambient-caps=+fowner")
    subprocess.run([*capable, "chmod", "640", "f"], cwd=work, check=True)
    assert os.fstat(fd).st_mode & 0o7777 == 0o640


def user_namespace(work: Path) -> tuple[str, ...]:
    """How the user runs a command in a namespace of his own."""
    inside = ("setpriv", f"--reuid={USER}", f"--regid={USER}", "--clear-groups", "unshare", "--user")
    if subprocess.run([*inside, "true"], cwd=work, check=False).returncode:
        pytest.skip("users cannot make namespaces")
    return inside


def test_a_user_namespace_gives_no_right_to_a_group_that_it_has_not(fd: int, work: Path, other: Path) -> None:
    inside = (*user_namespace(work), "--map-root-user")
    os.chown(other / "f", -1, 0)
    # By the descriptor, and without the look that chmod(1) takes first
    subprocess.run([*inside, "perl", "-e", "chmod 02755, *STDIN or die"], stdin=fd, cwd=work, check=True)
    assert (other / "f").stat().st_mode & 0o7777 == 0o755


def test_an_overlayfs_of_his_own_gives_no_right_to_what_was_given_away(work: Path, other: Path) -> None:
    """Below it the kernel asks as who has mounted it, also for the further users that a rootless container has."""
    inside = user_namespace(work)
    for name in ("lower", "upper", "scratch", "merged"):
        (work / name).mkdir()
        os.chown(work / name, USER, USER)
    script = """
        mount --no-canonicalize -t overlay -o userxattr,lowerdir=lower,upperdir=upper,workdir=scratch overlay merged
        touch merged/f; chown 1:1 merged/f
        exec setpriv --reuid=1 --regid=1 --clear-groups perl -e '
            $| = 1; open F, "<merged/f" or die; print chmod(oct, *F) ? "done\\n" : "$!\\n" while <STDIN>'
    """
    command = contained(work, *inside, "--mount", "sh", "-c", 'echo; read mapped; exec sh -ec "$0"', script)
    with subprocess.Popen(command, cwd=work, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as container:
        container.stdout.readline()
        for table in ("uid_map", "gid_map"):
            Path(f"/proc/{container.pid}/{table}").write_text(f"0 {USER} 1\n1 100000 65536\n")
        print("mapped\n700", file=container.stdin, flush=True)
        assert container.stdout.readline() == "done\n"
        os.chown(other / "upper/f", 0, 0)
        assert container.communicate("4755\n")[0] == "Operation not permitted\n"
    assert (other / "upper/f").stat().st_mode & 0o7777 == 0o700


@contextmanager
def repeating(perl: str, path: Path) -> Iterator[None]:
    """Meanwhile another process does this without a pause, with the file open for appending as F."""
    with subprocess.Popen(["perl", "-e", f'open F, "+>>", shift or die; {perl} while 1', path]) as process:
        try:
            yield
            assert process.poll() is None
        finally:
            process.kill()


@pytest.mark.parametrize("flags", [os.O_RDONLY, os.O_WRONLY, os.O_RDWR])
def test_a_new_owner_counts_where_the_file_is_open_and_has_grown(flags: int, work: Path, other: Path) -> None:
    (work / "f").write_bytes(b"x" * 5000)
    with ExitStack() as stack:
        fd = os.open(work / "f", flags)
        stack.callback(os.close, fd)
        for owner, answer in ((USER, "None"), (0, "Operation not permitted")) * 3:
            if flags != os.O_WRONLY:
                os.pread(fd, 1 << 16, 0)
            with open(other / "f", "ab") as file:
                file.write(b"more")
            os.chown(other / "f", owner, 0)
            assert as_user(USER, USER, (), work, lambda top: os.utime(top / "f", (1, 1))) == answer


@pytest.mark.parametrize("flags", [os.O_RDONLY, os.O_WRONLY, os.O_RDWR])
def test_and_a_new_mode_where_it_has_also_taken_the_name_of_another(flags: int, work: Path, other: Path) -> None:
    """The first look-up only tells the kernel that the name means something else: it throws the attributes away."""
    (work / "f").write_bytes(b"x" * 5000)
    with ExitStack() as stack:
        stack.callback(os.close, os.open(work / "f", flags))
        for mode, answer in ((0o600, "False"), (0o644, "True")) * 3:
            (other / "g").touch()
            (work / "g").stat()
            with open(other / "f", "ab") as file:
                file.write(b"more")
            (other / "f").chmod(mode)
            (other / "f").rename(other / "g")
            assert as_user(USER, USER, (), work, lambda top: os.access(top / "g", os.R_OK)) == answer
            (other / "g").rename(other / "f")


@pytest.mark.parametrize("writer", ["here", "there"])
def test_nobody_opens_a_log_that_was_closed_to_him_elsewhere(writer: str, work: Path, other: Path) -> None:
    def opens() -> str:
        return as_user(USER, USER, (), work, lambda top: os.close(os.open(top / "log", os.O_RDONLY)))

    (work / "log").touch()
    written = (work if writer == "here" else other) / "log"
    with repeating("syswrite F, 'a'", written), repeating("stat F", work / "log"):
        for _ in range(TURNS):
            (other / "log").chmod(0o644)
            opens()
            (other / "log").chmod(0o600)
            assert opens() == "Permission denied"


def test_the_mount_refuses_nobody_whom_a_local_disk_lets_in(work: Path, other: Path, tmp_path: Path) -> None:
    def tries(top: Path) -> list[bool]:
        done = []
        for flags in (os.O_RDONLY, os.O_WRONLY, os.O_RDWR):
            try:
                os.close(os.open(top / "f", flags))
                done.append(True)
            except PermissionError:
                done.append(False)
        return done

    rng = random.Random(seed("rights"))
    tmp_path.chmod(0o755)
    for top in (work, tmp_path):
        (top / "f").touch()
    for _ in range(3 * TURNS):
        tags = (acl.USER_OBJ, acl.USER, acl.GROUP_OBJ, acl.GROUP, acl.MASK, acl.OTHER)
        tags = rng.choice((tags, tags, (acl.USER_OBJ, acl.GROUP_OBJ, acl.OTHER)))
        entries = [acl.Entry(tag, rng.choice((0, 2, 4, 6)), rng.choice((USER, 7, 8))) for tag in tags]
        owners = rng.choices((USER, 7, 8, 8), k=2)
        for top in (other, tmp_path):
            os.chown(top / "f", *owners)
            os.setxattr(top / "f", acl.ACCESS, acl.encode(entries))
        assert as_user(USER, USER, (7,), work, tries) == as_user(USER, USER, (7,), tmp_path, tries), (owners, entries)


def test_nor_who_only_runs_a_file_or_has_the_capability(work: Path, other: Path) -> None:
    user = ("setpriv", f"--reuid={USER}", f"--regid={USER}", "--clear-groups")
    shutil.copy("/bin/true", work / "f")
    (other / "f").chmod(0o711)
    subprocess.run([*user, "env", "./f"], cwd=work, check=True)
    capable = (*user, "--inh-caps=+dac_read_search", "--ambient-caps=+dac_read_search")
    subprocess.run([*capable, "cmp", "f", "/bin/true"], cwd=work, check=True)


@pytest.mark.parametrize(("old", "new", "expected"), [(0o666, 0o600, "Permission denied"), (0o600, 0o666, "None")])
def test_new_rights_count_under_a_name_that_has_meant_another_file(
    old: int, new: int, expected: str, work: Path, other: Path
) -> None:
    """The kernel throws the first answer away. The next ones must not be void, though the file has lost a name."""
    for _ in range(TURNS):
        for name in "fg":
            (work / name).touch()
            (work / name).chmod(old)
        os.link(work / "f", work / "second")
        for path in (other / "f", work / "f", work / "g"):
            path.stat()
        (work / "second").unlink()
        (other / "f").chmod(new)
        (other / "f").rename(other / "g")
        assert as_user(USER, USER, (), work, lambda top: os.setxattr(top / "g", "user.a", b"")) == expected
        (work / "g").unlink()
