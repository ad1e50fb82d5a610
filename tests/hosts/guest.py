"""Runs Debian's kernel in QEMU, with the host's files mounted read-only.

A guest's only network is its socket-pair links to another guest. It runs agent.py, which reads a
check's name from the console and prints the result. Emulation tests behaviour, never speed.
Requires Debian's qemu-system-x86, busybox-static, cpio and kmod.
"""

import itertools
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
BOOT_S = CHECK_S = 900
MODULES = ("virtio_pci", "virtio_blk", "virtio_net", "9pnet_virtio", "9p")
MODULES += ("crc32_generic", "ib_uverbs", "rdma_rxe")
INIT = """#!/bin/busybox sh
/bin/busybox --install -s /bin
mount -t proc proc /proc
for module in /modules/*; do insmod $module; done
mount -t 9p -o trans=virtio,version=9p2000.L,ro,cache=loose,msize=512000 host /host
mount -t proc proc /host/proc
mount -t sysfs sys /host/sys
mount -t devtmpfs dev /host/dev
mount -t tmpfs none /host/run
mkdir /host/dev/shm
mount -t tmpfs none /host/dev/shm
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
ulimit -l unlimited
stty -echo
cd /
chroot /host /usr/bin/env -i PATH=/usr/sbin:/usr/bin HOME=/run TMPDIR=/run \\
  XDG_RUNTIME_DIR=/run LD_LIBRARY_PATH=$kvstore_libraries {agent} $kvstore_checks
poweroff -f
"""
TWO_SOCKETS = [
    *("-m", "2G", "-smp", "2,sockets=2"),
    *("-object", "memory-backend-ram,id=a,size=1G", "-numa", "node,cpus=0,memdev=a"),
    *("-object", "memory-backend-ram,id=b,size=1G", "-numa", "node,cpus=1,memdev=b"),
]
_NUMBERS = itertools.count(1)


def _run(*words, **options):
    return subprocess.run(words, check=True, stdout=subprocess.PIPE, **options).stdout


def prepare(folder):
    """Unpacks the kernel into `folder`, and builds the guests' initramfs."""
    # A guest cannot write bytecode, so each of its daemons would compile its imports again.
    _run(sys.executable, "-m", "compileall", "-q", Path(kvstore.__file__).parent)
    _run(sys.executable, "-m", "kvstore", "node", "--help", cwd=folder)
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
    """An emulated host with an empty disk, and cgroups v1 or v2.

    Without `links` it has two CPU sockets with 1 GiB each. `libraries` is a folder that is searched
    first for shared libraries.
    """

    def __init__(self, folder, cgroups=2, *, checks="checks", links=(), libraries=""):
        number = next(_NUMBERS)
        disk = folder / f"disk-{number}"
        with disk.open("wb") as file:
            file.truncate(1 << 30)
        machine = ["-m", "3G"] if links else list(TWO_SOCKETS)
        for n, link in enumerate(links):
            nic = f"virtio-net-pci,netdev=n{n},romfile=,mac=52:54:00:00:{n:02x}:{number:02x}"
            machine += ["-netdev", f"socket,id=n{n},fd={link.fileno()}", "-device", nic]
        told = f"kvstore_{cgroups=} kvstore_checks={checks} kvstore_libraries={libraries}"
        shared = "local,path=/,mount_tag=host,security_model=none,readonly=on,multidevs=remap"
        self._process = subprocess.Popen(
            [
                *("qemu-system-x86_64", "-accel", "tcg", "-cpu", "max", *machine),
                *("-nodefaults", "-no-reboot", "-display", "none", "-serial", "stdio"),
                *("-kernel", next(folder.glob("kernel/boot/vmlinuz-*"))),
                *("-initrd", folder / "initrd", "-virtfs", shared),
                *("-drive", f"file={disk},if=virtio,format=raw"),
                *("-append", f"console=ttyS0 loglevel=1 panic=-1 mitigations=off {told}"),
            ],
            pass_fds=[link.fileno() for link in links],
            bufsize=0,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
        )
        self._booted = False

    def begin(self, name):
        """Starts the check `name` in a new guest process, without waiting for it."""
        if not self._booted:
            self._read_answer(BOOT_S)
            self._booted = True
        self._process.stdin.write(f"{name}\n".encode())

    def check(self, name):
        """Runs the check `name` in the guest, and fails with its output if it does not pass."""
        self.begin(name)
        said, code = self._read_answer(CHECK_S)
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
                text = more.decode(errors="replace").replace("\r", "")
                print(text, end="", flush=True)
                said += text
        return said[: end.start()], int(end[1])

    def close(self):
        self._process.kill()
        sys.stdout.write(self._process.communicate()[0].decode(errors="replace"))
