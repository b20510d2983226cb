"""Transfers, forwarding and pickup on the example site, with Asterisk as the carrier."""

import re

from asterisk import DIALPLAN, Asterisk
from example_site import DeskPhone, Softphone
from hosts import PASSWORD, run, until, written
from office import DOMAIN, Extension, Office

ASTERISK = "10.9.0.30"
ROUTES = """
exten => _2XX,1,Dial(PJSIP/+4930555${EXTEN}@49305550)
"""
ACCOUNT = f"""
[49305550]
type = endpoint
context = from-callring
allow = !all,ulaw
aors = 49305550
auth = 49305550
direct_media = no
[49305550]
type = identify
endpoint = 49305550
match = 203.0.113.0/24
[49305550]
type = aor
max_contacts = 1
[49305550]
type = auth
username = 49305550
password = {PASSWORD}
"""


class AsteriskCarrier(Asterisk):
    address = ASTERISK

    async def start(self, site, _):
        await super().start(site, ASTERISK, ACCOUNT)
        run(f"ip -n {self.name} route add 203.0.113.0/24 dev eth0")
        run("echo 1 > /proc/sys/net/ipv4/ip_forward")
        return self

    def is_registered(self):
        return self.sent("REGISTER", 200)

    def watch_registration(self):
        pass

    async def call(self, extension):
        target = f"Local/{extension}@from-callring/n"
        answer = {"Context": "from-callring", "Exten": "tone", "Priority": 1, "Async": "true"}
        await self.action("Originate", Channel=target, CallerID="+4940123", **answer)

    async def wait_audio_from(self, phone):
        """Waits until the only channel sends to the phone's port, and receives RTP."""
        ports = re.findall(r"m=audio (\d+)", written(phone.log))

        async def is_connected():
            channels = await self.channels()
            if len(channels) != 1:
                return False
            variable = {"Channel": channels[0], "Variable": "CHANNEL(rtp,dest)"}
            port = (await self.action("Getvar", **variable)).strip().rpartition(":")[2]
            return port in ports and channels[0]

        channel = await until(f"Asterisk sends to {phone.log}", is_connected, every=0.2)
        before = await self.rtp_received(channel)

        async def receives():
            return await self.rtp_received(channel) > before + 20

        await until("Asterisk receives RTP", receives, every=0.2)


class Picker(Extension):
    """A phone that picks up the dialog in `replaces`, as after a BLF notification."""

    replaces = None

    def about(self):
        return [*super().about(), *([f"Replaces: {self.replaces}"] if self.replaces else [])]


async def answer(phone, number):
    """Answers the phone's call with this number, counted from 1."""
    connected = phone.count("talks")
    await phone.says("rings", number)
    phone.order("answer")
    await phone.says("talks", connected + 1)


def call_numbers(linphone):
    return list(dict.fromkeys(re.findall(r"Call (\d+) with .* connected\.", written(linphone.log))))


async def hang_up(office, phone):
    phone.order("hangup")
    await office.carrier.wait_idle()
    await office.wait_idle()


async def blind(office, phones):
    """The reception passes a call on, and the owner is killed while the colleague's phone rings."""
    await office.carrier.call(200)
    await answer(phones[200], 1)
    phones[200].order("transfer", f"sip:201@{DOMAIN}")
    await phones[201].says("rings")
    victim = await office.holder()
    await office.kill(victim, power_cut=False)
    await answer(phones[201], 1)
    await office.carrier.wait_audio_from(phones[201])
    await until("the reception is released", lambda: "\nBYE " in written(phones[200].log))
    await office.revive(victim, "callring")
    await hang_up(office, phones[201])


async def attended(office, phones):
    await office.carrier.call(202)
    await answer(phones[202], 1)
    await until("the call is stable", lambda: "\nACK sip" in written(phones[202].log))
    phones[202].order("hold")
    await until(
        "it is on hold", lambda: re.search(r"Call 1 with .* paused", written(phones[202].log))
    )
    phones[202].order("call", f"sip:203@{DOMAIN}")
    await answer(phones[203], 1)
    await phones[202].says("talks", 2)
    first, second = call_numbers(phones[202])
    phones[202].order("transfer", f"{first} --to-call {second}")
    await phones[202].says("over", 2)
    await office.carrier.wait_audio_from(phones[203])
    await hang_up(office, phones[203])


async def forward(office, phones):
    await office.carrier.call(202)
    await phones[202].says("rings", 2)
    phones[202].order("redirect", f"all sip:201@{DOMAIN}")
    await answer(phones[201], 2)
    await office.carrier.wait_audio_from(phones[201])
    await hang_up(office, phones[201])


async def pickup(office, phones):
    await office.carrier.call(200)
    await phones[200].says("rings", 2)
    pattern = r"SIP/2.0 180 Ringing\n(?:.+\n)+"
    ringing = re.findall(pattern, written(phones[200].log))[-1]
    call_id = re.search(r"Call-ID: (\S+)", ringing)[1]
    ours, theirs = (re.search(rf"{name}: .*;tag=(\S+)", ringing)[1] for name in ("From", "To"))
    picker = await Picker(204).start()
    picker.replaces = f"{call_id};to-tag={ours};from-tag={theirs};early-only"
    call = picker.dial_number(200)
    await call.does("INVITE")
    picker.replaces = None
    await until("the reception stops ringing", lambda: "\nCANCEL " in written(phones[200].log))
    await until(
        "Asterisk connects the caller",
        lambda: len(re.findall("(?i)Playtones\\(", written("asterisk"))) == 4,
    )
    await call.does("BYE")
    await office.carrier.wait_idle()


async def transfers(site):
    edit = f"s,192.0.2.0/24,{ASTERISK},"
    office = await Office().start(site, None, edit, AsteriskCarrier(dialplan=DIALPLAN + ROUTES))
    phones = {200: DeskPhone(200), 201: DeskPhone(201), 202: Softphone(202), 203: Softphone(203)}
    for phone in phones.values():
        await phone.start()
    for phone in phones.values():
        await phone.says("registered")
    for scene in blind, attended, forward, pickup:
        print(" ", scene.__name__)
        await scene(office, phones)
    assert not office.carrier.received("REFER") and not office.carrier.received("INVITE", 302)
    cdrs = [copies[-1] for copies in (await office.wait_cdrs(6)).values()]
    listed = [one for cdr in cdrs for one in cdr["transfers"]]
    found = sorted((one["kind"], one["by"][4:7], one["to"][4:7], one["status"]) for one in listed)
    assert found == [
        ("attended", "202", "203", 200),
        ("blind", "200", "201", 200),
        ("forward", "202", "201", 302),
    ], found


SCENES = {"asterisk-transfers": transfers}
