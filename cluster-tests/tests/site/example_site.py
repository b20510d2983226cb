"""Runs the example site with Kamailio, baresip and linphone, and kills each node."""

import asyncio
import json
import os
from pathlib import Path

from carrier import EchoCall
from hosts import PASSWORD, run, until, written
from office import DOMAIN, Office, guide
from phones import Baresip, Linphone


class DeskPhone(Baresip):
    """baresip over UDP."""

    SAYS = dict(Baresip.SAYS, over="terminate call|session closed")

    async def start(self):
        await self.run(f"<sip:{self.number}@{DOMAIN}>;auth_pass={PASSWORD}")


class Softphone(Linphone):
    """linphone over TLS. It verifies the certificate, and uses its GRUU as the Contact of calls."""

    async def start(self):
        self.user = str(self.number)
        sip = f"sip_port=-1 sip_tcp_port=-1 sip_tls_port=-1 root_ca={os.getcwd()}/root.pem"
        await self.run(sip, f"audio_rtp_port={7000 + 2 * self.number}", "", DOMAIN)


class PhoneCall:
    """A call between a phone and the telephone network."""

    def __init__(self, office, phone, inbound, number):
        self.pstn, self.phone, self.inbound = office.carrier.pstn, phone, inbound
        self.number, self.did = number, f"+4930555{phone.number}"
        self.ended_before = phone.count("over")

    async def connect(self):
        phone = self.phone
        rang, connected = phone.count("rings"), phone.count("talks")
        if self.inbound:
            self.far = self.pstn.dial_number(self.number, self.did)
            invite = asyncio.ensure_future(self.far.does("INVITE"))
            await phone.says("rings", rang + 1)
            phone.order("answer")
            await invite
        else:
            phone.order("call", f"sip:0{self.number.removeprefix('+49')}@{DOMAIN}")
            self.far = await self.pstn.call_for(self.number)
            invite = self.far.heard[0]
            assert invite["From"].startswith(f'"Example Ltd" <sip:{self.did}@'), invite.head
            assert invite["To"] == f"<sip:{self.number}@sip.carrier.example>", invite.head
            assert [self.did in one for one in invite.all("P-Asserted-Identity")] == [True]
            await self.far.hears("ACK")
        await phone.says("talks", connected + 1)
        await self.wait_audio()

    async def wait_audio(self):
        packets = self.far.packets
        await until(f"audio from {self.phone.log}", lambda: self.far.packets > packets + 10)

    async def exercise(self):
        """Holds and resumes the call, which takes both legs and a response from the phone."""
        held = await self.far.does("INVITE", "sendonly")
        assert "a=recvonly" in held.body or "a=inactive" in held.body, held.body
        await self.far.does("INVITE")
        await self.wait_audio()
        assert not self.far.ended_at and self.phone.count("over") == self.ended_before

    async def hang_up(self, by_phone):
        if by_phone:
            self.phone.order("hangup")
            await self.far.hears("BYE")
        else:
            await self.far.does("BYE")
        await self.phone.says("over", self.ended_before + 1)
        self.ended_by = "callee" if by_phone == self.inbound else "caller"

    def check(self, cdrs):
        field = "from" if self.inbound else "out_uri"
        copies = [cdr for cdr in cdrs if self.number in cdr[field]]
        assert len({cdr["id"] for cdr in copies}) == 1, (self.number, copies)
        for cdr in copies:
            route = "inbound-extension" if self.inbound else "outbound-national"
            assert (cdr["status"], cdr["reason"], cdr["route"]) == (200, "hangup", route), cdr
            assert cdr["ended_by"] == self.ended_by and cdr["billable_ms"] > 0, cdr
            assert self.did in cdr["to" if self.inbound else "out_from"], cdr


async def example_site(site):
    office = await Office().start(site, EchoCall)
    phones = [DeskPhone(200), DeskPhone(201), Softphone(202), Softphone(203)]
    for phone in phones:
        await phone.start()
    for phone in phones:
        await phone.says("registered")
    killed, made = [], []

    async def connect_all():
        calls = [
            PhoneCall(office, phone, (at + len(killed)) % 2 == 0, f"+4940{1000 + len(made) + at}")
            for at, phone in enumerate(phones)
        ]
        made.extend(calls)
        await asyncio.gather(*(call.connect() for call in calls))
        return calls

    for power_cut, by_phone in (True, True), (False, False), (True, False):
        calls = await connect_all()
        victim = await office.holder()
        assert victim not in killed
        killed.append(victim)
        print(f"killing {victim.name}", "and its machine" * power_cut)
        await office.kill(victim, power_cut)
        await asyncio.gather(*(call.exercise() for call in calls))
        await asyncio.gather(*(call.hang_up(by_phone) for call in calls))
        # The first victim's `callring vip` starts late, so that each node holds the address.
        await office.revive(victim, "callring")
        if len(killed) > 1:
            for machine in killed:
                await machine.run("systemctl start callring-vip")
            await office.wait_backups()

    # New calls work after the last kill, and their CDRs go to new files after a rotation.
    await office.wait_cdrs(len(made))
    for machine in office.machines:
        await machine.run("logrotate --force --state /var/lib/rotated /etc/logrotate.d/callring")
    calls = await connect_all()
    await asyncio.gather(*(call.hang_up(True) for call in calls))
    await office.wait_idle()
    cdrs = [cdr for copies in (await office.wait_cdrs(len(made))).values() for cdr in copies]
    for call in made:
        call.check(cdrs)
    assert any(cdr["takeovers"] for cdr in cdrs)
    for phone in phones[2:]:
        assert "Connection refused" not in written(phone.log), f"{phone.log} had to back off"
    assert ";gr=urn:uuid:" in written(phones[-1].log), "linphone did not use a GRUU"
    current = "".join(one.read_text() for one in Path().glob("sip-?/log/callring/cdr.jsonl"))
    assert all(call.number in current for call in calls), "CDRs went to a rotated file"

    for commands in guide("Check the site"):
        await office.machines[0].run(commands)
    (merge,) = guide("Call detail records", "cdr.md")
    run("mkdir -p bill/old; for node in sip-?; do cp -r $node/log/callring bill/$node; done")
    correction = json.loads(current.splitlines()[0]) | {"revision": 9}
    Path("bill/old/cdr.jsonl.2").write_text(json.dumps(correction) + '\n{"id": "half a li')
    output = run(f"cd bill; gzip old/cdr.jsonl.2\n{merge}")
    merged = [json.loads(line) for line in output.splitlines()]
    assert len(merged) == len(made) and correction in merged
    office.assert_no_faults()


SCENES = {"example-site": example_site}
