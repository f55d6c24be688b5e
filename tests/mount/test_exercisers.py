"""Programs that others have written to find faults in filesystems. They verify what they read."""

from __future__ import annotations

import json
import re
from pathlib import Path

import pytest

from tests.harness import LONG, run, seed

STRESS_S = 60 if LONG else 2
FIO_MIB = 64 if LONG else 4
STRESSORS = [
    "access", "chmod", "chown", "copy-file", "fallocate", "fcntl", "filename", "flock", "fpunch", "hdd", "iomix",
    "locka", "lockofd", "mknod", "rename", "seek", "utime", "xattr",
]
if LONG:  # these take many seconds to make or remove what they work on
    STRESSORS += ["chdir", "dentry", "dir", "dirdeep", "dirmany", "link", "symlink"]
SIZES = ["--hdd-bytes=8M", "--fallocate-bytes=8M", "--iomix-bytes=8M", "--seek-size=8M", "--copy-file-bytes=128M"]
COMPLAINT = re.compile(r"^[\[(]\d+[\])] |ERROR", re.MULTILINE)  # dbench names the line of its recording


@pytest.mark.parametrize(
    "how",
    [
        "--ioengine=psync --bsrange=512-96k --fsync=64",
        "--ioengine=libaio --bsrange=4k-64k --direct=1 --iodepth=16",
        "--ioengine=mmap --bs=4k --end_fsync=1",
    ],
    ids=["pages", "direct", "mapped"],
)
def test_fio_finds_on_another_mount_what_it_has_written_in_any_order(how: str, work: Path, other: Path) -> None:
    job = ["--name=file", "--numjobs=2", "--rw=randwrite", f"--size={FIO_MIB}M", f"--randseed={seed('fio')}"]
    job += [*how.split(), "--verify=crc32c", "--verify_fatal=1", "--verify_state_save=0", "--output-format=json"]
    for where, what in ((work, "--do_verify=1"), (other, "--verify_only")):
        done = json.loads(run("fio", *job, what, cwd=where).stdout)
        assert [one["read"]["io_kbytes"] for one in done["jobs"]] == [FIO_MIB << 10] * 2


def test_stress_ng_with_everything_at_once(work: Path, other: Path) -> None:
    stressors = [f"--{name}=1" for name in STRESSORS]
    options = ["--verify", f"--timeout={STRESS_S}", f"--seed={seed('stress-ng')}", "--temp-path=.", *SIZES]
    done = run("stress-ng", *stressors, *options, cwd=work, timeout_s=STRESS_S + 300)
    said = re.sub(r" (failed|skipped): 0\n", "\n", done.stdout + done.stderr)  # newer versions always count them
    assert "fail" not in said and "skip" not in said
    assert not list(other.iterdir())


def test_dbench_is_answered_as_in_its_recording(work: Path) -> None:
    """It replays the calls of a file server, and compares how each one ends."""
    told = run("dbench", "--directory=.", f"--timelimit={STRESS_S}", "2", cwd=work, timeout_s=STRESS_S + 300).stdout
    assert "Throughput" in told and not COMPLAINT.search(told), told
