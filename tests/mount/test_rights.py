"""What users may do where the mount has to decide, because the kernel does not know what another mount has done."""

from __future__ import annotations

import os
import struct
import subprocess
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from tests.harness import Cluster
from tests.mount.test_acls import as_user

USER = 1000
ACCESS = "system.posix_acl_access"
LIST = struct.pack("<I" + "HHi" * 5, 2, 1, 7, -1, 2, 7, USER, 4, 0, -1, 16, 7, -1, 32, 0, -1)  # u:USER:rwx
OF_OWNER: dict[str, Callable[[int], None]] = {
    "chmod": lambda fd: os.fchmod(fd, 0o4777),
    "chown": lambda fd: os.fchown(fd, USER, -1),
    "chgrp": lambda fd: os.fchown(fd, -1, USER),
    "set a list": lambda fd: os.setxattr(fd, ACCESS, LIST),
    "remove a list": lambda fd: os.removexattr(fd, ACCESS),
}

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="only root can be somebody else")


@pytest.fixture
def here(volume: Cluster) -> Path:
    made = Path(tempfile.mkdtemp(dir=volume.mounts[0]))
    made.chmod(0o777)
    return made


@pytest.fixture
def there(here: Path, second_mount: Path) -> Path:
    return second_mount / here.name


@pytest.fixture
def fd(here: Path) -> Iterator[int]:
    """Of a file ``f`` that is the user's."""
    opened = os.open(here / "f", os.O_RDWR | os.O_CREAT, 0o600)
    os.fchown(opened, USER, USER)
    yield opened
    os.close(opened)


@pytest.mark.parametrize("call", OF_OWNER)
def test_what_was_given_away_elsewhere_is_not_his_who_has_it_open(call: str, fd: int, here: Path, there: Path) -> None:
    assert as_user(USER, USER, (), here, lambda _: OF_OWNER[call](fd)) == "None"
    os.chown(there / "f", 0, 0)
    assert as_user(USER, USER, (), here, lambda _: OF_OWNER[call](fd)) == "Operation not permitted"


def test_setgid_goes_by_the_group_that_was_given_elsewhere(fd: int, here: Path, there: Path) -> None:
    os.chown(there / "f", -1, 0)
    as_user(USER, USER, (), here, lambda _: os.fchmod(fd, 0o2755))
    assert (there / "f").stat().st_mode & 0o7777 == 0o755


def test_a_user_with_the_capability_changes_what_is_not_his(fd: int, here: Path) -> None:
    capable = ("setpriv", "--reuid=7", "--regid=7", "--clear-groups", "--inh-caps=+fowner", "--ambient-caps=+fowner")
    subprocess.run([*capable, "chmod", "640", "f"], cwd=here, check=True)
    assert os.fstat(fd).st_mode & 0o7777 == 0o640


def test_a_user_namespace_gives_no_right_to_a_group_that_it_has_not(fd: int, here: Path, there: Path) -> None:
    inside = ("setpriv", f"--reuid={USER}", f"--regid={USER}", "--clear-groups", "unshare", "--map-root-user")
    if subprocess.run([*inside, "true"], cwd=here, check=False).returncode:
        pytest.skip("users cannot make namespaces")
    os.chown(there / "f", -1, 0)
    # By the descriptor, and without the look that chmod(1) takes first
    subprocess.run([*inside, "perl", "-e", "chmod 02755, *STDIN or die"], stdin=fd, cwd=here, check=True)
    assert (there / "f").stat().st_mode & 0o7777 == 0o755
