"""An endpoint that dies in a call is noticed, and one that is only silent keeps its call."""

import asyncio
import socket
import time

from hosts import HERE, VIRTUAL, Site, until
from peer_profiles import CALLEE_HZ, CALLER_HZ, endpoint, start
from studio import SO_TIMESTAMP, Puppet, Studio, Voice

# The time within which a dead endpoint's leg ends, with a margin for a takeover on a busy machine.
LOST_WITHIN_S = 55
PRIVATE, NEW_PUBLIC = "192.168.1.5", "10.9.0.31"


def die(call: Voice) -> None:
    call.humming.cancel()
    call.agent.send = lambda *_: None


def reconnect_router(call: Voice) -> None:
    """Moves the RTP of an endpoint behind NAT to a new public address, without signalling."""
    port = call.socket.getsockname()[1]
    loop = asyncio.get_running_loop()
    loop.remove_reader(call.socket)
    call.socket = socket.socket(type=socket.SOCK_DGRAM)
    call.socket.setsockopt(socket.SOL_SOCKET, SO_TIMESTAMP, 1)
    call.socket.bind((NEW_PUBLIC, port))
    loop.add_reader(call.socket, call.listen)


async def keeps_getting_rtp(call: Voice) -> None:
    await call.quiet()
    before = len(call.packets)
    await until("RTP resumes, and lasts for 5 s", lambda: len(call.packets) > before + 250)
    assert call.notes()[-1] == CALLEE_HZ, call.notes()


async def in_application(site: Site) -> None:
    """The owner of the dead agent's call dies with it."""
    app = Puppet()
    studio = await Studio(site).open(app.table, {})

    async def bridge(user: str, shown: str = HERE) -> tuple[Voice, Voice]:
        near = await studio.phone(hz=CALLER_HZ)
        far = await studio.phone(hz=CALLEE_HZ, shown=shown)
        dial = {"to": f"sip:far@{far.place}", "join": "caller", "keep": "caller"}
        app.orders[user] = [[{"dial": dial}]]
        caller = await near.call(f"sip:{user}@{VIRTUAL}")
        agent = await far.call_for("far")
        await caller.gets(CALLEE_HZ)
        return caller, agent

    def causes(user: str) -> list[str]:
        return [event["cause"] for event in app.events[user] if event["event"] == "left"]

    caller, dead = await bridge("dead")
    [row] = await site.holder.rows("calls")
    listener, muted = await bridge("muted")
    partner, moved = await bridge("moved", PRIVATE)

    muted.humming.cancel()
    die(dead)
    studio.kill(next(node for node in site.nodes if node.name == row["owner"]))
    died_at = time.monotonic()

    await keeps_getting_rtp(caller)
    site.has(NEW_PUBLIC)
    reconnect_router(moved)
    await until(
        "the agent is lost", lambda: causes("dead"), died_at + LOST_WITHIN_S - time.monotonic()
    )
    assert causes("dead") == ["lost"]

    assert muted.count("OPTIONS") and not listener.count("OPTIONS")
    await muted.gets(CALLER_HZ)
    assert not causes("muted")

    await asyncio.gather(moved.gets(CALLER_HZ), partner.gets(CALLEE_HZ))
    await asyncio.gather(caller.end(), listener.end(), partner.end())


async def in_route(site: Site) -> None:
    await start(site, ', media = "relay"')
    near, far = await endpoint("rtp", 5072, CALLER_HZ), await endpoint("rtp", 5070, CALLEE_HZ)
    caller = await near.call(f"sip:rtp@{VIRTUAL}")
    callee = await far.call_for("rtp")
    await caller.gets(CALLEE_HZ)

    die(callee)
    await keeps_getting_rtp(caller)
    await caller.hears("BYE", patience=LOST_WITHIN_S)


SCENES = {
    "sound-dead-agent": in_application,
    "full-sound-dead-callee": in_route,
}
