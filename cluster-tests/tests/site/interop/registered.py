"""Registered softphones stay reachable when their member fails."""

import json
import os
import ssl
import threading
from functools import partial
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from agent import Agent
from hosts import FAR, HERE, PASSWORD, certificate, md5, until, written
from phones import Baresip, Linphone, Pjsip

from .fixture import (
    PROXY,
    connect,
    each_reports,
    hang_up,
    kamailio,
    kill,
    member_of,
    members_of,
    registered_baresip,
    registrar,
    softphone,
)


def tcp(node):
    return f"{node.address};transport=tcp"


async def call(site, user="bob"):
    alice = await softphone(site, Baresip, "alice")
    alice.order("call", f"sip:{user}@{site.doors[2]}")
    return alice


async def answer(callee, caller):
    await callee.answer()
    await each_reports("talks", callee, caller)


async def at_first_member(site, make, user="bob"):
    phone = await softphone(site, make, user, registers=True)
    assert await member_of(site, user) is site.nodes[0], "it is the first in DNS"
    return phone


async def reconnects(site, make):
    n1, n2, _ = await registrar(site)
    bob = await at_first_member(site, make)
    n1.kill()
    alice = await call(site)
    await answer(bob, alice)
    assert await member_of(site, "bob") is n2
    await hang_up(site, bob, alice)


async def rings_again(site, make):
    """A response would go to the dead node (RFC 3261 18.2.2), so the call is cancelled and the
    phone rings again. It never sees two calls at once."""
    n1, *_ = await registrar(site)
    bob = await at_first_member(site, make)
    alice = await call(site)
    await bob.next("rings")
    n1.kill()
    await bob.next("over")
    await answer(bob, alice)
    await hang_up(site, alice, bob)


async def call_continues(site, caller, callee):
    n1, *_ = await registrar(site)
    alice, bob = await at_first_member(site, caller, "alice"), await at_first_member(site, callee)
    await connect(alice, bob, "example.com;transport=tcp")
    await kill(n1, alice, bob)
    await hang_up(site, alice, bob)


async def all_bindings_ring(site):
    n1, n2, _ = await registrar(site)
    desk, mobile = await registered_baresip(n1.address), await registered_baresip(n2.address)
    for node in site.nodes:
        assert await members_of(node, "bob") == ["n1", "n2"]
    n1.kill()
    alice = await call(site)
    await mobile.next("rings")
    await answer(desk, alice)
    await mobile.next("over")
    assert mobile.output().count("\nReason: SIP;cause=200") == 1
    await hang_up(site, alice, desk)


async def call_waits(site, fault):
    """A call waits until the endpoint registers again (NAMES.md scenario 4)."""
    n1, n2, _ = await registrar(site)
    before = await registered_baresip(tcp(n1))
    if fault != "ringing":
        (n1 if fault == "member" else before).kill()
    alice = await call(site)
    if fault == "ringing":
        await before.next("rings")
        n1.kill()
    before.kill()
    after = await registered_baresip(tcp(n2))
    await answer(after, alice)
    await hang_up(site, alice, after)


async def call_and_message_after_kill(site, bob):
    site.nodes[0].kill()
    alice = await call(site)
    await answer(bob, alice)
    await hang_up(site, alice, bob)
    sender = await Agent("carol", doors=lambda: [site.doors[1]]).listen(FAR)
    dialog = sender.dial("sip:bob@example.com")
    request = dialog.write("MESSAGE", "z9hG4bKm", body="hi").replace(
        b"application/sdp", b"text/plain"
    )
    assert (await sender.transact(("z9hG4bKm", "MESSAGE"), request, dialog)).status == 200


async def second_flow(site):
    n1, n2, n3 = await registrar(site)
    bob = await registered_baresip(tcp(n1), tcp(n2), outbound=True)
    await bob.says("registered", 2)
    assert await members_of(n3, "bob") == ["n1", "n2"]
    await call_and_message_after_kill(site, bob)


async def node_connects(site):
    """The endpoint knows no other member, so it never registers again."""
    n1, *_ = await registrar(site)
    await call_and_message_after_kill(site, await registered_baresip(tcp(n1)))


async def path(site):
    n1, *_ = await registrar(site)
    await kamailio("path.cfg", PROXY=PROXY, NODE=f'"sip:{n1.address}"')
    bob = await registered_baresip(PROXY, outbound=True)
    await bob.logs("Require: outbound")
    await call_and_message_after_kill(site, bob)
    for method in "INVITE", "MESSAGE":
        assert f"PHONE {method} <sip:edge@" in written("kamailio")


async def push(site):
    """The credentials come from a URL. A push starts Linphone, as a mobile system would."""
    requests = {"url": [], "push_url": [], "events_url": []}
    credentials = json.dumps({"ha1": md5("carol", "example.com", PASSWORD)}).encode()

    class Webhooks(BaseHTTPRequestHandler):
        def do_POST(self):
            body = self.rfile.read(int(self.headers["Content-Length"]))
            requests[self.path[1:]].append(body.decode())
            self.send_response_only(200)
            self.send_header("Content-Length", len(credentials))
            self.end_headers()
            self.wfile.write(credentials)

    server = ThreadingHTTPServer((HERE, 9000), Webhooks)
    certificate("hooks", "hooks.example.com")
    site.records.append(f"host-record=hooks.example.com,{HERE}")
    os.environ["SSL_CERT_FILE"] = "hooks.pem"
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain("hooks.pem", "hooks.key")
    server.socket = tls.wrap_socket(server.socket, server_side=True)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    keys = "".join(f'{key} = "https://hooks.example.com:9000/{key}"\n' for key in requests)
    n1, *_ = await registrar(site, keys)
    carol = await softphone(site, Linphone, "carol", registers=True)
    assert '"event":"registered"' in (await until("an event", lambda: requests["events_url"]))[0]
    carol.kill()
    n1.kill()
    alice = await call(site, "carol")
    pushes = await until("a push", lambda: requests["push_url"])
    assert '"provider":"fcm","prid":"carol"' in pushes[0]
    carol = await softphone(site, Linphone, "carol", registers=True)
    await answer(carol, alice)
    await hang_up(site, carol, alice)


SCENES = {
    "reconnects-linphone": partial(reconnects, make=Linphone),
    "reconnects-pjsip": partial(reconnects, make=Pjsip),
    "rings-again-linphone": partial(rings_again, make=Linphone),
    "rings-again-pjsip": partial(rings_again, make=Pjsip),
    "continues-linphone-pjsip": partial(call_continues, caller=Linphone, callee=Pjsip),
    "continues-pjsip-linphone": partial(call_continues, caller=Pjsip, callee=Linphone),
    "all-bindings-ring": all_bindings_ring,
    "waits-member": partial(call_waits, fault="member"),
    "waits-ringing": partial(call_waits, fault="ringing"),
    "waits-endpoint": partial(call_waits, fault="endpoint"),
    "second-flow": second_flow,
    "node-connects": node_connects,
    "path": path,
    "push": push,
}
