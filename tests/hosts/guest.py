"""Debian's kernel under QEMU's emulation, with this machine's files read-only and no network.

The guest runs agent.py, which takes the name of a check from the console and answers there.
It shows behaviour, never speed. Needs Debian's qemu-system-x86, busybox-static, cpio and kmod.
"""

import os
import re
import selectors
import shlex
import shutil
import subprocess
import sys
import time
from pathlib import Path

import kvstore

HERE = Path(__file__).parent
BOOT_S = CHECK_S = 600
MODULES = ("virtio_pci", "virtio_blk", "9pnet_virtio", "9p")
INIT = """#!/bin/busybox sh
/bin/busybox --install -s /bin
mount -t proc proc /proc
for module in /modules/*; do insmod $module; done
mount -t 9p -o trans=virtio,version=9p2000.L,ro,cache=loose,msize=512000 host /host
mount -t proc proc /host/proc
mount -t sysfs sys /host/sys
mount -t devtmpfs dev /host/dev
mount -t tmpfs none /host/run
groups=/host/sys/fs/cgroup
if [ $kvstore_cgroups = 2 ]; then
  mount -t cgroup2 none $groups
  echo '+memory +hugetlb +cpuset' >$groups/cgroup.subtree_control
else
  mount -t tmpfs none $groups
  for one in memory hugetlb cpuset; do
    mkdir $groups/$one
    mount -t cgroup -o $one none $groups/$one
  done
fi
ip link set lo up
stty -echo
cd /
chroot /host /usr/bin/env -i PATH=/usr/sbin:/usr/bin HOME=/run TMPDIR=/run \\
  XDG_RUNTIME_DIR=/run {agent}
poweroff -f
"""
TWO_SOCKETS = [
    *("-m", "2G", "-smp", "2,sockets=2"),
    *("-object", "memory-backend-ram,id=a,size=1G", "-numa", "node,cpus=0,memdev=a"),
    *("-object", "memory-backend-ram,id=b,size=1G", "-numa", "node,cpus=1,memdev=b"),
]


def _run(*words, **options):
    return subprocess.run(words, check=True, stdout=subprocess.PIPE, **options).stdout


def prepare(folder):
    """Unpacks the kernel into this folder, and makes the guests' first file system."""
    wanted = _run("apt-cache", "depends", "linux-image-amd64", text=True)
    version = re.search(r"Depends: linux-image-(\S+)", wanted)[1]
    _run("apt-get", "download", "-qq", f"linux-image-{version}", cwd=folder)
    _run("dpkg-deb", "-x", next(folder.glob("*.deb")), folder / "kernel")
    _run("depmod", "-b", folder / "kernel", version)
    root = folder / "root"
    for name in ("bin", "modules", "proc", "host"):
        (root / name).mkdir(parents=True)
    shutil.copy("/bin/busybox", root / "bin")
    probe = ["modprobe", "-d", folder / "kernel", "-S", version, "-a", "--show-depends"]
    files = re.findall(r"insmod (\S+)", _run(*probe, *MODULES, text=True))
    for number, file in enumerate(dict.fromkeys(files)):
        shutil.copy(file, root / "modules" / f"{number:02}.ko")
    path = os.pathsep.join(map(str, [Path(kvstore.__file__).parents[1], HERE.parent / "support"]))
    agent = [f"PYTHONPATH={path}", sys.executable, str(HERE / "agent.py")]
    (root / "init").write_text(INIT.format(agent=shlex.join(agent)))
    (root / "init").chmod(0o755)
    names = "\n".join(str(each.relative_to(root)) for each in sorted(root.rglob("*"))).encode()
    (folder / "initrd").write_bytes(_run("cpio", "-oH", "newc", "--quiet", input=names, cwd=root))


class Guest:
    """A host with two sockets of 1 GiB, a disk of zeros, and cgroups of version 1 or 2."""

    def __init__(self, folder, cgroups):
        disk = folder / f"disk-{cgroups}"
        with disk.open("wb") as file:
            file.truncate(1 << 30)
        shared = "local,path=/,mount_tag=host,security_model=none,readonly=on,multidevs=remap"
        self._process = subprocess.Popen(
            [
                *("qemu-system-x86_64", "-accel", "tcg", "-cpu", "max", *TWO_SOCKETS),
                *("-nodefaults", "-no-reboot", "-display", "none", "-serial", "stdio"),
                *("-kernel", next(folder.glob("kernel/boot/vmlinuz-*"))),
                *("-initrd", folder / "initrd", "-virtfs", shared),
                *("-drive", f"file={disk},if=virtio,format=raw"),
                *(
                    "-append",
                    f"console=ttyS0 loglevel=1 panic=-1 mitigations=off kvstore_{cgroups=}",
                ),
            ],
            bufsize=0,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
        )
        try:
            self._read_answer(BOOT_S)
        except BaseException:
            self.close()
            raise

    def check(self, name):
        """Runs a function of checks.py in a process of its own, and shows what it has printed."""
        self._process.stdin.write(f"{name}\n".encode())
        said, code = self._read_answer(CHECK_S)
        sys.stdout.write(said)
        assert code == 0, said

    def _read_answer(self, within_s):
        said, deadline = "", time.monotonic() + within_s
        with selectors.DefaultSelector() as selector:
            selector.register(self._process.stdout, selectors.EVENT_READ)
            while not (end := re.search(r"^agent: (-?\d+)\s", said, re.MULTILINE)):
                more = selector.select(deadline - time.monotonic()) and self._process.stdout.read(
                    4096
                )
                assert more, f"the guest has ended or is silent: {said}"
                said += more.decode(errors="replace").replace("\r", "")
        return said[: end.start()], int(end[1])

    def close(self):
        self._process.kill()
        self._process.communicate()
