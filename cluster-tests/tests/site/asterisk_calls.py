"""Calls with a real Asterisk, as PBX and as carrier, whose owner is killed (docs/trunks.md)."""

import re
from functools import partial

from agent import Agent
from asterisk import TONE, Asterisk
from hosts import FAR, HERE, PASSWORD, PATIENCE, VIRTUAL, secret, until
from recipes import PAGE
from studio import Voice

ASTERISK = "10.9.0.30"
CALLER_TONE, CALLEE_TONE = 700, 900
PACKETS = 50
MEMBERS = ("member",) * 3
CARRIER = f"""
[account]
type = endpoint
context = from-callring
allow = !all,ulaw
aors = account
auth = account
[account]
type = aor
max_contacts = 1
[account]
type = auth
username = account
password = {PASSWORD}
[account]
type = identify
endpoint = account
match = 10.9.0.0/29
"""


def pbx_recipe(addresses):
    """The documented pjsip.conf, with the addresses of this site."""
    text = PAGE.split("```ini\n")[1].split("```")[0]
    contacts = "".join(f"contact = sip:{address}:5060\n" for address in addresses)
    text = re.sub(r"(contact = .*\n)+", contacts, text)
    return re.sub(r"match = .*", f"match = {','.join(addresses)}", text)


class Trunk:
    """A cluster between Asterisk and two phones, which send a tone each."""

    async def start(self, site, pjsip=pbx_recipe, peer="", roles=MEMBERS, virtual=False):
        self.site = site
        site.registers = False
        site.route_list = f"""
            {{ match = {{ peer = "phones", uri = "^sip:([^@]+)@" }}, to = ["sip:$1@{ASTERISK}"] }},
            {{ match = {{ peer = "asterisk" }}, to = ["sip:far@{site.far}"] }}"""
        site.tables = f"""[[peer]]\nname = "phones"\nsources = ["{HERE}"]
            [[peer]]\nname = "asterisk"\nsources = ["{ASTERISK}"]\ntrusted = true\n{peer}"""
        addresses = [VIRTUAL] if virtual else [f"10.9.0.{n + 1}" for n in range(len(roles))]
        self.asterisk = await Asterisk().start(site, ASTERISK, pjsip(addresses))
        await site.cluster([], roles, virtual)
        self.caller = await Agent("alice").listen((HERE, 5070))
        self.caller.new_call = partial(Voice, hz=CALLER_TONE)
        self.callee = await Agent("far").listen(FAR)
        self.callee.new_call = partial(Voice, hz=CALLEE_TONE)
        return self

    def addresses(self):
        return {VIRTUAL} if self.site.holder else {node.address for node in self.site.living()}

    async def wait_qualified(self):
        await self.asterisk.wait_contacts("Avail", lambda found: found == self.addresses())

    async def dial(self, extension):
        return await self.caller.call(f"sip:{extension}@{min(self.addresses())}")

    async def answered(self):
        call = await self.callee.call_for("far")
        await call.hears("ACK")
        return call

    async def originate(self, target):
        await self.asterisk.originate(target)
        return await self.answered()

    async def check_rtp(self, call):
        """The phone and Asterisk each receive PACKETS more packets, and the phone's are TONE."""
        [channel] = await self.asterisk.channels()
        at_phone, at_asterisk = len(call.packets), await self.asterisk.rtp_received(channel)

        async def asterisk_receives():
            return await self.asterisk.rtp_received(channel) >= at_asterisk + PACKETS

        await until("Asterisk receives RTP", asterisk_receives, every=0.3)
        await until("the phone receives RTP", lambda: len(call.packets) >= at_phone + PACKETS)
        await call.gets(TONE)
        assert not call.count("BYE")

    async def kill_owner(self):
        """Kills the owner of the newest call, and returns it."""

        async def confirmed():
            calls = await self.site.living()[-1].rows("calls") or []
            return [call for call in calls if call["state"] == "confirmed"]

        name = (await until("the call is listed", confirmed))[0]["owner"]
        [owner] = [node for node in self.site.nodes if node.name == name]
        owner.kill()
        return owner

    async def fail_over(self, call):
        """Kills the owner, and waits for the target refresh at both ends. RTP continues."""
        await self.check_rtp(call)
        before = len(self.asterisk.sent("UPDATE", 200))
        owner = await self.kill_owner()
        await until("the phone has a live target", lambda: owner.address not in call.target)
        await until("Asterisk has a new target", lambda: self.asterisk.sent("UPDATE", 200)[before:])
        await self.check_rtp(call)
        assert "a=recvonly" in (await call.does("INVITE", "sendonly")).body
        assert "a=sendrecv" in (await call.does("INVITE")).body
        await self.check_rtp(call)
        return owner

    async def restart(self, node):
        node.start()
        await self.site.meet()

    async def hang_up_phone(self, call):
        await call.end()
        await self.asterisk.wait_idle()
        await self.site.rest()

    async def hang_up_asterisk(self, call, patience=PATIENCE):
        [channel] = await self.asterisk.channels()
        await self.asterisk.action("Hangup", Channel=channel)
        await call.hears("BYE", patience=patience)
        await self.site.rest()


async def check_bridge(caller, callee):
    await caller.gets(CALLEE_TONE)
    await callee.gets(CALLER_TONE)
    assert not caller.count("BYE") and not callee.count("BYE")


async def hold_and_resume(caller, callee):
    await check_bridge(caller, callee)
    await caller.does("INVITE", "sendonly")
    await caller.does("INVITE")
    await check_bridge(caller, callee)


async def pbx(site):
    """Calls in both directions survive their owner, and new calls avoid the dead node."""
    trunk = await Trunk().start(site)
    # Asterisk also calls a contact that it has not qualified yet, which is not listed as Avail.
    await trunk.wait_qualified()
    call = await trunk.dial("tone")
    dead = await trunk.fail_over(call)
    await trunk.hang_up_phone(call)

    await trunk.wait_qualified()
    caller, callee = await trunk.dial("bridge"), await trunk.answered()
    await hold_and_resume(caller, callee)
    # With direct_media = no, Asterisk relays the audio and sends no re-INVITE.
    assert caller.engine()[0] == callee.engine()[0] == ASTERISK
    assert not any(";tag=" in invite["To"] for invite in trunk.asterisk.sent("INVITE"))
    await trunk.hang_up_phone(caller)

    await trunk.restart(dead)
    call = await trunk.originate("PJSIP/far@callring")
    await trunk.fail_over(call)
    await trunk.hang_up_asterisk(call)


async def carrier(site):
    """Asterisk challenges REGISTER and INVITE, and allows one contact."""
    secret("password", PASSWORD)
    peer = f'register = "sip:account@{ASTERISK}"\nlogin = "account"\npassword_file = "password"'
    trunk = await Trunk().start(site, lambda _: CARRIER, peer)
    asterisk = trunk.asterisk
    registered = partial(asterisk.wait_contacts, "NonQual", lambda at: at <= trunk.addresses())
    await registered()
    # The member that has registered receives this call, so the registration must move too.
    call = await trunk.originate("PJSIP/account")
    dead = await trunk.fail_over(call)
    await trunk.hang_up_asterisk(call)
    await registered()
    call = await trunk.originate("PJSIP/account")
    await trunk.check_rtp(call)
    await trunk.hang_up_phone(call)

    await trunk.restart(dead)
    call = await trunk.dial("tone")
    await trunk.fail_over(call)
    await trunk.hang_up_phone(call)
    assert asterisk.sent("REGISTER", 401) and asterisk.sent("INVITE", 401)


async def lost_bye(site):
    """Asterisk's BYE goes to the dead owner. The second refresh detects it (SIP.md S1.2)."""
    trunk = await Trunk().start(site)
    call = await trunk.dial("tone")
    await trunk.check_rtp(call)
    dead = await trunk.kill_owner()
    await trunk.hang_up_asterisk(call, patience=32 + PATIENCE)
    assert {bye.source for bye in trunk.asterisk.sent("BYE")} == {dead.address}
    assert trunk.asterisk.sent("UPDATE", 481)


async def reinvite(site, roles):
    """With direct media, Asterisk sends a re-INVITE just after the owner has died."""

    def pjsip(addresses):
        return pbx_recipe(addresses).replace("direct_media = no", "direct_media = yes")

    trunk = await Trunk().start(site, pjsip, roles=roles, virtual=True)
    asterisk = trunk.asterisk
    await trunk.wait_qualified()
    caller, callee = await trunk.dial("bridge"), await trunk.answered()

    def invites():
        return {invite.transaction for invite in asterisk.sent("INVITE")}

    def accepted():
        return {response.transaction for response in asterisk.received("INVITE", 200)}

    def is_direct():
        return caller.engine()[0] == callee.engine()[0] == HERE

    await until("the phones exchange RTP directly", is_direct)
    await check_bridge(caller, callee)
    dead = await trunk.kill_owner()
    before = invites()
    await asterisk.reinvite((await asterisk.channels())[-1])
    await until("Asterisk sends the re-INVITE", lambda: invites() - before)
    if site.holder is dead:
        site.move_to(site.living()[0])
    await until("the re-INVITE is accepted", lambda: accepted() - before)
    await hold_and_resume(caller, callee)
    await until("the phones exchange RTP directly again", is_direct)
    await check_bridge(caller, callee)
    await trunk.hang_up_phone(callee)
    await caller.hears("BYE")


SCENES = {
    "asterisk-pbx": pbx,
    "asterisk-carrier": carrier,
    "asterisk-lost-bye": lost_bye,
    "asterisk-reinvite-vip": partial(reinvite, roles=MEMBERS),
    "asterisk-reinvite-edge": partial(reinvite, roles=("edge", *MEMBERS)),
}
