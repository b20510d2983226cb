#!/usr/bin/python3
"""Stands in for systemctl on a test machine, which has no systemd.

It runs the commands of the units in deploy/, and of Debian's rtpengine and Prometheus, with their
user, capabilities, environment and writable directories. It does not restart a failed service, and
applies no system call filter.
"""

import contextlib
import os
import pwd
import select
import shlex
import signal
import socket
import subprocess
import sys
from collections import defaultdict
from pathlib import Path

FILES = Path(os.environ["MACHINE_FILES"])
PROTECTED = ["/etc", "/var/lib", "/var/log", "/var/spool"]
START_TIMEOUT_S = 90


def read_unit(service):
    unit = defaultdict(list)
    files = (Path(f"/{top}/systemd/system/{service}.service") for top in ("etc", "lib"))
    for line in next(filter(Path.exists, files)).read_text().splitlines():
        key, _, value = line.partition("=")
        unit[key].append(value)
    return unit


def main_pid(service):
    """Returns None unless the service is running."""
    try:
        pid = int((FILES / f"{service}.pid").read_text())
        exited = select.select([os.pidfd_open(pid)], [], [], 0)[0]
    except (FileNotFoundError, ProcessLookupError):
        return None
    return None if exited else pid


def spawn(service, command, **environment):
    with open(FILES / f"{service}.log", "a") as log:
        return subprocess.Popen(
            command,
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=log,
            cwd="/",
            env={**os.environ, **environment},
            start_new_session=True,
        )


def capabilities(unit, key):
    names = " ".join(unit[key]).split()
    return "-all" + "".join(f",+{name.removeprefix('CAP_').lower()}" for name in names)


def run_in_unit(service, command, **environment):
    unit = read_unit(service)
    user = pwd.getpwnam((unit["User"] or ["root"])[0])
    writable = [f"/var/lib/{name}" for name in unit["StateDirectory"]]
    writable += [f"/var/log/{name}" for name in unit["LogsDirectory"]]
    writable += [f"/run/{name}" for name in unit["RuntimeDirectory"]]
    for path in writable:
        os.makedirs(path, 0o750, exist_ok=True)
        os.chown(path, user.pw_uid, user.pw_gid)
    writable += filter(os.path.exists, (path.lstrip("-") for path in unit["ReadWritePaths"]))
    script = [f"mount --bind {path} {path}" for path in writable]
    if unit["ProtectSystem"] == ["strict"]:
        script += [f"mount -o remount,bind,ro {path}" for path in PROTECTED]
    ambient = capabilities(unit, "AmbientCapabilities")
    privileges = [f"--reuid={user.pw_uid}", f"--regid={user.pw_gid}", "--no-new-privs"]
    # An unprivileged user namespace has only the user 0, and does not allow setgroups(2).
    privileges += ["--clear-groups" if user.pw_uid else "--keep-groups"]
    if unit["CapabilityBoundingSet"]:
        privileges += [f"--bounding-set={capabilities(unit, 'CapabilityBoundingSet')}"]
    privileges += [f"--inh-caps={ambient}", f"--ambient-caps={ambient}"]
    environment.update(pair.replace("%S", "/var/lib").split("=") for pair in unit["Environment"])
    environment["LOGS_DIRECTORY"] = ":".join(f"/var/log/{name}" for name in unit["LogsDirectory"])
    sandbox = ["unshare", "--mount", "sh", "-ec", "; ".join([*script, 'exec "$@"']), "sh"]
    words = [*sandbox, "setpriv", *privileges, *shlex.split(command)]
    return spawn(service, words, **environment)


def start_unit(service):
    unit = read_unit(service)
    # rtpengine's privileged command ("+") only sets up its kernel module.
    checks = (command for command in unit["ExecStartPre"] if not command.startswith("+"))
    if any(run_in_unit(service, command).wait() for command in checks):
        sys.exit("ExecStartPre failed")
    if unit["Type"] != ["notify"]:
        return run_in_unit(service, unit["ExecStart"][0].replace("$ARGS", ""))
    notify = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
    path = f"/run/notify-{service}-{os.getpid()}"
    notify.bind(path)
    os.chmod(path, 0o666)
    process = run_in_unit(service, unit["ExecStart"][0], NOTIFY_SOCKET=path)
    exited = os.pidfd_open(process.pid)
    while select.select([notify, exited], [], [], START_TIMEOUT_S)[0] == [notify]:
        if b"READY=1" in notify.recv(4096):
            return process
    sys.exit(f"{service} did not become ready")


def start(service):
    if main_pid(service):
        return
    if service != "keepalived":
        process = start_unit(service)
    else:
        # A reboot would clear these. They may name killed processes that nothing has reaped.
        for name in ("keepalived.main", "keepalived.vrrp"):
            (FILES / name).unlink(missing_ok=True)
        options = [f"--pid={FILES}/keepalived.main", f"--vrrp_pid={FILES}/keepalived.vrrp"]
        process = spawn(service, ["keepalived", "--dont-fork", "--log-console", *options])
    (FILES / f"{service}.pid").write_text(str(process.pid))


def kill_session(leader):
    """Kills every process of a service, and lets none of them react to the end of another."""
    pids = []
    for entry in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(ProcessLookupError):
            if os.getsid(int(entry.name)) == leader:
                pids.append(int(entry.name))
    for number in signal.SIGSTOP, signal.SIGKILL:
        for pid in pids:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, number)


def stop(service, number=signal.SIGTERM):
    if pid := main_pid(service):
        exited = os.pidfd_open(pid)
        if number == signal.SIGKILL:
            kill_session(pid)
        else:
            os.kill(pid, number)
        if not select.select([exited], [], [], START_TIMEOUT_S)[0]:
            sys.exit(f"{service} did not stop")


def main():
    verb, *services = (word for word in sys.argv[1:] if not word.startswith("-"))
    for service in services:
        if verb == "enable" and "--now" not in sys.argv:
            # A test machine never boots, so it is enough that the unit exists.
            read_unit(service)
        elif verb in ("start", "enable"):
            start(service)
        elif verb in ("stop", "disable"):
            stop(service)
        elif verb == "kill":
            assert "--signal=KILL" in sys.argv
            stop(service, signal.SIGKILL)
        elif verb == "restart":
            stop(service)
            start(service)
        elif verb == "reload":
            (command,) = read_unit(service)["ExecReload"]
            command = command.replace("${MAINPID}", str(main_pid(service)))
            sys.exit(run_in_unit(service, command).wait())
        elif verb == "is-active":
            sys.exit(0 if main_pid(service) else 3)
        else:
            sys.exit(f"unknown command {verb}")


main()
