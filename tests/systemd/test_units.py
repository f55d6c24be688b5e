"""The unit files: valid to the last key, and sandboxed as far as their work allows."""

from __future__ import annotations

import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from fusefs.cli.layout import UNITS_DIRECTORY, Layout
from tests.harness import CI, contained, need_fuse, run

UNITS = Path(__file__).parents[2] / "systemd"
# Exposure as `systemd-analyze security` counts it, 10 is none at all. A client must share the host's mount namespace,
# and see into others.
EXPOSURE = {"fusefs-meta@.service": 1.5, "fusefs-chunk@.service": 1.5, "fusefs@.service": 4.6}


@pytest.fixture(scope="module")
def units(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The units with the programs of this checkout in place of installed ones, templates instantiated."""
    if shutil.which("systemd-analyze") is None:
        (pytest.fail if CI else pytest.skip)("this test needs systemd-analyze")
    made = tmp_path_factory.mktemp("units")
    for source in UNITS.iterdir():
        text = source.read_text().replace("/usr/bin/fusefs", f"{Path(sys.executable).parent}/fusefs")
        (made / source.name.replace("@.", "@x.")).write_text(text)
    return made


@pytest.mark.parametrize("name", sorted(p.name for p in UNITS.iterdir()))
def test_unit_is_valid(units: Path, name: str) -> None:
    done = run("systemd-analyze", "verify", "--man=no", units / name.replace("@.", "@x."), check=False)
    ours = [line for line in done.stderr.splitlines() if "fusefs" in line]
    assert done.returncode == 0 and not ours, done.stderr


@pytest.mark.parametrize("unit", ["fusefs-meta", "fusefs-chunk"])
def test_a_new_server_is_to_be_started_by_its_unit_where_units_read_the_configuration(unit: str) -> None:
    layout = Layout(UNITS_DIRECTORY)
    assert f"--cluster {layout.config_path} " in (UNITS / f"{unit}@.service").read_text()
    assert layout.start_hint("new", unit, keyed=True).endswith(f": systemctl enable --now {unit}@new")


@pytest.mark.parametrize("name", sorted(EXPOSURE))
def test_unit_is_sandboxed(units: Path, name: str) -> None:
    threshold = str(int(EXPOSURE[name] * 10))
    unit = units / name.replace("@.", "@x.")
    done = run("systemd-analyze", "security", "--offline=yes", f"--threshold={threshold}", unit, check=False)
    assert done.returncode == 0, done.stdout[-600:]


def words(unit: str, key: str) -> list[str]:
    """What a unit says to a key."""
    lines = (UNITS / unit).read_text().splitlines()
    return [word for line in lines if line.startswith(f"{key}=") for word in line.partition("=")[2].split()]


LOOK = """
import sys
from fusefs.mount.table import carries_mounts, mounted_at
print(carries_mounts(mounted_at(sys.argv[1]).device))
"""


def test_a_mount_may_see_what_containers_have_mounted_inside(tmp_path: Path) -> None:
    """Where it does not, it takes that away from them."""
    need_fuse()
    allowed = words("fusefs@.service", "CapabilityBoundingSet")
    capabilities = ",".join(["-all", *(f"+{name.removeprefix('CAP_').lower()}" for name in allowed)])
    run("mount", "-t", "tmpfs", "none", tmp_path)
    try:
        (tmp_path / "inside").mkdir()
        script = 'mount -t tmpfs none "$0" && echo mounted && read what'
        with subprocess.Popen(
            contained(tmp_path, "sh", "-c", script, tmp_path / "inside"),
            stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True,
        ) as container:
            assert container.stdout is not None and container.stdout.readline() == "mounted\n"
            look = [sys.executable, "-c", LOOK, tmp_path]
            assert run("setpriv", "--no-new-privs", f"--bounding-set={capabilities}", *look).stdout == "True\n"
            container.communicate("\n")
    finally:
        run("umount", tmp_path)


def test_a_mount_has_flushed_before_the_servers_of_its_host_stop() -> None:
    """systemd stops in the opposite order of starting: what is between must be started by those that come first."""

    between = {path.name for path in UNITS.iterdir()}.intersection(words("fusefs@.service", "After"))
    assert between
    for server in ("fusefs-meta@.service", "fusefs-chunk@.service"):
        assert between.issubset(words(server, "Before")) and between.issubset(words(server, "Wants"))
