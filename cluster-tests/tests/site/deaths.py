"""Real phones whose connections die, as numbered in README.md. The other end of their
calls speaks UDP. Times are printed; they decide nothing."""

import asyncio
import re
import signal
import ssl
import time
from contextlib import suppress
from functools import partial

from agent import ANYBODY, Agent, beside
from hosts import FAR, HERE, PORTS, VIRTUAL, run, until, written
from phones import Baresip, BaresipUdp, Chromium, Linphone, Pjsip, Sipjs


class Scene:
    """Three members, a phone that has registered with the first, and the far end."""

    def __init__(self, site, make, virtual=True):
        self.site, self.phone, self.virtual = site, make(), virtual
        self.roles = ("member",) * 3

    async def begin(self):
        self.n1, self.n2, *_ = await self.site.cluster(["alice", "far"], self.roles, self.virtual)
        self.far = await Agent("far", doors=lambda: [VIRTUAL if self.virtual else self.site.living()[-1].address]).listen(FAR)

    async def registered(self):
        await self.begin()
        await self.phone.start(self.site)
        await self.phone.says("registered")
        if not self.virtual:  # JsSIP draws lots
            self.n1 = next(node for node in self.site.nodes if node.metric("connections"))

    async def talks(self, phone=None):
        if not phone:
            await self.registered()
        phone = phone or self.phone
        phone.call("far")
        call = await self.far.call_for("far")
        await phone.says("talks")
        await call.hears("ACK")
        await asyncio.sleep(1)  # in mid-call: c6 has the death that eats an ACK
        return call

    async def is_called(self):
        calls = beside(self.far.call("sip:alice@example.com", self.phone.web))
        await self.phone.says("rings")
        self.phone.order("answer")
        return await calls

    def dies(self, how):
        """The address is at the next member before the phone can find nobody there. Times count from then."""
        self.before = self.phone.count("registered")
        self.phone.process.send_signal(signal.SIGSTOP)
        how()
        self.since = self.site.move_to(self.n2) if self.virtual else time.monotonic()
        self.phone.process.send_signal(signal.SIGCONT)

    def then(self, what):
        print(f"  {what} {time.monotonic() - self.since:.2f} s later")
        self.since = time.monotonic()

    async def back(self, patience=60):
        await self.phone.says("registered", self.before + 1, patience, every=0.01)
        self.then("registered")

    async def kept(self, call, phone=None):
        """Both sides hold and resume, and the phone hangs up."""
        phone = phone or self.phone
        for offer, answer in ("sendonly", "recvonly"), ("sendrecv", "sendrecv"):
            said = (await call.does("INVITE", offer)).body
            assert ("a=recvonly" in said) == (answer == "recvonly"), said
            if offer == "sendonly":
                self.then("reached")
        await asyncio.sleep(3)  # phones drop orders while they answer our question
        for order in "hold", "resume":
            held, acks = call.count("INVITE", "a=sendonly"), phone.count("acks")
            phone.order(order)
            await phone.says("acks", acks + 1)
            assert (call.count("INVITE", "a=sendonly") > held) == (order == "hold")
        assert not call.count("BYE")
        phone.order("hangup")
        await call.hears("BYE")


async def c1(scene):
    call = await scene.talks()
    scene.dies(scene.n1.kill)
    await scene.back()
    await scene.kept(call)
    assert scene.site.metric("flows_repaired_total") >= 1


async def c2(scene):
    call = await scene.talks()
    scene.dies(scene.n1.kill)
    await call.does("BYE")
    await scene.back()
    await scene.phone.says("over")
    scene.then("BYE")


async def c3(scene):
    run(f"""ip address add 10.9.0.101/24 dev switch; nft add table ip door
        nft 'add chain ip door out {{ type nat hook postrouting priority 100; }}'
        nft add rule ip door out ip daddr {VIRTUAL} ip protocol tcp snat to 10.9.0.101:20000-30000""")
    call = await scene.talks()
    scene.dies(scene.n1.away)
    await scene.back()
    assert scene.site.metric("reconnects_prompted_total") >= 1
    await scene.kept(call)


async def c3_edges(scene, late=0):
    """The address goes from edge to edge; the call's owner lives."""
    scene.roles = "edge", "edge", "member", "member"
    call = await scene.talks()
    scene.dies(lambda: (scene.n1.away(), time.sleep(late)))
    await scene.back()
    await scene.kept(call)


async def c3_late(scene):
    """As late as keepalived moves it by default."""
    await c3_edges(scene, 3.6)


async def c3_idle(scene):
    await scene.registered()
    scene.dies(scene.n1.away)
    await (await scene.is_called()).does("BYE")
    scene.then("called")
    assert scene.site.metric("reconnects_prompted_total") >= 1


async def c4(scene, called=False):
    """The refresh is due before anybody knows of the death."""
    scene.site.further = ", session_expires_s = 90"
    if called:
        await scene.registered()
    call = await (scene.is_called() if called else scene.talks())
    await asyncio.sleep(43)
    scene.dies(scene.n1.away)
    await scene.back()
    await asyncio.sleep(50)  # the session's first time is over
    await scene.kept(call)


async def c4_called(scene):
    await c4(scene, True)


async def c4_unwoken(scene):
    scene.site.under = ["setpriv", "--bounding-set", "-net_raw"]
    await c4(scene)
    assert scene.site.metric("reconnects_prompted_total") == 0


async def c5(scene):
    call = await scene.talks()
    scene.n1.freeze()
    scene.phone.order("hangup")
    unread = "ip netns exec n1 ss -Htn state established"
    await until("the BYE lies unread", lambda: any(int(line.split()[0]) > 200 for line in run(unread).splitlines()))
    scene.dies(scene.n1.kill)
    await scene.back()
    await call.hears("BYE")
    scene.then("BYE")
    assert scene.site.metric("disconnected_hangups_total") == 1


async def c6(scene):
    """The phone has our 200; its ACK is what dies."""
    call, phone = await scene.talks(), scene.phone
    scene.far.answers = False
    acks = phone.count("acks")
    phone.order("hold")
    await call.hears("INVITE", "a=sendonly")
    run("""ip netns exec n1 nft 'add table ip deaf; add chain ip deaf in { type filter hook input priority 0; }
        add rule ip deaf in ip protocol tcp ip length > 200 drop'""")
    scene.far.answers = True
    call.accept(call.heard[-1])
    await phone.says("acks", acks + 1)
    scene.dies(scene.n1.kill)
    await scene.back()
    await asyncio.sleep(35)  # a 200 without an ACK has ended its call by then
    acks = phone.count("acks")
    phone.order("resume")
    await phone.says("acks", acks + 1)
    await scene.kept(call)


async def c7(scene):
    """A caller talks, or has given up: then the callee is not left alone."""
    await scene.registered()
    phone, scene.far.answers = scene.phone, False
    phone.call("far")
    call = await scene.far.call_for("far")
    scene.dies(scene.n1.kill)
    await asyncio.sleep(2)
    scene.far.answers = True
    call.accept(call.heard[0])
    await scene.back()
    await until("it talks or has given up", lambda: phone.count("talks") or phone.count("over"))
    if phone.count("talks"):
        return await scene.kept(call)
    await call.hears("BYE", patience=20)  # sooner than for want of an ACK
    scene.then("it has given up: BYE")


async def c8(scene):
    await scene.registered()
    phone = scene.phone
    calls = beside(scene.far.call("sip:alice@example.com", phone.web))
    await phone.says("rings")
    await asyncio.sleep(1)
    scene.dies(scene.n1.kill)
    await scene.back()
    await asyncio.sleep(2)
    await until("it rings, on or anew", lambda: phone.count("rings") > phone.count("over"))
    phone.order("answer")
    await scene.kept(await calls)
    assert phone.count("talks") == 1


async def c9(scene):
    await scene.begin()
    await scene.phone.start(scene.site, PHONE_UNREGISTERED="1")
    await until("it is ready", lambda: "ready" in written(scene.phone.log))
    call = await scene.talks(scene.phone)
    await asyncio.sleep(40)
    scene.dies(scene.n1.kill)
    await call.does("BYE")
    await scene.phone.says("over", patience=90)
    scene.then("over")


async def c14(scene):
    call, twin = await scene.talks(), Pjsip(1)
    shut = "add table ip shut; add chain ip shut in { type filter hook input priority 0; }"
    run(f"ip netns exec n1 nft '{shut}; add rule ip shut in tcp flags syn reject with tcp reset'")
    await twin.start(scene.site)
    await twin.says("registered")
    other = await scene.talks(twin)
    scene.dies(scene.n1.kill)
    await scene.back()
    await scene.kept(call)
    await scene.kept(other, twin)
    assert scene.site.metric("flows_lost_total") == 0


async def c18_asked(scene):
    """The node dies with its 401 on the wire. A tap, which has the nodes' key, finds that moment.
    When it tries again is the phone's affair; its first try must do."""
    await scene.begin()
    phone, port, secure = scene.phone, PORTS[scene.phone.by], None
    if phone.by != "tcp":
        secure = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        secure.load_cert_chain("sip.pem", "sip.key")

    async def copy(reader, writer):
        with suppress(OSError):
            while data := await reader.read(65536):
                if b"SIP/2.0 401" in data and scene.n1.lives:
                    # The dnat rule stays: without one, the kernel stops translating the open connection.
                    run(f"""nft 'insert rule ip tap out accept; add chain ip tap tries {{ type filter hook output priority 0; }}
                        add rule ip tap tries ip daddr {VIRTUAL} tcp flags == syn counter'""")
                    scene.dies(scene.n1.kill)
                writer.write(data)
        writer.close()

    async def tap(reader, writer):
        node = await asyncio.open_connection(VIRTUAL, port, ssl=secure and ANYBODY, local_addr=(HERE, 7001))
        await asyncio.gather(copy(reader, node[1]), copy(node[0], writer))

    scene.tap = await asyncio.start_server(tap, HERE, 7000, ssl=secure)
    run(f"""nft 'add table ip tap; add chain ip tap out {{ type nat hook output priority -100; }}
        add rule ip tap out ip daddr {VIRTUAL} tcp sport != 7001 dnat to {HERE}:7000'""")
    await phone.start(scene.site)
    await until("it is asked", lambda: not scene.n1.lives)
    tries = lambda: int(re.search(r"packets (\d+)", run("nft list chain ip tap tries"))[1])
    await until("it connects again", tries, 330)
    scene.then("connects")
    await scene.back()
    assert tries() == 1
    await scene.kept(await scene.talks(phone))


async def c18_repeated(scene):
    """Over UDP a phone repeats its answer to the 401, and a member that has not asked takes it."""
    await scene.begin()
    run("""ip netns exec n1 nft 'add table ip deaf; add chain ip deaf in { type filter hook input priority 0; }
        add rule ip deaf in udp dport 5060 @th,64,32 0x52454749 numgen inc mod 1000 != 0 drop'""")  # "REGI", but once
    await scene.phone.start(scene.site)
    await until("it has answered", lambda: "Authorization: " in written(scene.phone.log))
    assert not scene.phone.count("registered")
    scene.dies(scene.n1.kill)
    await scene.back()
    assert written(scene.phone.log).count("SIP/2.0 401") == 1
    await scene.kept(await scene.talks(scene.phone))


async def c20_moved(scene):
    call = await scene.talks()
    scene.dies(lambda: None)
    await call.does("BYE")
    await scene.phone.says("over")
    scene.then("BYE")


async def c20_cut(scene):
    """The others take the phone's member for dead, and then hear it again."""
    call = await scene.talks()
    run("""ip netns exec n1 nft 'add table ip cut; add chain ip cut in { type filter hook input priority 0; }
        add rule ip cut in udp dport 7060 drop'
        for host in n2 n3; do ip -n $host route add blackhole 10.9.0.1; done""")
    await until("it is given up", lambda: scene.site.nodes[1].metric("takeovers_total") + scene.site.nodes[2].metric("takeovers_total"))
    run("ip netns exec n1 nft delete table ip cut; for host in n2 n3; do ip -n $host route del 10.9.0.1; done")
    await scene.site.meet()
    scene.since = time.monotonic()
    await scene.kept(call)
    await (await scene.is_called()).does("BYE")


def is_seen_at(address):
    """The phone's NAT has this address from now on, and no other."""
    run(f"""ip address add {address}/24 dev switch; nft 'flush ruleset; add table ip door
        add chain ip door out {{ type filter hook postrouting priority 0; }}
        add chain ip door in {{ type filter hook prerouting priority 0; }}
        add rule ip door out udp sport 5100 ip saddr set {address}
        add rule ip door in udp dport 5100 ip daddr {address} ip daddr set {HERE} accept
        add rule ip door in udp dport 5100 ip daddr != {HERE} drop'""")


async def pin(scene, called=False):
    """A caller shows his password anew; a callee has shown none, and his old address is asked."""
    is_seen_at("10.9.0.101")
    await scene.registered()
    call = await (scene.is_called() if called else scene.talks(scene.phone))
    await scene.phone.says("talks")
    is_seen_at("10.9.0.102")
    scene.since = time.monotonic()
    for order, offer in ("hold", "a=sendonly"), ("resume", "a=sendrecv"):
        before = call.count("INVITE", offer)
        scene.phone.order(order)
        await until(order, lambda: call.count("INVITE", offer) > before)
        scene.then(order)
        await asyncio.sleep(1)  # it drops orders until it has its answer
    await scene.kept(call)


async def pin_called(scene):
    await pin(scene, True)


async def play(story, make, virtual, site):
    await story(Scene(site, make, virtual))
    await site.rest()


ALL = Pjsip, Linphone, Chromium
FIVE = *ALL, Sipjs, Baresip
BY_ADDRESS = {c1: ALL, c2: ALL, c3: ALL, c4: [Chromium], c5: FIVE, c6: [*ALL, Sipjs], c7: ALL, c8: ALL, c9: [Pjsip]}
BY_ADDRESS.update({c4_called: [Chromium], c3_idle: [Linphone], c20_moved: ALL, c20_cut: [Linphone]})
BY_ADDRESS.update({c18_asked: FIVE, c4_unwoken: [Chromium], pin: [BaresipUdp], pin_called: [BaresipUdp]})
BY_ADDRESS.update({c18_repeated: [BaresipUdp], c3_edges: [Linphone], c3_late: [Linphone]})
BY_DNS = {c1: ALL, c14: [Pjsip]}
SCENES = {
    f"{story.__name__}-{make.__name__.lower()}{'' if virtual else '-srv'}": partial(play, story, make, virtual)
    for stories, virtual in ((BY_ADDRESS, True), (BY_DNS, False))
    for story, makes in stories.items()
    for make in makes
}
