#!/bin/sh
# Boot systemd in namespaces of its own, with this checkout installed. Nothing is written outside the directory given.
#   boot.sh DIR CHECKOUT PYTHON SITE_PACKAGES      run by unshare(1), as process 1
set -eu
dir=$1 checkout=$2 python=$3 site=$4
root=$dir/root

mount --make-rprivate /
mount -t tmpfs tmpfs "$dir"
mkdir "$dir/upper" "$dir/work" "$root"
mount -t overlay overlay -o "lowerdir=/,upperdir=$dir/upper,workdir=$dir/work" "$root"
cd "$root"
mount -t proc proc proc
mount -t sysfs sysfs sys
mount -t cgroup2 cgroup2 sys/fs/cgroup
mount -t tmpfs -o mode=755 tmpfs run
mount -t tmpfs -o mode=755 tmpfs dev
mkdir dev/pts dev/shm
mount -t devpts -o newinstance,ptmxmode=666 devpts dev/pts
ln -s pts/ptmx dev/ptmx
ln -s /proc/self/fd dev/fd
while read -r name major minor; do mknod -m 666 "dev/$name" c "$major" "$minor"; done <<EOF
null 1 3
zero 1 5
full 1 7
random 1 8
urandom 1 9
tty 5 0
fuse 10 229
autofs 10 235
EOF

mkdir -p opt/checkout opt/site old
mount --bind "$checkout" opt/checkout
mount --bind "$site" opt/site
while read -r name module; do
    rm -f "usr/bin/$name"
    cat >"usr/bin/$name" <<EOF
#!$python -P
import os, site, sys
sys.path[:0] = "/opt/checkout", "/opt/site"  # before the system's packages, among which may be an older trio
site.addsitedir("/opt/site")
os.environ["PYTHONPATH"] = "/opt/checkout:/opt/site"  # for what it starts
from $module import main
sys.exit(main())
EOF
    chmod 755 "usr/bin/$name"
done <<EOF
fusefs fusefs.cli.entry
fusefs-meta metadata.server.main
fusefs-chunk storage.server.main
mount.fusefs fusefs.mount.helper
umount.fusefs fusefs.cli.umount_helper
EOF
ln -sf /usr/bin/mount.fusefs /usr/bin/umount.fusefs sbin/
cp "$checkout"/systemd/* etc/systemd/system/
rm -rf etc/fusefs var/lib/fusefs var/lib/private/fusefs
: >etc/fstab
echo 0123456789abcdef0123456789abcdef >etc/machine-id
ip link set lo up

mount -t tmpfs tmpfs tmp
pivot_root . old
cd /
mount --make-rshared /
umount -l /old
exec env -i container=test PATH=/usr/sbin:/usr/bin:/sbin:/bin \
    /lib/systemd/systemd --system --unit=basic.target --log-target=journal --show-status=0
