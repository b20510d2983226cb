"""Follows docs/production.md by running its commands, and then cuts the power of each host."""

import asyncio
import json
import re
from functools import partial
from urllib.parse import urlencode

from agent import Agent
from carrier import DOMAIN as CARRIER_DOMAIN
from carrier import Carrier
from hosts import HERE, PASSWORD, run, until
from machine import DEPLOY, HAS_USERS, TOP, Machine
from office import DOMAIN, VIP, Extension, Office, guide
from studio import Voice

GUIDE = TOP / "docs/production.md"
CALLER_HZ, AGENT_HZ = 400, 700
CURL_TIMEOUT = 28
# Stands in for the person at the terminal, whose values are those of the guide, and for the
# packages, which the machines have already.
TERMINAL = f"""
apt() {{ :; }}
editor() {{ test -f "$1"; }}
callring() {{
    if [ "$1" = users ]; then echo {PASSWORD} | command callring "$@"
    else command callring "$@"; fi
}}
"""

step = partial(guide, page="production.md")


async def follow(machine, *blocks):
    script = "".join(blocks).replace("password-of-the-trunk", PASSWORD)
    script = script.replace("/root/", f"{machine.files}/")
    return await machine.run(TERMINAL + script)


async def start_engine(machine):
    addresses, install = step("Start the engines")
    addresses = addresses.replace("203.0.113.12", machine.address)
    await follow(machine, addresses.replace("=10.0.0.2", f"={machine.cluster_ip}"), install)


class Production(Office):
    """The cluster of the guide, with the checks of the example site."""

    async def start(self, site):
        assert HAS_USERS, "run as root: keepalived does not run in a user namespace"
        self.machines = [await Machine(number).boot(site) for number in (1, 2, 3)]
        self.monitor = await Machine(7).boot(site)
        run(f"ip route replace 203.0.113.0/24 dev switch src {HERE}")
        addresses = {DOMAIN: VIP, CARRIER_DOMAIN: Carrier.address}
        await site.dns(*(f"host-record={name},{address}" for name, address in addresses.items()))
        self.carrier = await Carrier().start(site, partial(Voice, hz=CALLER_HZ))

        first, *others = self.machines
        for machine in self.machines:
            await follow(machine, *step("Install the package"))
        for machine in others:
            await start_engine(machine)
        await follow(first, *step("Write the configuration"))

        create, join, _ = step("Start the cluster")
        output = await follow(first, create)
        token = output.splitlines()[-1]
        print(output.replace(token, "TOKEN"), end="")
        for machine in others:
            print(await follow(machine, f"echo {token} | {join}"), end="")

        await self.wait_healthy()
        await self.wait_backups()
        await until("the trunk is registered", self.carrier.is_registered)
        self.carrier.watch_registration()
        await self.connect_phones()
        await self.start_monitoring()
        return self

    async def connect_phones(self):
        self.phones = [await Extension(number).start() for number in (200, 201, 202)]
        for phone in self.phones:
            phone.new_call = partial(Voice, hz=AGENT_HZ)
        print(await follow(self.machines[1], *step("Connect the phones")), end="")

    async def start_monitoring(self):
        on_first = " ".join(self.machines[0].prefix)
        ssh = f'ssh() {{ test "$1" = root@10.0.0.1; shift; {on_first} "$@"; }}\n'
        data = "install -d -o prometheus /var/lib/prometheus\n"
        await follow(self.monitor, ssh, data, *step("Start monitoring"))

    async def expect_series(self, query):
        async def has_series():
            url = f"http://127.0.0.1:9090/api/v1/query?{urlencode({'query': query})}"
            code, output = await self.monitor.attempt(f"curl -fs '{url}'")
            return code == 0 and json.loads(output)["data"]["result"]

        await until(query, has_series, every=0.5)

    def services(self, machine):
        engine = "" if machine is self.machines[0] else "rtpengine-daemon"
        return f"{engine} callring callring-vip"

    async def cut_power(self, machine):
        await self.kill(machine, power_cut=True)
        await machine.run(f"systemctl kill --signal=KILL {self.services(machine)}")

    async def call_queue(self, number):
        """Calls the trunk's number, and returns the caller's call and that of the agent."""

        def answered():
            agents = self.phones[1:]
            return next((phone.called.popitem()[1] for phone in agents if phone.called), None)

        caller = self.carrier.pstn.dial_number(number, "+49305550")
        await caller.does("INVITE")
        call = caller, await until(f"an agent answers {number}", answered)
        await talk(*call)
        return call


async def talk(caller, agent):
    await asyncio.gather(caller.gets(AGENT_HZ), agent.gets(CALLER_HZ))


async def hang_up(caller, agent):
    await caller.end()
    await agent.hears("BYE")


async def assert_engine_is_closed(cluster):
    """The firewall drops a stranger's commands, also after it is loaded as at a boot."""
    node, engine, _ = cluster.machines
    await engine.run("nft -f /etc/nftables.conf")
    ping = f"curl -s --connect-timeout 1 --max-time 1 -w %{{num_connects}} {engine.cluster_ip}:2224"
    assert (await node.attempt(ping))[1].endswith("1")
    assert await cluster.monitor.attempt(ping) == (CURL_TIMEOUT, "0")


async def place_calls(cluster):
    """Adds the guide's routes and a phone, which then calls a colleague and the carrier."""
    (routes,) = re.findall(r"(?ms)^```toml\n(.*?)^```", GUIDE.read_text())
    for machine in cluster.machines:
        await machine.run(f"cat >> /etc/callring/callring.toml <<'END'\n{routes}END")
        await follow(machine, "callring users add 203 --config /etc/callring/callring.toml")
    await cluster.machines[0].run("callring reload --all")

    phone, colleague = await Extension(203).start(), cluster.phones[0]
    phone.new_call = partial(Voice, hz=AGENT_HZ)
    for number, callee in ("200", colleague), ("+4940123", cluster.carrier.pstn):
        call = phone.dial_number(number)
        await call.does("INVITE")
        await hang_up(call, callee.called.popitem()[1])

    stranger = await Agent("stranger", doors=lambda: [VIP]).listen((HERE, 5091))
    assert (await stranger.dial(f"sip:+4940123@{DOMAIN}").ask("INVITE")).status in (401, 403)


async def replace_first_host(cluster):
    first = cluster.machines[0]
    await follow(first, step("Start the cluster")[-1])
    await cluster.cut_power(first)
    await first.run("rm -r /var/lib/callring/* /etc/callring/*")
    run(f"ip link set {first.name} up")
    await follow(first, *step("Replace the first host"))
    await cluster.wait_healthy()


def assert_guide_is_short():
    """Counts the keys of the configuration, the three variables of step 2 and the targets."""
    steps = re.findall(r"(?m)^## \d+\. ", GUIDE.read_text())
    config = re.sub(r"(?m)^#.*", "", (DEPLOY / "production/callring.toml").read_text())
    settings = len(re.findall(r"\w+ = [^{]", config)) + 4
    print(f"{len(steps)} steps, {settings} settings")
    assert len(steps) <= 6 and settings <= 25


async def production(site):
    """One call lasts through all failures, so it loses its owner and its engine at least once."""
    assert_guide_is_short()
    cluster = await Production().start(site)
    await cluster.expect_series("count(callring_verdict == 0) == 3")

    await assert_engine_is_closed(cluster)

    # Without further routes, neither a phone nor a stranger can call out or enter the queue.
    assert (await cluster.phones[0].dial_number("+4940123").ask("INVITE")).status == 404
    stranger = await Agent("stranger", doors=lambda: [VIP]).listen((HERE, 5090))
    assert (await stranger.dial(f"sip:+49305550@{DOMAIN}").ask("INVITE")).status in (401, 403)

    lasting = await cluster.call_queue("+4940100")
    engines = {lasting[0].engine()[0]}
    for number, machine in enumerate(cluster.machines, 1):
        print(f"cutting the power of {machine.name}")
        await cluster.cut_power(machine)
        await talk(*lasting)
        engines.add(lasting[0].engine()[0])
        await hang_up(*await cluster.call_queue(f"+494010{number}"))
        if number == 1:
            await cluster.expect_series('ALERTS{alertname="CallringNodeDown"}')

        await cluster.revive(machine, cluster.services(machine))
        await cluster.wait_backups()
        await talk(*lasting)

    assert len(engines) == 2, engines
    await place_calls(cluster)
    await replace_first_host(cluster)
    await talk(*lasting)
    await hang_up(*lasting)
    await cluster.wait_idle()
    cdrs = await until("the call has a CDR", lambda: cluster.cdrs().get(lasting[0].name))
    assert any(cdr["takeovers"] for cdr in cdrs), cdrs
    cluster.assert_no_faults()


async def engine_digits(site):
    """Debian's unit starts rtpengine with the shipped file, and a PIN opens a room."""
    machine = await Machine(2).boot(site)
    run(f"ip route replace 203.0.113.0/24 dev switch src {HERE}")
    await start_engine(machine)

    shipped = (DEPLOY / "production/callring.toml").read_text()
    engine = re.search(r"(?s)\[\[media\]\]\n.*?\n\n", shipped)[0]
    machine.configure(f"""sip.listener = [{{ listen = "udp://{machine.address}:5060" }}]
        app = {{ kind = "rooms", rooms = {{ conference = {{}}, pin = "57" }} }}
        {engine}dead_ms = 30000""")
    await machine.run("systemctl start callring")

    async def is_engine_up():
        return '"up"' in json.dumps(await machine.query("media"))

    await until("the engine is up", is_engine_up, every=0.3)
    phone = await Agent("alice", doors=lambda: [machine.address]).listen((HERE, 5090))
    phone.new_call = partial(Voice, hz=CALLER_HZ)
    call = await phone.call(f"sip:sales@{machine.address}")
    await until("the prompt is played", lambda: call.packets)
    # The event 11 is "#" (RFC 4733 3.2).
    for event in 5, 7, 11:
        await call.press(event)

    async def is_in_room():
        return '"sales"' in json.dumps(await machine.query("conferences"))

    await until("the caller is in the room", is_in_room, every=0.3)


SCENES = {"full-production": production, "deploy-engine-digits": engine_digits}
