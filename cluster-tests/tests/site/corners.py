"""What strangers have found at the edges of the transports."""

import socket
from functools import partial

from agent import Agent, beside
from hosts import FAR, run, until

SIX = "fd00::100"


async def families(site, named):
    """A phone on UDP and IPv6, at nodes that list IPv4 first, is reached by a member that it has never spoken to."""
    run(f"ip address add {SIX}/64 dev switch nodad")
    site.six = ', advertise = "example.com:5060"' * named
    n1, n2, _ = await site.cluster(["alice", "far"], virtual=False)
    phone = await Agent("alice", doors=lambda: ["fd00::1"]).listen((SIX, 5100))
    phone.place = f"[{SIX}]:5100"
    await phone.binding().does("REGISTER")
    far = await Agent("far", doors=lambda: [n2.address]).listen(FAR)
    for dies in False, True:
        if dies:
            n1.kill()
        call = await far.call("sip:alice@example.com")
        called = await phone.call_for("alice")
        await call.does("BYE")
        await called.hears("BYE")


async def choked(site):
    """Somebody writes more to a phone than its line carries. It keeps its connection and its call."""
    n1, n2, _ = await site.cluster(["alice", "eve", "far"], virtual=False)
    run("ip netns exec n1 sh -c 'echo 4096 16384 16384 > /proc/sys/net/ipv4/tcp_wmem'")
    phone = await Agent("alice", "tcp", lambda: [n1.address]).register()
    eve = await Agent("eve", "tcp", lambda: [n2.address]).register()
    far = await Agent("far", doors=lambda: [n2.address]).listen(FAR)
    call, got = await far.call("sip:alice@example.com"), set()
    phone.objection = lambda request: request.method == "MESSAGE" and (got.add(request["Call-ID"]) or (200,))
    phone.writer.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 65536)
    phone.writer.transport.pause_reading()
    for number in range(12):
        letter = eve.dial("sip:alice@example.com")
        letter.number = 1
        eve.send(letter.write("MESSAGE", f"z9hG4bK{number}", body="x" * 60_000).replace(b"application/sdp", b"text/plain"), None)
    await until("MESSAGEs are held back", lambda: n1.metric('sip_rejected_total{reason="choked"}'))
    info = beside(call.does("INFO"))
    phone.writer.transport.resume_reading()
    await info
    await until("more come than its line held", lambda: len(got) > 5)
    assert not phone.ends


SCENES = {"corner-choked": choked, "corner-families": partial(families, named=False), "corner-names": partial(families, named=True)}
