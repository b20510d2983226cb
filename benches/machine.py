"""Programs that the report starts, what they take of the machine, and their end."""

import ctypes
import os
import shutil
import signal
import subprocess
import tempfile
import time
from pathlib import Path


class Broken(Exception):
    """Something did not start or answer: what, and what it said."""


class Machine:
    """Starts programs, in a folder and at addresses of its own, and ends them all."""

    # An instrumented node writes its profile only when it exits.
    lets_nodes_exit = False

    def __init__(self):
        # PR_SET_CHILD_SUBREAPER: the children of what is killed are ours, and their time counts.
        ctypes.CDLL(None).prctl(36, 1)
        self.folder = Path(tempfile.mkdtemp(prefix="callring-report-"))
        self.running = []
        pid = os.getpid()
        self.net = f"127.{64 + pid // 200 % 64}.{1 + pid % 200}"

    def host(self, number):
        return f"{self.net}.{number}"

    def start(self, name, *command, **more):
        log = self.folder / f"{name}.log"
        with open(log, "w") as out:
            more = {"stdin": subprocess.DEVNULL, "stdout": out, "stderr": out, "cwd": self.folder, **more}
            program = subprocess.Popen([str(word) for word in command], text=True, start_new_session=True,
                                       **more)
        program.log = log
        self.running.append(program)
        return program

    def stop(self, programs):
        for program in programs:
            if program in self.running:
                self.running.remove(program)
                try:
                    os.killpg(program.pid, signal.SIGKILL)
                except ProcessLookupError:
                    pass
                program.wait()
                try:
                    while True:
                        os.waitpid(-program.pid, 0)
                except ChildProcessError:
                    pass

    def close(self):
        nodes = [program for program in self.running if Path(program.args[0]).name == "callring"]
        self.stop([program for program in self.running if program not in nodes])
        while self.lets_nodes_exit and any(node.poll() is None for node in nodes):
            # The first signal starts a handover, and the second ends it.
            for node in nodes:
                node.terminate()
            time.sleep(1)
        self.stop(list(self.running))
        shutil.rmtree(self.folder, ignore_errors=True)


def wait_for(what, check, seconds=30, program=None):
    """Asks until `check` gives something, and returns it."""
    until = time.monotonic() + seconds
    while time.monotonic() < until:
        found = check()
        if found:
            return found
        if program and program.poll() is not None:
            break
        time.sleep(0.05)
    said = program.log.read_text()[-1000:] if program else ""
    raise Broken(f"{what}: not within {seconds} s\n{said}")


def bound(host, port):
    """Whether somebody has this UDP port."""
    raw = "".join(f"{int(byte):02X}" for byte in reversed(host.split(".")))
    return f" {raw}:{port:04X} " in Path("/proc/net/udp").read_text()


def processes(programs):
    """What the programs consist of: some are several processes."""
    groups = {program.pid for program in programs}
    found = []
    for stat in Path("/proc").glob("[0-9]*/stat"):
        try:
            if int(stat.read_text().rpartition(")")[2].split()[2]) in groups:
                found.append(stat.parent)
        except (OSError, IndexError):
            pass  # it has just ended
    return found


def cpu(programs):
    """Seconds that all their threads have had of a processor, to the nanosecond."""
    total = 0
    for process in processes(programs):
        for thread in process.glob("task/*/schedstat"):
            try:
                total += int(thread.read_text().split()[0])
            except (OSError, IndexError):
                pass
    return total / 1e9


def memory(programs):
    """Bytes that they have for themselves; what several share counts once."""
    total = 0
    for process in processes(programs):
        try:
            lines = (process / "smaps_rollup").read_text().splitlines()
        except OSError:
            continue
        total += sum(int(line.split()[1]) for line in lines if line.startswith("Pss:"))
    return total * 1024


def busy():
    """Seconds that all processors together have worked, for whomever."""
    ticks = [int(word) for word in Path("/proc/stat").read_text().split("\n")[0].split()[1:9]]
    return (sum(ticks) - ticks[3] - ticks[4]) / os.sysconf("SC_CLK_TCK")
