"""A site: one switch, a host for each node, DNS, and a virtual address. Phones and peers are on the
switch's own host. All files lie in the working directory. Knows no SIP."""

import asyncio
import hashlib
import json
import os
import re
import signal
import subprocess
import time
from contextlib import suppress
from pathlib import Path

HERE, VIRTUAL, PASSWORD = "10.9.0.100", "10.9.0.50", "wonder"
LAST_RELEASE = "237f7e7f"  # 0.1.2
PORTS = {"udp": 5060, "tcp": 5060, "tls": 5061, "wss": 8443}
FAR = (HERE, 5080)
# What anything may take where much else runs.
PATIENCE = 60


def run(script):
    done = subprocess.run(["sh", "-ec", script], capture_output=True, text=True)
    assert done.returncode == 0, f"{script}: {done.stderr}"
    return done.stdout


def spawn(log, *words, **environment):
    output = open(f"{log}.log", "a")
    pipes = dict(stdin=subprocess.PIPE, stdout=output, stderr=output)
    return subprocess.Popen(words, env={**os.environ, **environment}, **pipes)


def written(log):
    return Path(f"{log}.log").read_text(errors="replace")


def spooled(pattern="*", node="*"):
    """Returns the files in the spools of recordings, which nodes keep in their TMPDIR."""
    return list(Path().glob(f"callring-recordings-*-{node}/{pattern}"))


def spooled_bytes():
    """Returns the length of the longest copy of a recording, which has 321 bytes for each 20 ms."""
    sizes = []
    for file in spooled():
        with suppress(FileNotFoundError):
            sizes.append(321 * int(file.suffix[1:]) + file.stat().st_size)
    return max(sizes, default=0)


def secret(file, text):
    Path(file).write_text(text)
    os.chmod(file, 0o600)


def md5(*parts):
    return hashlib.md5(":".join(parts).encode()).hexdigest()


def certificate(file, host):
    run(f"""openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 2 \
        -subj '/CN={host}' -addext 'subjectAltName=DNS:{host}' \
        -addext basicConstraints=critical,CA:FALSE -keyout {file}.key -out {file}.pem""")


def host(name, address):
    # With duplicate address detection, an address appears late, and Chromium aborts its requests at that change.
    run(f"""ip netns add {name}; ip link add name {name} type veth peer name eth0 netns {name}
        [ ! -d /proc/sys/net/ipv6 ] || ip netns exec {name} sh -c 'echo 0 >/proc/sys/net/ipv6/conf/eth0/accept_dad'
        ip link set {name} master switch up; ip -n {name} address add {address}/24 dev eth0
        ip -n {name} link set eth0 up; ip -n {name} link set lo up; ip -n {name} route add 10.0.0.0/24 via {HERE}""")


async def until(what, ask, patience=PATIENCE, every=0.05):
    """Waits until `ask` gives something, and gives that."""
    end = time.monotonic() + patience
    while True:
        answer = ask()
        if asyncio.iscoroutine(answer):
            answer = await answer
        if answer:
            return answer
        assert time.monotonic() < end, f"not in time: {what}"
        await asyncio.sleep(every)


class Node:
    """A node, on the host of its name if it has an address of its own."""

    def __init__(self, site, name, config, address=None, flags=()):
        self.site, self.name, self.address, self.flags = site, name, address, flags
        self.on_host = ["ip", "netns", "exec", name] if address else []
        Path(f"{name}.toml").write_text(config)
        site.nodes.append(self)
        self.start()

    def start(self):
        words = [*getattr(self.site, "under", ()), self.site.binary, "node", "--config", f"{self.name}.toml", *self.flags]
        self.process, self.lives = spawn(self.name, *self.on_host, *words, TMPDIR=os.getcwd()), True

    async def command(self, *words):
        """What a command of callring's says there; nothing if it fails."""
        pipes = dict(stdout=subprocess.PIPE, stderr=subprocess.DEVNULL)
        child = await asyncio.create_subprocess_exec(*self.on_host, self.site.binary, *words, **pipes)
        said, _ = await child.communicate()
        return said.decode() if child.returncode == 0 else ""

    async def rows(self, what):
        """Those of `callring calls` or `members`; None if it does not tell."""
        return json.loads(await self.command(what, "--json") or "null")

    def admin_get(self, path, flags="--fail"):
        """Returns curl's output for a page of the admin interface. The scenario's phones and
        applications stand still meanwhile, so the client must start quickly."""
        url = f"http://127.0.0.1:8060{path}"
        return run(f"{' '.join(self.on_host)} curl -sS --noproxy '*' '{url}' {flags}")

    def metric(self, name):
        text = self.admin_get("/metrics")
        return sum(map(float, re.findall(rf"(?m)^callring_{name}(?:{{.*}})? (\S+)$", text)))

    def kilobytes(self):
        return int(re.search(r"RssAnon:\s*(\d+)", Path(f"/proc/{self.process.pid}/status").read_text())[1])

    def freeze(self):
        self.process.send_signal(signal.SIGSTOP)
        os.waitid(os.P_PID, self.process.pid, os.WSTOPPED)  # until then its threads read on

    def kill(self):
        self.lives = False
        self.process.kill()
        self.process.wait()

    def away(self):
        """Its host dies without a word."""
        run(f"ip link set {self.name} down")
        self.kill()

    def isolate(self, verdict="drop"):
        """Drops the node's cluster traffic. It still reaches the phones, the engines and the bots."""
        run(f"""ip netns exec {self.name} nft 'add table ip cut
            add chain ip cut in {{ type filter hook input priority 0; }}
            add chain ip cut out {{ type filter hook output priority 0; }}
            add rule ip cut in udp dport 7060 {verdict}; add rule ip cut out udp sport 7060 {verdict}'""")

    def reconnect(self):
        """Ends the isolation."""
        run(f"ip netns exec {self.name} nft delete table ip cut")

    async def leave(self):
        self.lives = False
        self.process.terminate()
        await until(f"{self.name} ends", lambda: self.process.poll() is not None, 2 * PATIENCE)


class Site:
    def __init__(self, binary):
        self.binary, self.nodes, self.holder = binary, [], None
        # More keys of [sip], and those of [limits].
        self.further, self.limits = "", ""
        # More keys of the listener for TLS, more of the configuration (NODE is its name), more options of dnsmasq.
        self.tls, self.tables, self.records = "", "", []
        # Where calls for users that begin with "far" go.
        self.far = "%s:%d" % FAR
        # The keys of [app], and whether there are routes and a registrar.
        self.app, self.routes, self.registers = 'kind = "b2bua"', True, True
        # Inline tables that replace the default routes.
        self.route_list = ""
        # More keys of [node], by the node's name, and of the route to FAR.
        self.own, self.routed = {}, ""
        # Keys of a further listener for UDP, at fd00::N; None: there is none.
        self.six = None
        # The keys of [api], if the nodes have that listener.
        self.api = ""
        self.shards = 2
        # None leaves the setting at its default.
        self.stop_timeout_s = 60
        # Returns a node's configuration.
        self.configuration = configuration
        self.libraries = Path(binary).parent.parent
        Path("resolv.conf").write_text(f"nameserver {HERE}\n")
        run(f"""mount --bind resolv.conf /etc/resolv.conf; mount -t tmpfs none /run
            [ -e /etc/resolv.conf ] || install -D resolv.conf "$(readlink -m /etc/resolv.conf)"
            ip link set lo up; ip link add name switch address 02:00:00:00:00:01 type bridge
            ip link set switch up; ip address add {HERE}/24 dev switch; ip route add default dev switch""")

    def released(self):
        """Returns the binary of the last release."""
        binary = self.libraries / "released" / LAST_RELEASE / "callring"
        assert binary.exists(), f"run: cluster-tests/build-release.sh {LAST_RELEASE} {self.libraries}"
        return str(binary)

    def has(self, *addresses):
        run(";".join(f"ip address add {address}/32 dev lo" for address in addresses))

    async def dns(self, *records):
        plain = "--no-daemon --conf-file=/dev/null --no-hosts --no-resolv --local=/#/".split()
        spawn("dns", "dnsmasq", *plain, *(f"--{record}" for record in records))
        await until("DNS", lambda: "started" in written("dns"))

    async def cluster(self, users, roles=("member",) * 3, virtual=True, anycast=False):
        """Nodes that these users register with, and that join them to FAR. They are known by the
        virtual address, which the first one has; or each by its own, in the order of SRV records.
        With `anycast`, every host has the virtual address before its node starts."""
        lines = (f"{user}:example.com:{md5(user, 'example.com', PASSWORD)}\n" for user in users)
        secret("users", "".join(lines))
        certificate("sip", "example.com")
        run(f"{self.binary} pki init --dir pki --cluster site")
        addresses = [f"10.9.0.{number + 1}" for number in range(len(roles))]
        self.doors = [VIRTUAL] if virtual else addresses
        records = list(self.records)
        for at, door in enumerate(self.doors):
            records.append(f"host-record=d{at}.example.com,{door}")
            for service, port in ("sip", 5060), ("sips", 5061):
                records.append(f"srv-host=_{service}._tcp.example.com,d{at}.example.com,{port},{at}")
        await self.dns(*records)
        for number, (role, address) in enumerate(zip(roles, addresses), 1):
            name = f"n{number}"
            run(f"{self.binary} pki issue --dir pki --name {name}")
            host(name, address)
            if anycast:
                run(f"ip -n {name} address add {VIRTUAL}/32 dev lo")
            if self.six is not None:
                run(f"ip -n {name} address add fd00::{number}/64 dev eth0 nodad")
            Node(self, name, self.configuration(self, name, role, address, addresses, virtual), address)
        if virtual:
            self.move_to(self.nodes[0])
        await self.meet()
        return self.nodes

    def move_to(self, node):
        """The virtual address moves, as keepalived has it. When, at the earliest."""
        if self.holder:
            run(f"ip -n {self.holder.name} address del {VIRTUAL}/32 dev eth0")
        self.holder, since = node, time.monotonic()
        run(f"ip -n {node.name} address add {VIRTUAL}/32 dev eth0; ip neighbour flush to {VIRTUAL}")
        # As after a gratuitous ARP.
        run(f"ip -all netns exec ip neighbour flush to {VIRTUAL}")
        return since

    def living(self):
        return [node for node in self.nodes if node.lives]

    async def meet(self):
        async def sees_all(node):
            members = await node.rows("members") or []
            return sum(one["state"] == "alive" and bool(one["version"]) for one in members) == len(self.living())

        for node in self.living():
            await until(f"{node.name} sees all", lambda: sees_all(node))

    async def rest(self):
        async def is_quiet():
            calls = await self.living()[-1].rows("calls")
            return calls is not None and all(call["state"] == "ending" for call in calls)

        await until("no call is left", is_quiet)

    def metric(self, name):
        return sum(node.metric(name) for node in self.living())

    def finish(self):
        for node in self.nodes:
            assert not node.lives or node.process.poll() is None, f"{node.name} has died"
            assert not re.search(" ERROR |panicked at", written(node.name)), f"see {node.name}.log"


def configuration(site, name, role, address, seeds, virtual):
    door, scope = (VIRTUAL, "cluster") if virtual else (address, "node")
    more = {by: f'scope = "{scope}"' + site.tls * (by == "tls") for by in PORTS}
    listeners = [f'{{ listen = "{by}://{door}:{port}", {more[by]} }}' for by, port in PORTS.items()]
    listeners += [f'{{ listen = "udp://[fd00::{name[1:]}]:5060"{site.six} }}'] * (site.six is not None)
    routes = f'{{ match = {{ uri = "^sip:(far[^@]*)@" }}, to = ["sip:$1@{site.far}"]{site.routed} }}, {{ to = ["registered"] }}'
    stop_timeout = f", stop_timeout_s = {site.stop_timeout_s}" if site.stop_timeout_s else ""
    registrar = 'registrar = { domains = ["example.com"], users = "users" }'
    return f"""
        node = {{ name = "{name}", role = "{role}", shards = {site.shards}{stop_timeout}{site.own.get(name, "")} }}
        cluster = {{ listen = "{address}:7060", seeds = {[f"{seed}:7060" for seed in seeds]}, pki = "pki" }}
        sip = {{ certificates = ["sip"], listener = [{", ".join(listeners)}]{site.further} }}
        limits = {{ {site.limits} }}
        app = {{ {site.app} }}
        {registrar * site.registers}
        {f"api = {{ {site.api} }}" * bool(site.api)}
        route = [{site.route_list or routes * site.routes}]
        {site.tables.replace("NODE", name)}
    """
