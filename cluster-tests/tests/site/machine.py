"""A machine on which callring is installed with its systemd unit, as in docs/install.md.

It has its own host name, network stack, /etc, /var/lib, /var/log and /var/spool. Their contents,
and the logs of its services, are in the directory of its name. systemctl.py stands in for systemd.
"""

import asyncio
import json
import os
import shutil
from pathlib import Path

from hosts import run, spawn, until

TOP = Path(__file__).resolve().parents[3]
DEPLOY = TOP / "deploy"
GATEWAY = "203.0.113.1"
# An unprivileged user namespace has only the user 0. File permissions are then not tested.
HAS_USERS = Path("/proc/self/uid_map").read_text().split()[2] != "1"
USERS = {"root": 0, "callring": 990 * HAS_USERS, "rtpengine": 991 * HAS_USERS}
USERS["prometheus"] = 992 * HAS_USERS
INSTALLED = {
    "etc/systemd/system/callring.service": DEPLOY / "callring.service",
    "etc/systemd/system/callring-vip.service": DEPLOY / "callring-vip.service",
    "etc/callring/callring.toml": DEPLOY / "debian/callring.toml",
    "etc/logrotate.d/callring": DEPLOY / "callring.logrotate",
    "etc/tmpfiles.d/callring.conf": DEPLOY / "callring.tmpfiles",
    "bin/callring-rolling-restart": DEPLOY / "rolling-restart.sh",
    "bin/systemctl": Path(__file__).with_name("systemctl.py"),
}
MOUNTS = {"bin": "/usr/local/bin", "lib": "/var/lib", "log": "/var/log", "spool": "/var/spool"}


async def shell(script, prefix=()):
    """Returns the exit code and the output of a shell script."""
    child = await asyncio.create_subprocess_exec(
        *prefix,
        *("sh", "-ec", script),
        stdin=asyncio.subprocess.DEVNULL,
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.STDOUT,
    )
    output, _ = await child.communicate()
    return child.returncode, output.decode()


class Machine:
    """Machine N is sip-N, with the addresses 203.0.113.1N and 10.0.0.N."""

    def __init__(self, number):
        self.name, self.cluster_ip = f"sip-{number}", f"10.0.0.{number}"
        self.address = f"203.0.113.1{number}"
        self.files = Path(self.name).absolute()

    async def boot(self, site):
        name, files = self.name, self.files
        self.write_files()
        run(f"""ip address replace {GATEWAY}/24 dev switch; ip netns add {name}
            ip link add name {name} type veth peer name eth0 netns {name}
            ip link set {name} master switch up; ip -n {name} link set lo up
            ip -n {name} address add {self.address}/24 dev eth0
            ip -n {name} address add {self.cluster_ip}/24 dev eth0
            ip -n {name} link set eth0 up; ip -n {name} route add default via {GATEWAY}
            mkdir -p /run/etc; mountpoint -q /run/etc || mount --rbind /etc /run/etc""")
        mounts = [f"mount --bind {site.binary} {files}/bin/callring"]
        mounts += [f"mount --rbind {files}/{part} {path}" for part, path in MOUNTS.items()]
        mounts += [f"mount --bind {files}/etc /etc"]
        # A minimal system has no procps.
        mounts += ["[ ! -e /bin/kill ] || mount --bind /dev/null /bin/kill"]
        script = "\n".join(
            [*mounts, f"hostname {name}", f"touch {files}/booted", "exec sleep infinity"]
        )
        init = spawn(name, "ip", "netns", "exec", name, "unshare", "--uts", "sh", "-ec", script)
        await until(f"{name} has booted", (files / "booted").exists)
        self.prefix = ["nsenter", f"--target={init.pid}", "--mount", "--net", "--uts", "--wd"]
        self.prefix += ["env", "-i", "PATH=/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"]
        self.prefix += [f"MACHINE_FILES={files}"]
        await self.run("install -d -m 750 -g callring /etc/callring/pki")
        await self.apply_tmpfiles()
        return self

    async def apply_tmpfiles(self):
        if HAS_USERS:
            await self.run("systemd-tmpfiles --create callring.conf")
        else:
            # systemd-tmpfiles needs a /var that belongs to root. A single user needs no ACL.
            await self.run("mkdir -p /var/lib/callring /var/log/callring")

    def write_files(self):
        os.umask(0o022)
        for directory in *MOUNTS, "etc/keepalived", "etc/rtpengine", "etc/prometheus":
            (self.files / directory).mkdir(parents=True)
        for path, source in INSTALLED.items():
            (self.files / path).parent.mkdir(parents=True, exist_ok=True)
            shutil.copyfile(source, self.files / path)
            (self.files / path).chmod(0o755 if path.startswith("bin/") else 0o644)
        (self.files / "bin/callring").touch()
        # The production guide appends to this file, so it must not be a link to the host's.
        (self.files / "etc/nftables.conf").write_text("flush ruleset\n")
        etc, users = self.files / "etc", USERS.items()
        (etc / "passwd").write_text("".join(f"{n}:x:{i}:{i}::/:/bin/sh\n" for n, i in users))
        (etc / "group").write_text("".join(f"{n}:x:{i}:\n" for n, i in users))
        for entry in Path("/etc").iterdir():
            if not (etc / entry.name).exists():
                target = os.readlink(entry) if entry.is_symlink() else f"/run/etc/{entry.name}"
                (etc / entry.name).symlink_to(target)

    def configure(self, text):
        (self.files / "etc/callring/callring.toml").write_text(text)

    async def attempt(self, script):
        """Runs a script as root in the working directory. Returns its exit code and output."""
        return await shell(script, self.prefix)

    async def run(self, script):
        code, output = await self.attempt(script)
        assert code == 0, f"{self.name}: {script}: {output}"
        return output

    async def query(self, command):
        """Returns the JSON of a callring command, or None if the command fails."""
        code, output = await self.attempt(f"callring {command} --json 2>/dev/null")
        return None if code else json.loads(output)

    def log(self, service="callring"):
        return (self.files / f"{service}.log").read_text(errors="replace")
