"""Who calls: SIPp for calls that come and go, a crowd of phones for calls that are held."""

import csv
import signal
import subprocess
import sys
import tempfile
import time
from dataclasses import dataclass
from pathlib import Path

import servers
from machine import Broken, cpu, memory, wait_for
from servers import HERE


@dataclass
class Outcome:
    """What became of calls at one rate; `us` and `memory` are the server's."""

    placed: int
    failed: int
    p99_ms: float
    us: float = 0.0
    memory: int = 0


class Callers:
    """SIPp, calling `host` at a rate for so many seconds, or until it is told to end."""

    def __init__(self, machine, host, rate, seconds, by="udp"):
        self.machine, self.placed, self.seconds = machine, int(rate * seconds), seconds
        self.folder = tempfile.mkdtemp(dir=machine.folder)
        scenario, self.others = Path(self.folder, "uac.xml"), []
        scenario.write_text((HERE / "uac.xml").read_text().replace("[transport]", by.upper()))
        if by == "tls":  # Debian's SIPp has none
            door = machine.host(203)
            self.others = [tunnel := machine.start("tunnel", sys.executable, HERE / "tunnel.py", door, host)]
            wait_for("the tunnel is open", tunnel.log.read_text, program=tunnel)
            host = door
        self.program = machine.start(
            "uac", "sipp", f"{host}:5060", "-sf", scenario, "-t", "u1" if by == "udp" else "t1", "-max_socket", 100,
            "-i", machine.host(201), "-p", 5060,
            "-s", "bench", "-r", rate, "-m", self.placed, "-d", 100, "-l", 200000, "-nostdin",
            "-buff_size", 4000000, "-timer_resol", 1, "-trace_stat", "-fd", 1, "-stf", "stat.csv",
            "-trace_rtt", "-rtt_freq", 500, cwd=self.folder)

    def end(self):
        """No more calls; those under way are finished."""
        self.program.send_signal(signal.SIGUSR1)
        return self.outcome(cut_short=True)

    def outcome(self, cut_short=False):
        try:
            self.program.wait(self.seconds + 10)
        except subprocess.TimeoutExpired:
            pass  # it repeats what nobody answers: those calls have failed
        self.machine.stop([self.program, *self.others])
        try:
            with open(f"{self.folder}/stat.csv") as file:
                last = list(csv.DictReader(file, delimiter=";"))[-1]
        except (OSError, IndexError):
            raise Broken(f"SIPp has called nobody: {self.program.log.read_text()[-1000:]}") from None
        placed = int(last["TotalCallCreated"]) if cut_short else self.placed
        times = []
        for file in self.machine.folder.glob(f"{self.folder.rpartition('/')[2]}/*_rtt.csv"):
            rows = (line.split(";") for line in file.read_text().splitlines())
            times += [float(row[1]) for row in rows if len(row) == 3 and row[2] == "1"]
        times.sort()
        p99 = times[int(len(times) * 0.99)] if times else float("nan")
        return Outcome(placed, placed - int(last["SuccessfulCall(C)"]), p99)


def measure(server, rate, seconds, by="udp"):
    """Calls at one rate, and what they cost the server."""
    before = cpu(server.programs)
    found = Callers(server.machine, server.host, rate, seconds, by).outcome()
    found.us = (cpu(server.programs) - before) * 1e6 / max(1, found.placed - found.failed)
    found.memory = memory(server.programs)
    return found


class Crowd:
    """Phones that hold calls."""

    def __init__(self, machine):
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        self.program = machine.start("crowd", servers.TOOLS, "crowd", f"{machine.host(202)}:5060", **pipes)

    def order(self, *words):
        """Has it do something; what it says of that, by name."""
        print(*words, file=self.program.stdin, flush=True)
        line = self.program.stdout.readline()
        if not line:
            raise Broken(f"the crowd is gone: {self.program.log.read_text()}")
        return {name: float(value) for name, value in (word.split("=") for word in line.split())}

    def call(self, count, rate, hosts):
        """Has it hold so many more calls at these nodes."""
        return self.order("call", count, rate, ",".join(f"{host}:5060" for host in hosts))

    def check(self, count, rate, hosts):
        """Has so many of its calls ask for a sign of life through these nodes."""
        return self.order("check", count, rate, ",".join(f"{host}:5060" for host in hosts))
