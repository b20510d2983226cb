"""Installs deploy/site on three machines, by running the commands of docs/example-site.md."""

import asyncio
import json
import re
from collections import defaultdict
from pathlib import Path

from agent import Agent, Call
from carrier import DOMAIN as CARRIER_DOMAIN
from carrier import Carrier, TimedCall
from hosts import HERE, PASSWORD, run, until
from machine import DEPLOY, HAS_USERS, TOP, Machine

VIP, DOMAIN = "203.0.113.10", "sip.example.com"


def guide(heading, page="example-site.md"):
    """Returns the shell blocks of one section of the guide."""
    text = (TOP / "docs" / page).read_text()
    section = re.search(rf"(?ms)^#+ (?:\d\. )?{heading}\n(.*?)(?=^#+ |\Z)", text)[1]
    blocks = re.findall(r"(?ms)^```sh\n(.*?)^```", section)
    return [block.replace("/usr/share/doc/callring", str(DEPLOY)) for block in blocks]


def issue_certificate():
    """Writes the files that Let's Encrypt would supply, and its root as root.pem."""
    new = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 90"
    run(f"""{new} -subj /CN=root -keyout root.key -out root.pem
        {new} -subj /CN={DOMAIN} -keyout privkey.pem -out fullchain.pem -CA root.pem \
            -CAkey root.key -addext basicConstraints=CA:FALSE \
            -addext subjectAltName=DNS:{DOMAIN}""")


class Extension(Agent):
    """A scripted phone on UDP. `call_for` finds its inbound calls by the caller's number."""

    new_call = TimedCall

    def __init__(self, number):
        super().__init__(str(number), doors=lambda: [VIP])

    async def start(self):
        await self.listen((HERE, 5000 + int(self.user)))
        me = f"<sip:{self.user}@{DOMAIN}>"
        registration = Call(self, f"r{self.user}", f"{me};tag=r", me, f"sip:{DOMAIN}", False)
        await registration.does("REGISTER")
        return self

    def about(self):
        contact, *others = super().about()
        return [f"{contact};expires=7200", *others]

    def serve(self, request):
        super().serve(request)
        if call := self.called.pop(self.user, None):
            self.called[re.search(r"sip:([^@]*)", call.theirs)[1]] = call

    def dial_number(self, number):
        call = self.dial(f"sip:{number}@{DOMAIN}")
        call.ours = f"<sip:{self.user}@{DOMAIN}>;tag=t"
        return call


class Office:
    vip_service = "callring-vip"

    async def start(self, site, call_type, edit="", carrier=None):
        """`edit` is a sed script for the installed configuration. The carrier is Kamailio."""
        carrier = carrier or Carrier()
        assert HAS_USERS, "run as root: keepalived does not run in a user namespace"
        self.machines = [await Machine(number).boot(site) for number in (1, 2, 3)]
        run(f"ip route replace 203.0.113.0/24 dev switch src {HERE}")
        addresses = {DOMAIN: VIP, CARRIER_DOMAIN: carrier.address}
        await site.dns(*(f"host-record={name},{address}" for name, address in addresses.items()))
        self.carrier = await carrier.start(site, call_type)
        issue_certificate()
        keys, users, password = guide("Create the keys and passwords")
        await self.machines[0].run(keys)
        # Each command reads its password from standard input.
        users = users.replace("callring users", f"echo {PASSWORD} | callring users")
        await self.machines[0].run(users)
        await self.machines[0].run(password.replace("password-of-the-trunk", PASSWORD))
        await asyncio.gather(*(self.install(machine, edit) for machine in self.machines))
        await self.wait_healthy()
        await self.wait_backups()
        await until("the trunk is registered", self.carrier.is_registered)
        self.carrier.watch_registration()
        return self

    async def install(self, machine, edit):
        _, install = guide("Install each node")
        values = f"NAME={machine.name} CLUSTER_IP={machine.cluster_ip}"
        await machine.run(f"{values}\n{install}")
        await machine.run(f"sed -i '{edit}' /etc/callring/callring.toml")
        await self.start_services(machine)

    async def start_services(self, machine):
        (start,) = guide("Start each node")
        await machine.run(start)

    def holders(self):
        return [one for one in self.machines if f" {VIP}/" in run(f"ip -n {one.name} -4 address")]

    async def holder(self):
        def only_holder():
            holders = self.holders()
            return len(holders) == 1 and holders[0]

        return await until("exactly one machine has the virtual IP", only_holder, every=0.2)

    async def wait_healthy(self):
        """Waits until every node reports three members and the verdict `ok`."""
        await self.holder()
        for machine in self.machines:

            async def is_ok(machine=machine):
                status = await machine.query("status")
                Path("status.json").write_text(json.dumps(status))
                return status and (status["members_alive"], status["verdict"]) == (3, "ok")

            await until(f"{machine.name} reports ok; see status.json", is_ok, every=0.3)

    async def wait_backups(self):
        """Waits until each of the other machines could take the virtual IP."""

        def states():
            logs = (machine.log(self.vip_service) for machine in self.machines)
            return sorted(log.rpartition("Entering ")[2].partition(" ")[0] for log in logs)

        await until("two machines are backups", lambda: states() == ["BACKUP", "BACKUP", "MASTER"])

    async def wait_idle(self):
        async def is_idle():
            calls = await self.machines[0].query("calls")
            return calls is not None and all(call["state"] == "ending" for call in calls)

        await until("no call is left", is_idle, every=0.3)

    async def kill(self, machine, power_cut):
        """Kills callring or its whole machine, and waits until the virtual IP is elsewhere."""
        if power_cut:
            run(f"ip link set {machine.name} down")
            await machine.run(f"systemctl kill --signal=KILL {self.vip_service} callring")
            await machine.run(f"ip address flush to {VIP}/32")
        else:
            await machine.run("systemctl kill --signal=KILL callring")

        def has_moved():
            return [one is machine for one in self.holders()] == [False]

        await until("the virtual IP has moved", has_moved, every=0.2)

    async def revive(self, machine, services=None):
        run(f"ip link set {machine.name} up")
        await machine.run(f"systemctl start {services or 'callring ' + self.vip_service}")
        await self.wait_healthy()

    def cdrs(self):
        """Returns the CDRs of all nodes, including duplicates, by the caller's Call-ID."""
        by_call = defaultdict(list)
        for machine in self.machines:
            for file in machine.files.glob("log/callring/cdr.jsonl*"):
                # The text after the last newline is still being written.
                for line in file.read_text().split("\n")[:-1]:
                    cdr = json.loads(line)
                    by_call[cdr["call_id"]].append(cdr)
        return by_call

    async def wait_cdrs(self, count, rejected=()):
        """Waits for the CDRs of `count` calls, and checks that each call has one id of its own.

        The calls in `rejected` are not counted, and must not be billed.
        """

        def complete():
            by_call = self.cdrs()
            for call_id in rejected:
                copies = by_call.pop(call_id, [])
                assert not any(cdr["billable_ms"] for cdr in copies), copies
            return len(by_call) >= count and by_call

        by_call = await until(f"{count} calls have a CDR", complete, every=0.5)
        assert len(by_call) == count, f"CDRs for {len(by_call)} calls, but {count} were made"
        for copies in by_call.values():
            assert len({cdr["id"] for cdr in copies}) == 1, copies
        assert len({copies[0]["id"] for copies in by_call.values()}) == count
        return by_call

    def assert_no_faults(self):
        self.carrier.assert_always_registered()
        for machine in self.machines:
            assert not re.search(" ERROR |panicked at", machine.log()), f"see {machine.name}"
