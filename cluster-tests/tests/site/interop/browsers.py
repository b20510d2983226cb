"""JsSIP in Chromium over plain WebSockets, mostly with relayed media and engines that fail."""

from functools import partial

from agent import Agent, beside
from hosts import FAR, HERE, run, until
from phones import Chromium
from srtp import SrtpListener
from studio import LEVELS, Engine, Voice

from .fixture import (
    B2BUA,
    REGISTRAR,
    cluster,
    connect,
    each_reports,
    hang_up,
    member_of,
    registrar,
    route,
)

RELAY = 'media = "relay"'
# The size of 20 ms of G.711 in SRTP with an 80-bit tag.
SRTP_SIZE = 182


class WebPhone(Chromium):
    EVENTS = "counted", "changed", "renegotiated", "checked"
    SAYS = Chromium.SAYS | {event: f"USER: {event}" for event in EVENTS}

    async def join(self, *nodes):
        self.register([f"{node.address}:5066" for node in nodes])
        await self.next("registered")

    async def completes(self, command, event, argument=""):
        self.order(command, argument)
        await self.next(event)

    async def receives(self, kind):
        await self.completes("count", "counted", kind)


async def web_phones(site):
    """Returns alice and bob, who share a page."""
    alice, bob = WebPhone(), WebPhone(user="bob")
    await alice.run(site)
    bob.page = alice.page
    return alice, bob


async def relay_cluster(site, count, routes):
    engines = [Engine(site, f"10.9.0.{201 + at}") for at in range(count)]
    # A closed port reveals a crash at once. A slow reply only means a busy machine.
    table = '[[media]]\nng = "{0}:2223"\nng_tcp = "{0}:2224"\ndead_ms = 10000\n'
    tables = "".join(table.format(engine.host) for engine in engines)
    await cluster(site, B2BUA + REGISTRAR + routes + tables, count, "lan", ack="all")

    async def are_up():
        rows = await site.nodes[0].rows("media")
        return rows and not any(row["unreachable_from"] for row in rows)

    await until("all nodes reach the engines", are_up)
    return engines


def kill_engine(engines, host):
    (engine,) = (one for one in engines if one.host == host)
    engine.kill()


async def rtp_endpoint(site, port, kind):
    agent = Agent("far", doors=lambda: site.doors[:1])
    agent.new_call = partial(kind, hz=400, events=None)
    return await agent.listen((HERE, port))


async def rings_again(site):
    """The only member with a connection to the callee fails (NAMES.md scenario 4)."""
    nodes = await registrar(site)
    alice, bob = await web_phones(site)
    await bob.join(*nodes)
    member = await member_of(site, "bob")
    await alice.join(nodes[nodes.index(member) - 2])
    alice.call("bob")
    await bob.next("rings")
    member.kill()
    await bob.answer()
    await each_reports("talks", alice, bob)
    await hang_up(site, bob, alice)


async def two_way_audio(browser, call):
    await browser.receives("audio")
    before = len(call.packets)

    def has_beep():
        """Audio that was not decrypted would never be silent."""
        payloads = [payload for _, _, payload in call.packets[before:]]
        peaks = [max(abs(LEVELS[0].get(byte, 0)) for byte in payload) for payload in payloads]
        return peaks and min(peaks) < 100 and max(peaks) > 1000

    await until("the browser's fake microphone is heard", has_beep, every=0.2)


async def audio(site):
    """DTLS-SRTP with ICE is bridged to plain RTP in both call directions, without a setting."""
    routes = route("registered", "bob") + route(f"sip:far@{site.far}")
    engines = await relay_cluster(site, 3, routes)
    far = await rtp_endpoint(site, FAR[1], Voice)
    for browser in await web_phones(site):
        await browser.join(site.nodes[0])
        if browser.user == "alice":
            browser.call("far")
            call = await far.call_for("far")
        else:
            beside(browser.answer())
            call = await far.call("sip:bob@example.com")
        await browser.next("talks")
        await two_way_audio(browser, call)
        kill_engine(engines, call.engine()[0])
        await two_way_audio(browser, call)
        for command in "hold", "resume":
            await browser.completes(command, "changed")
        await two_way_audio(browser, call)
        browser.order("hangup")
        await call.hears("BYE")


async def bundled_video(site):
    """The engine needs a port for each stream, while these pages insist on a BUNDLE group."""
    engines = await relay_cluster(site, 2, route("registered", keys=RELAY))
    alice, bob = phones = await web_phones(site)

    async def media_flows():
        for phone in phones:
            await phone.receives("audio")
            await phone.receives("video")

    for phone in phones:
        await phone.join(site.nodes[0])
    alice.evaluate("options.mediaConstraints.video = { width: 160, height: 120 }")
    alice.evaluate("options.pcConfig.bundlePolicy = 'max-bundle'")
    await connect(alice, bob, "example.com")
    await media_flows()
    await bob.completes("renegotiate", "renegotiated")
    # An ICE role conflict would stop the audio only after several seconds.
    await bob.completes("checkIce", "checked")
    await media_flows()
    next(engine for engine in engines if engine.calls()).kill()
    await media_flows()
    await hang_up(site, alice, bob)


async def late_answer(site):
    """The browser's answer reaches the new engine after its DTLS handshake."""
    engines = await relay_cluster(site, 2, route(f"sip:far@{site.far}", keys=RELAY))
    far = await rtp_endpoint(site, FAR[1], Voice)
    alice, _ = await web_phones(site)
    await alice.join(site.nodes[0])
    alice.call("far")
    call = await far.call_for("far")
    await alice.next("talks")
    await two_way_audio(alice, call)
    alice.evaluate(
        "const send = WebSocket.prototype.send;"
        "WebSocket.prototype.send = function (data) { setTimeout(send.bind(this), 2000, data) }"
    )
    failed = call.engine()[0]
    kill_engine(engines, failed)
    await until("the call moves", lambda: call.engine()[0] != failed)
    await two_way_audio(alice, call)


def assert_sdes(sdp):
    assert " RTP/SAVP " in sdp and "a=fingerprint" not in sdp, sdp
    assert sdp.count("a=crypto:") == 1 and "AES_CM_128_HMAC_SHA1_80" in sdp, sdp


async def srtp_caller(site):
    """The caller keeps its port and profile when a browser answers after early media, and holds."""
    targets = [f"sip:far@{site.far}", "registered:bob@example.com"]
    engines = await relay_cluster(site, 2, f"[[route]]\nto = {targets}\n{RELAY}\n")
    near, gateway = [await rtp_endpoint(site, port, SrtpListener) for port in (5081, FAR[1])]
    gateway.answers = False
    _, bob = await web_phones(site)
    await bob.join(site.nodes[0])
    call = near.dial("sip:bob@example.com")
    invite = beside(call.does("INVITE"))
    branch = await gateway.call_for("far")
    request = branch.heard[0]
    branch.told = request.body
    gateway.reply(request, 183, body=branch.describe("sendrecv"))
    await until("the caller has early media", lambda: call.told)
    early = call.engine()
    gateway.reply(request, 480)
    await bob.answer()
    await invite
    assert call.engine() == early
    port = "{}:{} ".format(*branch.engine())
    await until("the gateway's port is closed", lambda: port not in run("ss -uan"))
    await bob.next("talks")
    for command in "hold", "resume":
        await bob.completes(command, "changed")
        assert_sdes(call.told)
    kill_engine(engines, early[0])
    await until("the call moves", lambda: call.engine()[0] != early[0])
    assert_sdes(call.told)
    expected = SRTP_SIZE, call.engine()
    await until("SRTP", lambda: call.latest and (len(call.latest[0]), call.latest[1]) == expected)


SCENES = {
    "rings-again-chromium": rings_again,
    "late-answer-chromium": late_answer,
    "relay-audio-chromium": audio,
    "relay-video-chromium": bundled_video,
    "relay-srtp-chromium": srtp_caller,
}
