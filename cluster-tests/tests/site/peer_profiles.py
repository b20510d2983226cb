"""The relay converts between a peer that requires SRTP and one that requires RTP."""

import base64
import hmac
import struct
import subprocess
from functools import cache, partial

from agent import Agent
from hosts import HERE, VIRTUAL, Site, until
from srtp import CRYPTO, SrtpListener, aes_ctr
from studio import Engine, Voice

SECURE = "10.9.0.30"
RELAY = ', media = "relay"'
CALLER_HZ, CALLEE_HZ = 400, 600
PACKETS, PAYLOAD_BYTES = 1 << 14, 160


@cache
def session_key(label: int, length: int) -> bytes:
    """Derives a key from the master key in CRYPTO (RFC 3711 4.3)."""
    master = base64.b64decode(CRYPTO.split("inline:")[1])
    return bytes(aes_ctr(master[:16], master[16:], label << 48, bytes(length)))


@cache
def keystream(ssrc: int) -> bytes:
    """Returns the keystream of all packets, because a process for each would be too slow."""
    base = int.from_bytes(session_key(2, 14), "big") ^ ssrc << 48
    counters = b"".join(
        ((base ^ packet) << 16 | block).to_bytes(16, "big")
        for packet in range(PACKETS)
        for block in range(PAYLOAD_BYTES // 16)
    )
    command = ["openssl", "enc", "-aes-128-ecb", "-nopad", "-K", session_key(0, 16).hex()]
    return subprocess.check_output(command, input=counters)


class SrtpVoice(SrtpListener):
    """Also encrypts and authenticates the packets that it sends."""

    def say(self, kind: int, payload: bytes, stamp: int) -> None:
        self.sent += 1
        stream, start = keystream(self.source), self.sent * PAYLOAD_BYTES
        packet = struct.pack("!BBHII", 128, kind, self.sent, stamp, self.source)
        packet += bytes(byte ^ stream[at] for at, byte in enumerate(payload, start))
        tag = hmac.digest(session_key(1, 20), packet + bytes(4), "sha1")[:10]
        self.socket.sendto(packet + tag, self.engine())

    async def gets(self, hz: int) -> None:
        self.latest = None
        await until("the audio is decrypted", partial(self.receives, hz))


async def start(site: Site, keys: str) -> list[Engine]:
    """Starts two engines, and a cluster whose routes have these further keys."""
    site.has(SECURE)
    site.registers = False
    routes = []
    for name, host in ("rtp", HERE), ("srtp", SECURE):
        site.tables += f'[[peer]]\nname = "{name}"\nsources = ["{host}"]\n'
        site.tables += f'media_profile = "{name}"\n'
        target = f'to = ["sip:{name}@{host}:5070"]{keys}'
        routes.append(f'{{ match = {{ uri = "^sip:{name}@" }}, {target} }}')
    site.route_list = ", ".join(routes)

    engines = [Engine(site, f"10.9.0.{number}") for number in (201, 202)]
    for engine in engines:
        site.tables += f'[[media]]\nng = "{engine.host}:2223"\nng_tcp = "{engine.host}:2224"\n'
        site.tables += "dead_ms = 30000\n"
    await site.cluster([])
    return engines


async def endpoint(profile: str, port: int, hz: int) -> Agent:
    agent = Agent(profile, doors=lambda: [VIRTUAL])
    agent.new_call = partial(SrtpVoice if profile == "srtp" else Voice, hz=hz)
    await agent.listen((SECURE if profile == "srtp" else HERE, port))
    return agent


async def assert_audio(caller: Voice, callee: Voice) -> None:
    for call, other in (caller, callee), (callee, caller):
        await call.gets(other.hz)
        is_secure = isinstance(call, SrtpVoice)
        for sdp in filter(None, [call.told, *(request.body for request in call.heard)]):
            assert ("RTP/SAVP" in sdp) == ("a=crypto" in sdp) == is_secure, sdp


async def hold_from_both_sides(caller: Voice, callee: Voice) -> None:
    for call in caller, callee:
        await call.does("INVITE", "sendonly")
        await call.does("INVITE")
        await assert_audio(caller, callee)


async def convert(site: Site, source: str, target: str, keys: str = "") -> None:
    """Audio flows both ways after re-INVITEs, the death of the owner, and that of the engine."""
    engines = await start(site, keys)
    near, far = await endpoint(source, 5072, CALLER_HZ), await endpoint(target, 5070, CALLEE_HZ)
    caller = await near.call(f"sip:{target}@{VIRTUAL}")
    callee = await far.call_for(target)
    await assert_audio(caller, callee)
    assert (caller.count("INVITE"), callee.count("INVITE")) == (0, 1)
    await hold_from_both_sides(caller, callee)

    [row] = await until("the call is listed", partial(site.holder.rows, "calls"))
    next(node for node in site.nodes if node.name == row["owner"]).kill()
    if not site.holder.lives:
        site.move_to(site.living()[0])
    await hold_from_both_sides(caller, callee)

    lost = next(engine for engine in engines if engine.host == caller.engine()[0])
    lost.kill()
    await until("the call moves", lambda: lost.host not in (caller.engine()[0], callee.engine()[0]))
    await assert_audio(caller, callee)
    await caller.end()
    [left] = (engine for engine in engines if engine is not lost)
    await until("the session is deleted", lambda: not left.calls())


SCENES = {
    "sound-profile-to-srtp": partial(convert, source="rtp", target="srtp"),
    "sound-profile-to-rtp": partial(convert, source="srtp", target="rtp"),
    "sound-profile-plain": partial(convert, source="rtp", target="rtp", keys=RELAY),
    "sound-profile-relayed": partial(convert, source="rtp", target="srtp", keys=RELAY),
}
