"""An office with desk phones, a carrier and real Asterisks, with or without callring in front."""

import asyncio
import re
import secrets
import time
from dataclasses import dataclass
from pathlib import Path

from agent import beside
from asterisk import Asterisk
from desk_phone import DeskPhone, Dialog
from hosts import HERE, PASSWORD, VIRTUAL, Site, certificate, secret, until
from machine import DEPLOY, TOP
from pbx_site import ACCOUNT, MODULES, SERVERS, localised

CARRIER, BRANCH, HOME = "10.9.0.110", "10.9.0.111", "10.9.0.112"
CUSTOMER = "+4940123"
USERS = range(201, 210)
MORE_MODULES = """
    res_pjsip_rfc3326 res_pjsip_diversion res_pjsip_messaging res_pjsip_notify app_stack
    func_callerid
""".split()
DIALPLAN = """
[office]
exten => _2XX,hint,PJSIP/${EXTEN}
exten => _2XX,1,Set(CONTACTS=${PJSIP_DIAL_CONTACTS(${EXTEN})})
same => n,GotoIf($["${CONTACTS}" = ""]?absent)
same => n,Dial(${CONTACTS})
same => n,Hangup()
same => n(absent),Hangup(19)
exten => _+X.,1,Dial(PJSIP/${EXTEN}@carrier)
[from-pstn]
exten => _+4930555XXX,1,Goto(office,${EXTEN:8},1)
"""
TRANSPORTS = """
[tcp]
type = transport
protocol = tcp
bind = {address}
[tls]
type = transport
protocol = tls
method = tlsv1_2
bind = {address}:5061
cert_file = {directory}/pbx.pem
priv_key_file = {directory}/pbx.key
"""
TRUNK = f"""
[carrier]
type = endpoint
context = from-pstn
allow = !all,ulaw
aors = carrier
identify_by = ip
direct_media = no
[carrier]
type = aor
contact = sip:{CARRIER}
qualify_frequency = 60
[carrier]
type = identify
endpoint = carrier
match = {CARRIER}
"""
VOICEMAIL = "[general]\n[office]\n" + "".join(f"{user} => 1234,{user}\n" for user in USERS)


def account(user: int) -> str:
    """Extension 205 may have two devices, and rejects a third."""
    text = ACCOUNT.format(user=user, password=PASSWORD)
    text = text.replace("type = endpoint", "type = endpoint\nsend_pai = yes\naggregate_mwi = no")
    if user == 205:
        text = text.replace("max_contacts = 1\nremove_existing = yes", "max_contacts = 2")
    return text


def trunk_recipe(language: str) -> str:
    """Returns a block of the manual's section on the trunk."""
    section = (TOP / "docs/pbx.md").read_text().split("\n## The carrier's trunk")[1]
    text = re.search(rf"(?s)```{language}\n(.*?)```", section)[1]
    text = text.replace("192.0.2.10", CARRIER).replace("/etc/callring/", "")
    return localised(text.replace("PASSWORD", PASSWORD))


@dataclass
class Layout:
    nodes: int = 1
    servers: int = 2
    trunk_through_callring: bool = False


@dataclass
class Conversation:
    status: int
    outgoing: Dialog
    incoming: Dialog | None

    async def check_audio(self) -> None:
        """Waits until each party has received new audio from the other."""
        pending = {self.outgoing, self.incoming}
        audio = {call: secrets.token_bytes(160) for call in pending}

        def has_arrived():
            for call, other in (self.outgoing, self.incoming), (self.incoming, self.outgoing):
                assert not call.count("BYE"), f"{call.agent.user} has got a BYE"
                other.speak(audio[call])
                if call.has_received(audio[call]):
                    pending.discard(call)
            return not pending

        await until("audio flows in both directions", has_arrived, every=0.02)

    async def hang_up(self) -> None:
        await self.outgoing.does("BYE")
        await self.incoming.hears("BYE")


class PbxOffice:
    def __init__(self, site: Site, layout: Layout):
        self.site, self.layout = site, layout
        self.phones: list[DeskPhone] = []
        self.differences: list[str] = []

    async def start(self, dialplan: str = "") -> "PbxOffice":
        self.site.has(CARRIER, BRANCH, HOME)
        certificate("pbx", "example.com")
        addresses = list(SERVERS.values())[: self.layout.servers]
        starts = (self.start_server(address, dialplan) for address in addresses)
        self.servers = await asyncio.gather(*starts)
        self.first = self.active = self.servers[0]

        self.address = VIRTUAL if self.layout.nodes else self.first.address
        if self.layout.nodes:
            secret("pbx-trunk", PASSWORD)
            self.site.configuration = self.configuration
            await self.site.cluster([], ("member",) * self.layout.nodes)

        self.trunk = VIRTUAL if self.layout.trunk_through_callring else self.first.address
        self.carrier = await DeskPhone(CUSTOMER, self.trunk).listen((CARRIER, 5060))
        for server in self.servers if self.layout.trunk_through_callring else [self.first]:
            await self.qualify_trunk(server, "Avail")
        return self

    async def qualify_trunk(self, server: Asterisk, status: str) -> None:
        async def has_status():
            await server.action("Command", Command="pjsip qualify carrier")
            return await self.contacts(server, "carrier") == [status]

        await until(f"the trunk of {server.address} is {status}", has_status, every=0.5)

    async def start_server(self, address: str, dialplan: str) -> Asterisk:
        pjsip = TRANSPORTS.format(address=address, directory=Path.cwd())
        if self.layout.trunk_through_callring:
            pjsip += trunk_recipe("ini")
        elif address == SERVERS["10.0.0.10"]:
            pjsip += TRUNK
        pjsip += "".join(map(account, USERS))
        files = {"voicemail": VOICEMAIL, "pjsip_notify": ""}
        server = Asterisk(f"pbx{address[-1]}", DIALPLAN + dialplan, MODULES + MORE_MODULES, files)
        return await server.start(self.site, address, pjsip)

    def configuration(self, _site, name, _role, _address, seeds, _virtual) -> str:
        text = (DEPLOY / "pbx/callring.toml").read_text()
        text = re.sub(r"(?m)^seeds = .*", f"seeds = {[f'{seed}:7060' for seed in seeds]}", text)
        if self.layout.servers == 1:
            text = re.sub(r', "[^"]*10\.0\.0\.11"', "", text)
        if self.layout.trunk_through_callring:
            text = text.replace("[[route]]", trunk_recipe("toml") + "[[route]]", 1)
        return localised(text, name)

    def observe(self, what: str, observed, expected) -> None:
        """Records a difference and continues, so that one run shows all of them."""
        if observed != expected:
            self.differs(f"{what}: {observed!r} instead of {expected!r}")

    def differs(self, text: str) -> None:
        print(f"  DIFFERS: {text}")
        self.differences.append(text)

    async def play(self, *events) -> None:
        for event in events:
            began = time.monotonic()
            try:
                await event(self)
            except AssertionError as error:
                self.differs(f"{event.__name__}: {str(error)[:120]}")
            print(f"{event.__name__} ({time.monotonic() - began:.0f} s)")

    async def phone(self, user: int, by: str = "udp", address: str = HERE) -> DeskPhone:
        phone = await DeskPhone(str(user), self.address, by, address).plug_in()
        self.phones.append(phone)
        await self.register(phone)
        return phone

    def registered(self) -> list[DeskPhone]:
        return [phone for phone in self.phones if phone.registered.is_set()]

    async def register(self, phone: DeskPhone, times: int = 1) -> None:
        """Registers or refreshes. Asterisk calls a new contact only after it has qualified it."""
        for _ in range(times):
            status = await phone.register()
            assert status == 200, f"the REGISTER of {phone.user} has got {status}"

        async def is_qualified():
            return set(await self.contacts(self.active, phone.user)) <= {"Avail", "Unavail"}

        await until(f"{phone.user} is qualified", is_qualified)

    async def contacts(self, server: Asterisk, user: str) -> list[str]:
        """Returns the status of each contact of this user."""
        listing = await server.action("Command", Command="pjsip show contacts")
        return re.findall(rf"Contact: +{user}/\S+ +\w+ +(\w+)", listing)

    def uri(self, caller: DeskPhone, number: str) -> str:
        if caller is self.carrier:
            return f"sip:+4930555{number}@{self.trunk}"
        return f"sip:{number}@example.com"

    async def call(self, caller: DeskPhone, *callees: DeskPhone, uri: str = "") -> Conversation:
        """The first callee answers as soon as all of them ring."""
        for callee in callees:
            callee.ringing.clear()
        outgoing = caller.dial(uri or self.uri(caller, callees[0].user))
        response = beside(outgoing.ask("INVITE"))
        await until(
            f"{outgoing.target} rings or fails",
            lambda: response.done() or all(callee.ringing for callee in callees),
        )

        async def pbx_has_each_180():
            listing = await self.active.action("Command", Command="core show channels concise")
            return listing.count("!Ringing!") >= len(callees)

        incoming = None
        if not response.done():
            # Asterisk omits the Reason from a CANCEL that has to wait for a provisional response.
            if len(callees) > 1:
                await until("all phones ring at the PBX", pbx_has_each_180)
            incoming = callees[0].ringing[0]
            incoming.accept(incoming.heard[0])
        return Conversation((await response).status, outgoing, incoming)

    async def connect(self, caller: DeskPhone, *callees: DeskPhone, uri: str = "") -> Conversation:
        call = await self.call(caller, *callees, uri=uri)
        assert call.status == 200, f"{caller.user} calls {call.outgoing.target}: {call.status}"
        await call.check_audio()
        return call

    async def talk(self, caller: DeskPhone, *callees: DeskPhone, uri: str = "") -> Conversation:
        call = await self.connect(caller, *callees, uri=uri)
        await call.hang_up()
        return call
