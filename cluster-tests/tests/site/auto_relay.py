"""Routes without `media` relay a phone behind NAT, and long SDES calls survive a move."""

import hmac
import re
import struct
from functools import partial
from typing import Any

from hosts import HERE, VIRTUAL, Site, until
from peer_profiles import CALLEE_HZ, CALLER_HZ, endpoint, session_key, start
from srtp import CRYPTO, aes_ctr
from studio import Engine, Puppet, Studio, Voice

PRIVATE = "192.168.1.5"


async def talk(caller: Voice, callee: Voice) -> None:
    await caller.gets(callee.hz)
    await callee.gets(caller.hz)


async def drain(site: Site, engines: list[Engine], hidden: Voice) -> None:
    """Drains the call's engine, which must have let go of it when the phone gets its new offer."""
    old = next(engine for engine in engines if engine.host == hidden.engine()[0])
    describe, left_over = hidden.describe, []

    def answer(*words: Any) -> Any:
        left_over.append(old.calls())
        return describe(*words)

    hidden.describe = answer
    await site.holder.command("media", "drain", f"{old.host}:2223")
    await until("the call moves", lambda: hidden.engine()[0] != old.host)
    hidden.describe = describe
    assert left_over and not any(left_over), left_over
    await site.holder.command("media", "undrain", f"{old.host}:2223")


async def behind_nat(site: Site, hidden: str) -> None:
    """Audio survives a drain and the death of the owner, and returns after that of all engines."""
    engines = await start(site, "")
    near, far = await endpoint("rtp", 5072, CALLER_HZ), await endpoint("rtp", 5070, CALLEE_HZ)
    agent = near if hidden == "caller" else far
    agent.new_call = partial(agent.new_call, shown=PRIVATE)

    caller = await near.call(f"sip:rtp@{VIRTUAL}")
    callee = await far.call_for("rtp")
    await talk(caller, callee)
    await drain(site, engines, caller if hidden == "caller" else callee)
    await talk(caller, callee)

    [row] = await until("the call is listed", partial(site.holder.rows, "calls"))
    next(node for node in site.nodes if node.name == row["owner"]).kill()
    if not site.holder.lives:
        site.move_to(site.living()[0])
    await caller.does("INVITE")
    await talk(caller, callee)

    # The private address has no route here, so sending to it would be an error.
    site.has(PRIVATE)
    for engine in engines:
        engine.kill()

    def hosts() -> set[str]:
        return {caller.engine()[0], callee.engine()[0]}

    await until("the media is direct", lambda: hosts() == {HERE, PRIVATE})
    engines[0].start()
    await until("the media is relayed again", lambda: hosts() == {engines[0].host})
    await talk(caller, callee)

    await caller.end()
    await until("the session is deleted", lambda: not engines[0].calls())


async def application_behind_nat(site: Site) -> None:
    app = Puppet()
    studio = await Studio(site).open(app.table, {})
    near, far = await studio.phone(hz=CALLER_HZ, shown=PRIVATE), await studio.phone(hz=CALLEE_HZ)
    app.orders["far"] = [[{"dial": {"to": f"sip:far@{far.place}", "join": "caller"}}]]
    caller = await near.call(f"sip:far@{VIRTUAL}")
    callee = await far.call_for("far")
    await talk(caller, callee)

    await drain(site, studio.engines, caller)
    await talk(caller, callee)
    await caller.end()


class LongCall(Voice):
    """An SDES endpoint that keeps its cryptographic context until it is offered a new tag. It has
    one master key, so a new context shows only in its rollover counter and its SSRC."""

    tag, rollover = "1", 0

    def describe(self, direction: str, setup: Any = None) -> str:
        offered = re.search(r"a=crypto:(\d+)", self.told or "")
        if offered and offered[1] != self.tag:
            self.tag, self.rollover, self.source = offered[1], 0, self.source ^ 1
        sdp: str = super().describe(direction, setup).replace("RTP/AVP", "RTP/SAVP")
        return sdp + CRYPTO.replace("crypto:1", f"crypto:{self.tag}")

    def listen(self) -> None:
        self.socket.recv(2000)

    def say(self, kind: int, payload: bytes, stamp: int) -> None:
        self.sent += 1
        offset = self.source << 48 | self.rollover << 16 | self.sent
        packet = struct.pack("!BBHII", 128, kind, self.sent, stamp, self.source)
        packet += aes_ctr(session_key(0, 16), session_key(2, 14), offset, payload)
        tag = hmac.digest(session_key(1, 20), packet + self.rollover.to_bytes(4, "big"), "sha1")
        self.socket.sendto(packet + tag[:10], self.engine())


async def rollover(site: Site) -> None:
    app = Puppet()
    studio = await Studio(site).open(app.table, {})
    near, far = await studio.phone(), await studio.phone(hz=CALLEE_HZ)
    near.new_call = partial(LongCall, hz=CALLER_HZ)
    app.orders["long"] = [[{"dial": {"to": f"sip:far@{far.place}", "join": "caller"}}]]
    caller = await near.call(f"sip:long@{VIRTUAL}")
    callee = await far.call_for("far")
    await callee.gets(CALLER_HZ)

    # The counter of a call that has lasted an hour.
    engine = studio.busy()
    caller.rollover = 3
    engine.kill()
    await until("the call moves", lambda: callee.engine()[0] != engine.host)
    await until("the keys are renewed", lambda: caller.rollover == 0)
    await callee.gets(CALLER_HZ)
    await caller.end()


SCENES = {
    "sound-nat-caller": partial(behind_nat, hidden="caller"),
    "sound-nat-callee": partial(behind_nat, hidden="callee"),
    "sound-nat-application": application_behind_nat,
    "sound-rollover": rollover,
}
