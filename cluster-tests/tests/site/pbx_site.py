"""Real phones keep their features at two unchanged Asterisks behind deploy/pbx (docs/pbx.md)."""

import json
import re
import time
from pathlib import Path

from agent import Agent, Call, beside
from asterisk import Asterisk
from hosts import HERE, PASSWORD, PATIENCE, VIRTUAL, until, written
from machine import DEPLOY
from phones import Baresip, Linphone, Pjsip

SERVERS = {"10.0.0.10": "10.9.0.30", "10.0.0.11": "10.9.0.31"}
USERS = 201, 202, 203, 204
MODULES = """
    res_pjsip_endpoint_identifier_user res_pjsip_exten_state res_pjsip_mwi app_directed_pickup
    res_pjsip_dialog_info_body_generator res_pjsip_pidf_body_generator app_voicemail
    res_pjsip_mwi_body_generator bridge_holding res_pjsip_outbound_publish
""".split()
DIALPLAN = """
[office]
exten => _20X,hint,PJSIP/${EXTEN}
exten => _20X,1,Dial(PJSIP/${EXTEN})
exten => _**20X,1,Pickup(${EXTEN:2})
"""
# These are the settings that FreePBX writes for an extension.
ACCOUNT = """
[{user}]
type = endpoint
context = office
allow = !all,ulaw
aors = {user}
auth = {user}
callerid = {user} <{user}>
direct_media = no
rewrite_contact = yes
force_rport = yes
rtp_symmetric = yes
mailboxes = {user}@office
mwi_subscribe_replaces_unsolicited = yes
[{user}]
type = aor
max_contacts = 1
remove_existing = yes
qualify_frequency = 60
mailboxes = {user}@office
[{user}]
type = auth
username = {user}
password = {password}
"""
VOICEMAIL = "[general]\npollmailboxes = yes\npollfreq = 1\n[office]\n" + "".join(
    f"{user} => 1234,{user}\n" for user in USERS
)


def configuration(_site, name, _role, _address, _seeds, _virtual):
    return localised((DEPLOY / "pbx/callring.toml").read_text(), name)


def localised(text, name=""):
    """Replaces the manual's addresses and paths with those of the site and of this node."""
    for old, new in {
        **SERVERS,
        # These nodes share one directory of keys, so none can derive its name.
        "[cluster]\n": f'[node]\nname = "{name}"\nshards = 2\n[cluster]\n',
        "10.0.0.": "10.9.0.",
        "203.0.113.10": VIRTUAL,
        "/etc/callring/tls/fullchain": "sip",
        "/etc/callring/tls/privkey.pem": "sip.key",
        "/var/lib/callring/": "",
        # These nodes lack the state directory of the systemd unit.
        "[sip]\n": f'[replication]\ndisk = "{Path(f"{name}-store").absolute()}"\n[sip]\n',
        **{re.escape(old): re.escape(new) for old, new in SERVERS.items()},
        re.escape("203.0.113.10"): re.escape(VIRTUAL),
        "pbx.example": "example",
        "pbx\\.example": "example",
    }.items():
        text = text.replace(old, new)
    return text


class Secretary(Pjsip):
    """PJSIP over TCP."""

    async def start(self, site):
        await super().start(site, PHONE_VOICEMAIL="")


class Desk(Baresip):
    """baresip over UDP. It does not subscribe to its mailbox."""

    by = "udp"

    async def start(self, _):
        account = f'<sip:{self.number}@example.com>;outbound="sip:{VIRTUAL}";auth_pass={PASSWORD}'
        await self.run(account)


class Mobile(Linphone):
    """linphone over TLS."""

    async def start(self, _):
        await self.run(self.TLS, proxy="reg_route=sip:example.com;transport=tls;lr")


class BusyLamp(Agent):
    """Watches the dialogs of 202 (RFC 4235), which none of the real phones can do."""

    state, deactivated_at = None, 0

    def about(self):
        fields = ["Event: dialog", "Accept: application/dialog-info+xml", "Expires: 3600"]
        return [*super().about(), *fields]

    async def subscribe(self):
        uri, self.state = "sip:202@example.com", None
        name = f"lamp{len(self.calls)}"
        await Call(self, name, "<sip:204@example.com>;tag=t", f"<{uri}>", uri, False).does(
            "SUBSCRIBE"
        )

    def serve(self, request):
        self.reply(request, 200)
        if request["Subscription-State"] == "terminated;reason=deactivated":
            self.deactivated_at = time.monotonic()
            beside(self.subscribe())
        elif found := re.search("<state>(.*?)</state>", request.body):
            self.state = found[1]


class Office:
    async def start(self, site):
        self.site, self.messages = site, 0
        site.configuration = configuration
        accounts = "".join(ACCOUNT.format(user=user, password=PASSWORD) for user in USERS)
        self.servers = [
            await Asterisk(f"pbx{at}", DIALPLAN, MODULES, {"voicemail": VOICEMAIL}).start(
                site, address, accounts
            )
            for at, address in enumerate(SERVERS.values())
        ]
        await site.cluster([])
        self.phones = self.secretary, self.desk, self.mobile = (
            Secretary(201, "201"),
            Desk(202),
            Mobile(203, "203"),
        )
        for phone in self.phones:
            await phone.start(site)
        for server in self.servers:
            await self.wait_registered(server)
        self.secretary.order("watch", "sip:202@example.com")
        self.lamp = await BusyLamp("204", doors=lambda: [VIRTUAL]).listen((HERE, 5120))
        await self.lamp.subscribe()
        return self

    async def wait_registered(self, server):
        async def has_all():
            listing = await server.action("Command", Command="pjsip show contacts")
            return len(set(re.findall(r"Contact: +(20\d)/.* Avail ", listing))) == len(self.phones)

        await until(f"all phones are available at {server.name}", has_all, 2 * PATIENCE, 0.3)

    async def subscriptions(self):
        node = self.site.living()[-1]
        return json.loads(await node.command("registrations", "--subscriptions", "--json") or "[]")

    async def active(self):
        """Waits until one running server has the subscriptions of both lamps, and returns it."""

        async def server():
            lamps = [one for one in await self.subscriptions() if one["event"] != "message-summary"]
            found = [one["server"].split(":")[0] for one in lamps]
            running = (one for one in self.servers if one.process.poll() is None)
            return next((one for one in running if found == [one.address] * 2), None)

        return await until("one server has all subscriptions", server, every=0.2)

    async def ring(self, caller, callee, order="call"):
        rings = callee.count("rings")
        caller.order(order, f"sip:{callee.number}@example.com")
        await callee.says("rings", rings + 1)

    async def connect(self, caller, callee, order="call"):
        talks = {phone: phone.count("talks") for phone in (caller, callee)}
        await self.ring(caller, callee, order)
        callee.order("answer")
        for phone, before in talks.items():
            await phone.says("talks", before + 1)

    async def check_bridge(self, *phones):
        """Exactly these phones are in one bridge, and send RTP."""
        server = await self.active()

        async def is_bridged():
            listing = await server.action("Command", Command="core show channels concise")
            rows = [line.split("!") for line in re.findall(r"Output: (PJSIP/.*)", listing)]
            users = sorted(int(row[0][6:9]) for row in rows)
            bridges = {row[12] for row in rows}
            is_right = users == sorted(phone.number for phone in phones)
            return is_right and len(bridges) == 1 and "" not in bridges and [row[0] for row in rows]

        for channel in await until("the phones are bridged", is_bridged, every=0.2):
            before = await server.rtp_received(channel)

            async def receives(channel=channel, before=before):
                return await server.rtp_received(channel) > before + 5

            await until(f"{channel} sends RTP", receives, every=0.1)

    async def hang_up(self, phone):
        phone.order("hangup")
        await (await self.active()).wait_idle()

    async def lamps(self, dialog, presence):
        def status():
            return re.findall(r"(?m)^buddy: (.*)", written(self.secretary.log))[-1:]

        await until(f"the busy lamp shows {dialog}", lambda: self.lamp.state == dialog)
        await until(f"the presence is {presence}", lambda: status() == [presence])

    async def voicemail(self):
        """The servers share their mailboxes. One phone has subscribed, and the other has not."""
        for server in self.servers:
            for user in 201, 202:
                inbox = Path(f"{server.name}/voicemail/office/{user}/INBOX")
                inbox.mkdir(parents=True, exist_ok=True)
                (inbox / f"msg{self.messages:04}.txt").write_text("[message]\n")
        self.messages += 1
        for phone in self.secretary, self.desk:
            await until(
                f"the voicemail lamp of {phone.number} shows {self.messages}",
                lambda phone=phone: f"Voice-Message: {self.messages}/" in written(phone.log),
            )

    async def check_features(self):
        secretary, desk, mobile = self.phones
        await self.active()
        await self.lamps("terminated", "Ready")
        await self.voicemail()

        await self.connect(mobile, desk)
        await self.lamps("confirmed", "On the phone")
        await self.check_bridge(mobile, desk)
        rings = secretary.count("rings")
        desk.order("transfer", "sip:201@example.com")
        await secretary.says("rings", rings + 1)
        secretary.order("answer")
        await self.check_bridge(mobile, secretary)
        await self.lamps("terminated", "Ready")

        await self.connect(secretary, desk, "consult")
        secretary.order("transfer")
        await self.check_bridge(mobile, desk)
        await self.hang_up(desk)

        await self.ring(secretary, desk)
        await self.lamps("early", "Ringing")
        mobile.order("call", "sip:**202@example.com")
        await self.check_bridge(secretary, mobile)
        await self.hang_up(secretary)

        await self.connect(desk, mobile)
        await self.check_bridge(desk, mobile)
        await self.hang_up(mobile)

    async def kill_server(self):
        """Kills the server that is in use during a call. The phones are released, and move."""
        server = await self.active()
        await self.connect(self.secretary, self.desk)

        def byes(phone):
            return len(re.findall(r"(?m)^BYE sip:20\d", written(phone.log)))

        before = {phone: byes(phone) for phone in (self.secretary, self.desk)}
        server.process.kill()
        killed_at = time.monotonic()
        server.process.wait()
        await until("the lamp is asked to move", lambda: self.lamp.deactivated_at > killed_at)
        print(f"asked to subscribe again after {self.lamp.deactivated_at - killed_at:.1f} s")
        await until("both get a BYE", lambda: all(byes(one) > old for one, old in before.items()))
        await self.connect(self.mobile, self.desk)
        print(f"a new call is answered after {time.monotonic() - killed_at:.1f} s")
        await self.hang_up(self.desk)
        return server


async def site_survives(site):
    office = await Office().start(site)
    await office.check_features()
    assert "subscriptions          3" in await site.nodes[1].command("status")
    assert site.metric("subscriptions_owned") == 3
    assert len(await site.nodes[1].rows("registrations")) == 3

    await office.connect(office.secretary, office.desk)
    registrations = {one: one.count("registered") for one in (office.secretary, office.mobile)}
    site.holder.kill()
    # The address moves only after both servers seem down.
    await until(
        "no server responds",
        lambda: sum(written(one.name).count("peer address is down") for one in site.living()) >= 2,
    )
    site.move_to(site.living()[0])
    for phone, before in registrations.items():
        await phone.says("registered", before + 1)
    await office.check_bridge(office.secretary, office.desk)
    await office.hang_up(office.desk)
    # A server may have qualified a phone while it was reconnecting.
    for server in office.servers:
        await office.wait_registered(server)
    await office.check_features()
    assert "reason=deactivated" not in written(office.secretary.log)

    first = await office.kill_server()
    await office.check_features()

    await first.run()
    await office.wait_registered(first)

    async def has_returned():
        return await office.active() is first

    await until("the subscriptions have returned", has_returned)
    [second] = [one for one in office.servers if one is not first]
    second.process.kill()
    await office.check_features()
    await site.rest()
    assert await site.living()[0].command("unregister", "202@example.com")


SCENES = {"asterisk-site": site_survives}
