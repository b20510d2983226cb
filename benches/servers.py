"""Who is measured: how each is started, where it is called, which programs it consists of."""

import json
import os
import subprocess
from pathlib import Path

from machine import Broken, bound, wait_for

HERE = Path(__file__).resolve().parent
ROOT = HERE.parent
BUILT = ROOT / "target" / "dist"
TOOLS = ROOT / "target" / "suite" / "tools"


class Server:
    """Something to be called at `host`, port 5060; `programs` are what it is made of."""

    def __init__(self, machine, host, programs, others=()):
        self.machine, self.host, self.programs = machine, host, programs
        self.others = list(others)

    def stop(self):
        self.machine.stop(self.programs + self.others)


def called(machine, ring_ms=20):
    """SIPp as the one who is called. Kamailio has several processes, and one of them may overtake the
    180 with a 200 that follows at once."""
    host = machine.host(200)
    program = machine.start("uas", "sipp", "-sf", HERE / "uas.xml", "-i", host, "-p", 5060, "-d", ring_ms,
                            "-nostdin", "-buff_size", 4000000, "-timer_resol", 1)
    wait_for("SIPp answers", lambda: bound(host, 5060), program=program)
    return program


def sipp(machine):
    return Server(machine, machine.host(200), [called(machine, 0)])


def floor(machine):
    host = machine.host(1)
    program = machine.start("floor", TOOLS, "floor", f"{host}:5060")
    wait_for("the floor answers", lambda: bound(host, 5060), program=program)
    return Server(machine, host, [program])


def kamailio(machine, number, *defines, config="kamailio.cfg"):
    host = machine.host(number)
    defines = [f"LISTEN={host}:5060", f'UAS="sip:{machine.host(200)}:5060"', *defines]
    defines = [word for define in defines for word in ("-A", define)]
    program = machine.start(f"kamailio{number}", "kamailio", "-DD", "-E", "-m", 1024, "-M", 32,
                            "-f", HERE / config, "-Y", machine.folder, "-w", machine.folder,
                            *defines)
    wait_for("Kamailio answers", lambda: bound(host, 5060), program=program)
    return program


def kamailio_stateless(machine):
    return Server(machine, machine.host(1), [kamailio(machine, 1, "STATELESS")])


def kamailio_dialogs(machine):
    return Server(machine, machine.host(1), [kamailio(machine, 1)], [called(machine)])


def kamailio_dmq(machine):
    hosts = [machine.host(1), machine.host(2)]
    pair = []
    for number, (me, peer) in enumerate([hosts, hosts[::-1]], 1):
        pair.append(kamailio(machine, number, "WITH_DMQ", f"DMQLISTEN={me}:5062",
                             f'DMQSELF="sip:{me}:5062"', f'DMQPEER="sip:{peer}:5062"'))
    return Server(machine, hosts[0], pair, [called(machine)])


class Nodes(Server):
    """callring with its default settings; several are a cluster. With `keys` it has TCP and TLS too."""

    def __init__(self, machine, count, joins=False, keys=None, routes="", shards=None, store="",
                 has_state=False):
        self.routes, self.shards, self.store, self.has_state = routes, shards, store, has_state
        others = [called(machine)] if joins else []
        super().__init__(machine, machine.host(1), [], others)
        self.joins, self.keys = joins, keys
        if count > 1:
            pki = machine.folder / "pki"
            if not pki.exists():
                self.command("pki", "init", "--dir", pki, "--cluster", "bench")
                for number in range(1, count + 1):
                    self.command("pki", "issue", "--dir", pki, "--name", f"n{number}")
        for number in range(1, count + 1):
            self.programs.append(self.node(number, count))
        if count > 1:
            wait_for("the nodes meet", lambda: self.status()["members_alive"] == count)

    def command(self, *words):
        words = [str(BUILT / "callring"), *map(str, words)]
        done = subprocess.run(words, capture_output=True, text=True)
        if done.returncode:
            raise Broken(f"{' '.join(words)}: {done.stderr}")
        return done.stdout

    def node(self, number, count):
        host = self.machine.host(number)
        shards = f"shards = {self.shards}\n" if self.shards else ""
        text = f'[node]\nname = "n{number}"\n{shards}[admin]\nlisten = "{host}:8060"\n' \
               f'[[sip.listener]]\nlisten = "udp://{host}:5060"\n'
        if self.keys:
            text += f'[[sip.listener]]\nlisten = "tcp://{host}:5060"\n[[sip.listener]]\nlisten = "tls://{host}:5061"\n' \
                    f'[sip]\ncertificates = ["{self.keys}"]\n'
        if count > 1:
            store = self.store.replace("NODE", f"n{number}")
            text += f'[replication]\n{store}[cluster]\nlisten = "{host}:7060"\n' \
                    f'pki = "{self.machine.folder}/pki"\nseeds = ["{self.host}:7060"]\n'
        if self.joins:
            to = f"sip:called@{self.machine.host(200)}:5060"
            text += f'[app]\nkind = "b2bua"\n{self.routes}[[route]]\nto = ["{to}"]\n'
        else:
            text += self.routes
        config = self.machine.folder / f"n{number}.toml"
        config.write_text(text)
        state = {"CALLRING_STATE": str(config.with_suffix(".state"))} if self.has_state else {}
        program = self.machine.start(f"n{number}", BUILT / "callring", "node", "--config", config,
                                     env=os.environ | state)
        ready = lambda: "\nready " in "\n" + program.log.read_text()
        wait_for(f"n{number} is ready", ready, program=program)
        return program

    def status(self, number=1):
        """What `callring status` says of the whole cluster, asked at one of the nodes."""
        admin = f"http://{self.machine.host(number)}:8060"
        return json.loads(self.command("status", "--json", "--admin", admin))

    def kill(self, number):
        self.machine.stop([self.programs.pop(number - 1)])
