"""Calls of unregistered softphones continue after their owner is killed, with no error response."""

import asyncio
import re
import signal
from functools import partial
from pathlib import Path

from agent import Agent
from hosts import HERE, PATIENCE, run, until, written
from phones import Baresip, Linphone, Pjsip

from .fixture import (
    ANSWER,
    B2BUA,
    PROXY,
    REGISTRAR,
    assert_no_rejection,
    cluster,
    connect,
    hang_up,
    kamailio,
    kill_owner,
    only_call,
    route,
    routes_to,
    softphone,
)


async def two_phones(site, make):
    return [await softphone(site, make, user) for user in ("alice", "bob")]


async def answered_call(site, make):
    await cluster(site, ANSWER)
    alice = await softphone(site, make)
    alice.order("call", f"sip:ivr@{site.doors[0]}")
    await alice.next("talks")
    return alice


async def reinvite(phone, command):
    """Waits until the re-INVITE of this command has been answered and acknowledged."""
    before = phone.count("acks")
    phone.order(command)
    await phone.says("acks", before + 1)


async def held_call(site):
    alice = await answered_call(site, Baresip)
    await alice.says("acks")
    await reinvite(alice, "hold")
    await kill_owner(site, alice)
    await reinvite(alice, "resume")
    await hang_up(site, alice)
    assert_no_rejection(alice)


async def bye_from_successor(site, make):
    alice = await answered_call(site, make)
    await kill_owner(site, alice)
    # Linphone ignores UPDATE, so it too must get a re-INVITE at its own address.
    assert re.search(rf"(?m)^INVITE sip:(.*@)?{HERE}:{alice.port}", alice.output())
    call = await only_call(site)
    third, successor = sorted(site.living(), key=lambda node: node.name == call["owner"])
    assert await third.command("hangup", call["key"])
    await alice.next("over")
    alice.order("call", f"sip:ivr@{successor.address}")
    await alice.next("talks")
    await hang_up(site, alice)
    assert_no_rejection(alice)


async def lost_response(site):
    """baresip sends its 200 only to the dead owner, and would hang up without an ACK."""
    bob = await softphone(site, Baresip, "bob")
    await cluster(site, B2BUA + routes_to(bob))
    alice = await Agent("alice", doors=lambda: [site.living()[0].address]).listen((HERE, 5090))
    call, _ = await asyncio.gather(alice.call("sip:bob@example.com"), bob.answer())
    await bob.next("talks")
    bob.process.send_signal(signal.SIGSTOP)
    hold = asyncio.ensure_future(call.ask("INVITE", "sendonly"))
    await until(
        "the re-INVITE has arrived", lambda: int(run(f"ss -Huan sport {bob.port}").split()[1])
    )
    await kill_owner(site)
    bob.process.send_signal(signal.SIGCONT)
    await hold
    await bob.logs("CSeq: 2 ACK")
    await call.does("BYE")
    await bob.next("over")


async def bridged_call(site):
    alice, bob = await two_phones(site, Baresip)
    await cluster(site, B2BUA + routes_to(bob))
    for ends in (alice, bob), (bob, alice):
        await connect(alice, bob, site.doors[0])
        owner = await kill_owner(site, alice, bob)
        await hang_up(site, *ends)
        owner.start()
        await site.meet()
    assert_no_rejection(alice, bob)


async def authenticates_once(site):
    """The successor does not challenge again, and the callee never sees the credentials."""
    alice, bob = await two_phones(site, Baresip)
    eve = await softphone(site, Baresip, "eve", password=None)
    tables = f'[app]\nkind = "b2bua"\n{REGISTRAR}[[peer]]\nname = "phones"\nregistered = true\n'
    tables += f'[[route]]\nmatch = {{ peer = "phones" }}\nto = ["sip:bob@{HERE}:{bob.port}"]'
    await cluster(site, tables)
    eve.order("call", f"sip:bob@{site.doors[1]}")
    await eve.next("over")
    assert not bob.count("rings")
    await connect(alice, bob, site.doors[0])
    await kill_owner(site, alice, bob)
    await reinvite(alice, "hold")
    await hang_up(site, alice, bob)
    assert alice.output().count("SIP/2.0 401") == 1
    assert "Authorization" not in bob.output()


async def dispatcher(site, at_once):
    """Kamailio is in the route set of both legs, and distributes requests round-robin. With
    `at_once`, the BYE is sent long before the owner is declared down."""
    alice, bob = await two_phones(site, Baresip)
    # The cluster's scope needs no target refresh. One that crossed the BYE would get 481.
    settings = {"membership": "wan", "scope": "cluster"} if at_once else {}
    await cluster(site, B2BUA + route(f"sip:bob@{PROXY}"), **settings)
    nodes = Path("nodes").absolute()
    nodes.write_text("".join(f"1 sip:{address}:5060\n" for address in site.doors))
    await kamailio("kamailio.cfg", PROXY=PROXY, BOB=f'"{HERE}:{bob.port}"', NODES=f'"{nodes}"')
    await connect(alice, bob, PROXY)
    await kill_owner(site)
    if at_once:
        await hang_up(site, alice, bob)
    else:
        await until("target refreshes", lambda: written("kamailio").count("PHONE ACK 17") >= 2)
        await hang_up(site, bob, alice)
    assert_no_rejection(alice, bob)
    assert "NODE BYE" in written("kamailio") and "PHONE BYE" in written("kamailio")


async def pjsip_call(site, **settings):
    """PJSIP requires reliable provisional responses (RFC 3262) and session timers (RFC 4028)."""
    alice, bob = phones = await two_phones(site, Pjsip)
    await cluster(site, B2BUA + routes_to(bob), **settings)
    alice.order("call", f"sip:bob@{site.doors[0]}")
    await both_log(phones, "Response msg 200/PRACK")
    await bob.answer()
    await both_log(phones, "call: CONFIRMED")
    return phones


async def both_log(phones, *what):
    for phone in phones:
        await phone.logs(*what)


async def hold_and_update(site):
    alice, bob = phones = await pjsip_call(site)
    await reinvite(alice, "hold")
    await both_log(phones, "a=recvonly")
    await kill_owner(site, alice, bob)
    # Both allow UPDATE, so the successor uses it for the target refresh.
    await both_log(phones, "Response msg 200/UPDATE")
    await reinvite(alice, "resume")
    bob.order("update")
    await both_log(phones, "Response msg 200/UPDATE", 2)
    await hang_up(site, bob, alice)
    assert_no_rejection(alice, bob)


async def session_refresh(site):
    phones = await pjsip_call(site, count=1, sip=", session_expires_s = 90")
    assert not any("Request msg UPDATE" in phone.output() for phone in phones)
    await both_log(phones, "Response msg 200/UPDATE", 1, 45 + PATIENCE / 2)
    # The header appears in the initial 200, the refresh and the response to the refresh.
    await both_log(phones, "Session-Expires: 90;refresher=", 3)
    await hang_up(site, *phones)
    assert_no_rejection(*phones)


SCENES = {
    "held-call": held_call,
    "bye-baresip": partial(bye_from_successor, make=Baresip),
    "bye-linphone": partial(bye_from_successor, make=Linphone),
    "lost-response": lost_response,
    "bridged-call": bridged_call,
    "authenticates-once": authenticates_once,
    "dispatcher-bye": partial(dispatcher, at_once=True),
    "dispatcher-refresh": partial(dispatcher, at_once=False),
    "update-pjsip": hold_and_update,
    "session-refresh-pjsip": session_refresh,
}
