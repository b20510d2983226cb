"""The transfer key of baresip and PJSIP, from each kind of call to each kind of target.

Two RTP endpoints are the customer and the target. Each sends a note of its own, and must receive
the other's after the transfer. baresip 1.0 has no attended transfer.
"""

import asyncio
import itertools
import json
import re
from functools import partial

from agent import Agent
from hosts import HERE, PASSWORD, VIRTUAL, secret, until
from phones import BaresipUdp, Pjsip
from studio import ROW, Engine, Voice, note_of

CUSTOMER, TARGET = 400, 600
CARRIER, ENGINE = "10.9.0.60", "10.9.0.201"
AGENT = "alice@example.com"
# The numbers by which the customer reaches the agent.
ORIGINS = {"route": "200", "bridge": "900", "twiml": "901", "room": "902"}
TARGETS = {"colleague": "bob", "outside": "+4930123456", "application": "700", "room": "800"}
ROOMS = itertools.count()
# An entry for each time that the agent has entered a room.
SEATED = []

ROUTES = f"""
    {{ match = {{ uri = '^sip:200@' }}, to = ["registered:alice"] }},
    {{ match = {{ uri = '^sip:bob@' }}, to = ["registered"] }},
    {{ match = {{ uri = '^sip:([+][0-9]+)@', peer = "users" }}, to = ["sip:$1@{CARRIER}:5070"] }},
    {{ match = {{ uri = '^sip:901@' }}, app = "twiml" }},
    {{ match = {{ uri = '^sip:[789]' }}, app = "menu" }},
"""
COMMON = 'secret_file = "secret", allow_plain = true'
APPS = (
    f'kind = "b2bua", menu = {{ url = ["http://{HERE}:9000/"], {COMMON} }}, '
    f'twiml = {{ twiml_url = "http://{HERE}:9000/twiml", account_sid = "AC{"0" * 32}", {COMMON} }}'
)
TABLES = f"""
[[peer]]
name = "carrier"
sources = ["{CARRIER}"]
[[peer]]
name = "users"
registered = true
[[media]]
ng = "{ENGINE}:2223"
ng_tcp = "{ENGINE}:2224"
dead_ms = 30000
"""


def commands(event):
    if event["event"] == "conference_joined" and event["leg"] == "agent":
        SEATED.append(event)
    if event["event"] == "conference_left":
        return [{"hangup": {}}]
    if event["event"] != "incoming":
        return []

    number = re.match(r"sip:(\d+)", event["uri"])[1]
    agent = {"to": f"registered:{AGENT}", "as": "agent"}
    room = {"name": f"call{next(ROOMS)}"}
    return {
        "900": [{"dial": {**agent, "join": "caller"}}],
        "902": [
            {"conference": room},
            {"dial": agent},
            {"conference": {**room, "end_on_exit": True}, "leg": "agent"},
        ],
        "700": [{"dial": {"to": "registered:bob@example.com", "join": "caller"}}],
        "800": [{"conference": {"name": "meeting"}}],
    }[number]


async def serve(reader, writer):
    """Serves one request of the webhook application or of the TwiML application."""
    head = (await reader.readuntil(b"\r\n\r\n")).decode()
    body = await reader.readexactly(int(re.search(r"(?i)content-length: (\d+)", head)[1]))
    if head.startswith("POST /twiml"):
        kind, text = "text/xml", f"<Response><Dial><Sip>sip:{AGENT}</Sip></Dial></Response>"
    else:
        kind, text = "application/json", json.dumps({"do": commands(json.loads(body))})
    fields = f"Content-Type: {kind}\r\nContent-Length: {len(text)}\r\nConnection: close"
    writer.write(f"HTTP/1.1 200 OK\r\n{fields}\r\n\r\n{text}".encode())
    writer.close()


async def endpoint(user, address, hz):
    agent = Agent(user, doors=lambda: [VIRTUAL])
    agent.new_call = partial(Voice, hz=hz)
    return await agent.listen(address)


async def receives(call, hz):
    """Waits for a note from any address, because the media of a routed call may be direct."""
    least = len(call.packets) + ROW

    def has_note():
        latest = call.packets[-ROW:]
        return len(call.packets) >= least and all(note_of(0, one[2]) == hz for one in latest)

    await until(f"{call.name} receives {hz} Hz", has_note)


class Office:
    """Three nodes at a virtual IP, the agent's softphone, a colleague and a carrier."""

    async def start(self, site, phone):
        self.site, self.phone = site, phone
        secret("secret", PASSWORD)
        Engine(site, ENGINE)
        site.has(CARRIER)
        site.app, site.route_list, site.tables = APPS, ROUTES, TABLES
        await asyncio.start_server(serve, HERE, 9000)
        await site.cluster(["alice", "bob"])

        self.customer = await endpoint("customer", (CARRIER, 5060), CUSTOMER)
        self.outside = await endpoint("outside", (CARRIER, 5070), TARGET)
        self.colleague = await endpoint("bob", (HERE, 5080), TARGET)
        await self.colleague.binding().does("REGISTER")
        await phone.start(site)
        await phone.says("registered")
        return self

    async def kill_holder(self):
        """Kills the node that has received the calls, and starts it again."""
        holder = self.site.holder
        holder.kill()
        self.site.move_to(self.site.living()[0])
        await self.site.meet()
        holder.start()
        await self.site.meet()

    async def transfer(self, origin, target, is_attended):
        """Returns the calls of the customer and of the target, once the agent has left."""
        phone, number = self.phone, TARGETS[target]
        SEATED.clear()
        customer = self.customer.dial(f"sip:{ORIGINS[origin]}@example.com")
        await asyncio.gather(customer.does("INVITE"), phone.answer())
        await phone.next("talks")
        if origin == "room":
            await until("the agent is in the room", lambda: SEATED)
        guest = await self.colleague.call("sip:800@example.com") if target == "room" else None

        uri = f"sip:{number}@example.com"
        if is_attended:
            phone.order("consult", f"{uri};transport={phone.by}")
            await phone.next("talks")
            phone.order("transfer")
            await phone.next("over")
        else:
            phone.order("refer", uri)
        await phone.next("over")

        if target == "outside":
            return customer, await self.outside.call_for(number)
        return customer, guest or await self.colleague.call_for("bob")


async def table(site, make):
    """Checks the audio after each transfer, and again after a kill for each kind of call."""
    office = await Office().start(site, make())
    kinds = [False, True] if make is Pjsip else [False]
    for origin, is_attended in itertools.product(ORIGINS, kinds):
        for target in TARGETS:
            print(" ", origin, target, "attended" if is_attended else "blind")
            customer, other = await office.transfer(origin, target, is_attended)
            await asyncio.gather(receives(customer, TARGET), receives(other, CUSTOMER))
            if target == "application":
                await office.kill_holder()
                await asyncio.gather(receives(customer, TARGET), receives(other, CUSTOMER))

            await other.end()
            if target == "room":
                await customer.end()
            else:
                await customer.hears("BYE")
            await site.rest()


SCENES = {
    "transfer-table-baresip": partial(table, make=BaresipUdp),
    "transfer-table-pjsip": partial(table, make=Pjsip),
}
