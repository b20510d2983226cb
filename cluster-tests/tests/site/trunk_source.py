"""C21 of README.md: with `[virtual_ip]`, a trunk sees only that address, and its registration and
calls follow the address to each holder."""

import asyncio
import re
from functools import partial

from agent import Agent, Message, beside, connect, cut, inside
from hosts import FAR, HERE, VIRTUAL, until

TRUNK = ("10.9.0.111", 5070)


class Trunk(Agent):
    """A registrar and callee. Over TCP it responds on the connection of the request, and opens a
    new one only after that has been closed or reset (RFC 3261 18.2.2)."""

    def __init__(self, by):
        super().__init__("far", by)
        self.answers = self.is_registering = False
        # Each new request, with its source address.
        self.requests = []
        # The connection of each transaction's first request.
        self.connections = {}

    async def read(self, reader, writer):
        try:
            while True:
                data = await cut(reader)
                self.writer = writer
                self.connections.setdefault(Message(data, None).transaction, writer)
                self.datagram_received(data, writer.get_extra_info("peername"))
        except (OSError, EOFError):
            writer.close()

    def send(self, data, to):
        if self.by == "udp":
            return super().send(data, to)

        writer = self.connections.get(Message(data, None).transaction, self.writer)
        if writer.is_closing():
            beside(self.send_on_new_connection(data))
        else:
            writer.write(data)

    async def send_on_new_connection(self, data):
        reader, writer = await connect(VIRTUAL, self.by)
        self.connections[Message(data, None).transaction] = writer
        writer.write(data)
        await self.read(reader, writer)

    def serve(self, request):
        self.is_registering = request.method == "REGISTER"
        if not self.is_registering:
            self.requests.append(request)
            return super().serve(request)

        # A node that has registered before there was a holder removes its own Contact.
        contacts = []
        if not request["Contact"].endswith(";expires=0"):
            self.requests.append(request)
            contacts.append(f"Contact: <{inside(request['Contact'])}>;expires=600")
        self.reply(request, 200, contacts)
        self.is_registering = False

    def about(self):
        return [] if self.is_registering else super().about()

    def count(self, method):
        return sum(
            request.method == method and request.source[0] == VIRTUAL for request in self.requests
        )

    async def answer(self, call):
        """Sends the 200 until it is acknowledged."""
        invite, description = call.heard[0], call.describe("sendrecv")

        def is_acknowledged():
            self.reply(invite, 200, body=description)
            return call.count("ACK")

        await until("the trunk receives the ACK", is_acknowledged, every=0.5)


def configuration(by, is_wildcard, site, name, role, address, seeds, virtual):
    bound = "0.0.0.0" if is_wildcard else address
    trunk = f"{site.far};transport={by}"
    return f"""
        node = {{ name = "{name}", shards = {site.shards} }}
        cluster = {{ listen = "{address}", seeds = {seeds}, pki = "pki" }}
        virtual_ip = {{ address = "{VIRTUAL}" }}
        sip = {{ listener = [{{ listen = "udp://{bound}" }}, {{ listen = "tcp://{bound}" }}] }}
        app = {{ open = true }}
        route = [{{ to = ["sip:far@{trunk}"] }}]

        [[peer]]
        name = "carrier"
        sources = ["{TRUNK[0]}"]
        address = ["sip:{trunk}"]
        register = "sip:office@{site.far}"
        options_interval_s = 1
    """


async def play(by, is_wildcard, site):
    site.has(TRUNK[0])
    site.far = f"{TRUNK[0]}:{TRUNK[1]}"
    site.configuration = partial(configuration, by, is_wildcard)
    trunk = await Trunk(by).listen(TRUNK)
    first, second, third = await site.cluster([])
    await until("the virtual IP is registered", lambda: trunk.count("REGISTER"))
    await until("a ping arrives from the virtual IP", lambda: trunk.count("OPTIONS"))
    trunk.requests.clear()

    async def move_to(node):
        registrations = trunk.count("REGISTER")
        site.move_to(node)
        if by == "tcp":
            await until("the new holder registers", lambda: trunk.count("REGISTER") > registrations)

    # The holder owns one of the calls, and another node owns the other.
    calls = []
    for number, door in enumerate([VIRTUAL, third.address]):
        caller = await Agent("alice", doors=lambda door=door: [door]).listen(
            (HERE, FAR[1] + number)
        )
        calls.append((beside(caller.call("sip:far@example.com")), await trunk.call_for("far")))

    first.away()
    await move_to(second)
    await asyncio.gather(*(trunk.answer(far) for _, far in calls))
    (near, far), (other_near, other_far) = [(await near, far) for near, far in calls]

    await move_to(third)
    await near.does("BYE")
    await far.hears("BYE")
    await other_far.does("BYE")
    await other_near.hears("BYE")

    pings = trunk.count("OPTIONS")
    await until("the pings continue", lambda: trunk.count("OPTIONS") > pings)
    assert len(trunk.calls) == len(calls), "a callee was called again"
    for request in trunk.requests:
        assert request.source[0] == VIRTUAL, f"from {request.source}: {request.head}"
        assert re.search(f" {VIRTUAL}:5060", request["Via"]), request.head


SCENES = {
    "c21-udp": partial(play, "udp", False),
    "c21-tcp": partial(play, "tcp", False),
    "c21-wildcard": partial(play, "tcp", True),
}
