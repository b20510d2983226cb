"""Remote phones, gateways and mobile apps at a real Asterisk (docs/pbx.md)."""

import asyncio
import json
import os
import re
from pathlib import Path

from agent import beside
from asterisk import Asterisk
from desk_phone import DeskPhone
from hosts import HERE, Site, run, until, written
from pbx_office import BRANCH, DIALPLAN, MORE_MODULES, TRANSPORTS, TRUNK, Layout, PbxOffice, account
from pbx_site import MODULES

EXTERNAL = "10.9.0.200"
PEER = f"""
local_networks = ["{BRANCH}"]
external_media_address = "{EXTERNAL}"
keep_transport = ["203", "206"]
tls_server = "example.com:5061"
"""
GATEWAY = "[office](+)\nexten => _555X.,1,Dial(PJSIP/${EXTEN}@202)\n"
BOUND = {203: "tls", 206: "tcp"}


class RemoteOffice(PbxOffice):
    """Only BRANCH is a local network. The PBX's host translates its external address."""

    async def start_server(self, address: str, dialplan: str) -> Asterisk:
        os.environ["SSL_CERT_FILE"] = str(Path("pbx.pem").absolute())
        pjsip = f"local_net = 10.9.0.0/26\nexternal_media_address = {EXTERNAL}\n"
        pjsip += TRANSPORTS.format(address=address, directory=Path.cwd()) + TRUNK
        for user in range(201, 209):
            bound = f"transport = {BOUND[user]}\n" if user in BOUND else ""
            pjsip += account(user).replace("context =", bound + "context =")
        # A busy machine delays takeovers. The tests with a simulated clock check the usual 3 s.
        pjsip = pjsip.replace("type = aor", "type = aor\nqualify_timeout = 20")
        server = Asterisk(f"pbx{address[-1]}", DIALPLAN + dialplan, MODULES + MORE_MODULES)
        return await server.start(self.site, address, pjsip)

    def configuration(self, *arguments) -> str:
        text = super().configuration(*arguments).replace("\ntrusted =", PEER + "trusted =")
        text = text.replace('\nauth = "server"', f'\nauth = "server"\npermit = ["204: {BRANCH}"]')
        return text + f'[registrar]\npush_url = "http://{HERE}:9000/"\n'

    async def open(self) -> "RemoteOffice":
        self.pushes: list[str] = []
        self.push_service = await asyncio.start_server(self.on_push, HERE, 9000)
        await self.start(GATEWAY)
        self.forward_ports()
        return self

    def forward_ports(self) -> None:
        run(f"""ip route replace {EXTERNAL} via {self.active.address}
            ip netns exec {self.active.name} nft 'add table ip nat
            add chain ip nat in {{ type nat hook prerouting priority -100; }}
            add rule ip nat in ip daddr {EXTERNAL} dnat to {self.active.address}'""")

    async def on_push(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        head = await reader.readuntil(b"\r\n\r\n")
        body = await reader.readexactly(int(re.search(rb"(?i)content-length: (\d+)", head)[1]))
        self.pushes.append(json.loads(body)["reason"])
        writer.write(b"HTTP/1.1 204 No Content\r\nConnection: close\r\n\r\n")
        writer.close()

    async def qualify(self, user: str) -> None:
        """Has Asterisk qualify the user, and waits for a 200."""
        pattern = rf"SIP/2.0 200 .*\n(?:.+\n)*?To: <sip:{user}~.*\n(?:.+\n)*?CSeq: \d+ OPTIONS"

        def responses():
            return len(re.findall(pattern, written(self.active.name)))

        before = responses()
        await self.active.action("PJSIPQualify", Endpoint=user)
        await until(f"the qualify of {user} gets a 200", lambda: responses() > before)
        assert await self.contacts(self.active, user) == ["Avail"]

    async def wake(self, app: DeskPhone, reason: str) -> None:
        await until(f"a {reason} push", lambda: reason in self.pushes)
        await self.register(await app.plug_in())
        self.pushes.clear()

    async def call_sleeping(self, caller: DeskPhone, app: DeskPhone) -> None:
        await app.unplug()
        await self.qualify(app.user)
        await asyncio.gather(self.talk(caller, app), self.wake(app, "call"))
        assert len(app.ringing) == 1
        await app.unplug()


class MobileApp(DeskPhone):
    """It has no instance ID, and wakes up with another port and Call-ID."""

    def about(self) -> list[str]:
        contact, *others = super().about()
        return [contact.replace(">", ";pn-provider=fcm;pn-prid=device>"), *others]


async def settings_apply(site: Site) -> None:
    office = await RemoteOffice(site, Layout(servers=1)).open()
    desk, remote = await office.phone(204, address=BRANCH), await office.phone(202)
    outsider = await DeskPhone("204", office.address).plug_in()
    assert await outsider.register() == 403
    await until("the log names the cause", lambda: "`permit`" in written("n1"))
    assert (await office.call(outsider, remote)).status == 403

    bound = [await office.phone(user, by) for user, by in BOUND.items()]
    for phone in remote, *bound:
        call = await office.talk(desk, phone)
        assert f"c=IN IP4 {office.first.address}" in call.outgoing.told
        assert f"c=IN IP4 {EXTERNAL}" in call.incoming.told

        assert await phone.subscribe("204") == 200
        call = await office.connect(phone, desk)
        await call.outgoing.does("INVITE")
        assert f"c=IN IP4 {EXTERNAL}" in call.outgoing.told
        await until("the lamp is on", lambda phone=phone: phone.lamps.get("204") == "confirmed")
        await call.incoming.does("BYE")
        await call.outgoing.hears("BYE")

    invite = (await office.talk(desk, remote, uri="sip:5550123@example.com")).incoming.heard[0]
    assert invite.uri == f"sip:5550123@{remote.place}" and "sip:5550123@" in invite["To"]


async def phones_survive_failover(site: Site) -> None:
    office = await RemoteOffice(site, Layout(nodes=3)).open()
    desk, bound = await office.phone(204, address=BRANCH), await office.phone(203, "tls")
    slow = await office.phone(207, "tls")
    app = await MobileApp("208", office.address, "tls").plug_in()
    await office.register(app)
    await office.call_sleeping(desk, app)
    call = await office.connect(bound, desk)
    taken = await office.connect(desk, bound)
    assert await bound.subscribe("204") == 200

    async def is_recorded():
        listing = await site.nodes[1].command("registrations", "--subscriptions")
        return bound.lamps and "203@" in listing

    await until("the subscription has its record", is_recorded)

    slow.connection.cancel()
    slow.stop_refreshing()
    bound.registered.clear()
    site.holder.kill()
    site.move_to(site.living()[0])

    await office.qualify("207")
    before = len(office.first.received("INVITE", 100))
    waiting = beside(office.talk(desk, slow))
    await until("the call waits", lambda: len(office.first.received("INVITE", 100)) > before)
    slow.connection = beside(slow.stay_connected(await slow.connect()))
    await office.register(slow)
    await waiting

    await until("203 has reconnected", bound.registered.is_set)
    await call.check_audio()
    await call.incoming.does("BYE")
    await call.outgoing.hears("BYE")
    await until("the lamp is renewed", lambda: bound.ended_subscriptions and bound.lamps)
    await taken.hang_up()
    await until("the lamp is off", lambda: bound.lamps.get("204") == "terminated")
    await office.register(bound)
    await office.talk(desk, bound)
    await office.call_sleeping(desk, app)


async def app_is_reminded(site: Site) -> None:
    office = await RemoteOffice(site, Layout(nodes=3, servers=1)).open()
    desk = await office.phone(204, address=BRANCH)
    app = await MobileApp("208", office.address, "tls").plug_in()
    await office.register(app)
    await app.unplug()

    rows = await site.holder.rows("registrations")
    [owner] = [row["owner"] for row in rows if "208@" in row["aor"]]
    next(node for node in site.nodes if node.name == owner).kill()
    site.move_to(site.living()[0])
    await office.wake(app, "refresh")
    await office.call_sleeping(desk, app)


async def phones_follow_the_spare(site: Site) -> None:
    office = await RemoteOffice(site, Layout()).open()
    desk, bound = await office.phone(204, address=BRANCH), await office.phone(203, "tls")
    app = await MobileApp("208", office.address, "tls").plug_in()
    for phone in desk, bound, app:
        await office.register(phone, times=3)
    await office.call_sleeping(desk, app)
    call = await office.connect(bound, bound)

    office.first.process.kill()
    office.active = office.servers[1]
    office.forward_ports()
    await call.outgoing.hears("BYE")
    assert "its port is closed" in written("n1")
    await office.wake(app, "refresh")
    await office.call_sleeping(bound, app)
    await office.talk(desk, bound)


SCENES = {
    "asterisk-phone-settings": settings_apply,
    "asterisk-phone-failover": phones_survive_failover,
    "asterisk-phone-reminder": app_is_reminded,
    "asterisk-phone-spare": phones_follow_the_spare,
}
