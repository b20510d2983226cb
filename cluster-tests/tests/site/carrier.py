"""The carrier of the example site: Kamailio, and a scripted user agent as the telephone network."""

import asyncio
import socket
import time
from pathlib import Path

from agent import Agent, Call, beside
from hosts import HERE, PASSWORD, spawn, until, written

PROXY, PSTN, DOMAIN = "192.0.2.1", "192.0.2.2", "sip.carrier.example"


class TimedCall(Call):
    """A call that records when it sent or received the answer and the first BYE."""

    answered_at = ended_at = None

    def accept(self, request):
        super().accept(request)
        if request.method == "INVITE":
            self.answered_at = self.answered_at or time.monotonic()
        if request.method == "BYE":
            self.ended_at = self.ended_at or time.monotonic()

    async def ask(self, method, *arguments):
        if method == "BYE":
            self.ended_at = self.ended_at or time.monotonic()
        response = await super().ask(method, *arguments)
        if method == "INVITE" and response.status == 200:
            self.answered_at = self.answered_at or time.monotonic()
        return response


class EchoCall(TimedCall):
    """A call that returns the RTP that it receives, and counts the packets."""

    rtp, packets = None, 0

    def describe(self, *arguments):
        if not self.rtp:
            self.rtp = socket.socket(type=socket.SOCK_DGRAM)
            self.rtp.bind((HERE, 0))
            asyncio.get_running_loop().add_reader(self.rtp, self.echo)
        port = self.rtp.getsockname()[1]
        return super().describe(*arguments).replace("m=audio 9 ", f"m=audio {port} ")

    def echo(self):
        packet, source = self.rtp.recvfrom(2048)
        # The stream needs an SSRC of its own (RFC 3550 8.2). STUN is ignored.
        if packet[0] >> 6 == 2:
            self.packets += 1
            self.rtp.sendto(packet[:8] + b"echo" + packet[12:], source)


class Pstn(Agent):
    def reply(self, request, status, fields=(), body=""):
        routes = [f"Record-Route: {route}" for route in request.all("Record-Route")]
        return super().reply(request, status, [*routes, *fields], body)

    def dial_number(self, caller, number):
        call = self.dial(f"sip:{number}@{DOMAIN}")
        call.ours = f"<sip:{caller}@{DOMAIN}>;tag=t"
        return call


class Carrier:
    address = PROXY

    async def start(self, site, call_type):
        site.has(PROXY, PSTN)
        options = ["-DD", "-E", "-m", "256", "-w", ".", "-Y", ".", "-A", f'PSTN="{PSTN}"']
        options += ["-A", f'PASSWORD="{PASSWORD}"', "-f", Path(__file__).with_name("carrier.cfg")]
        process = spawn("carrier", "kamailio", *options)

        def is_listening():
            assert process.poll() is None, written("carrier")
            return "Listening on" in written("carrier")

        await until("Kamailio has started", is_listening)
        self.pstn = await Pstn("pstn", doors=lambda: [PROXY]).listen((PSTN, 5080))
        self.pstn.new_call = call_type
        # A customer's PBX, for which the carrier is a black box.
        self.probe = await Agent("probe", doors=lambda: [PROXY]).listen((HERE, 5081))
        assert not await self.is_registered()
        assert await self.status_for("+49305550") == "403 Not Registered"
        assert await self.status_for("200") == "403 Wrong Caller ID"
        return self

    async def status_for(self, caller_id):
        call = self.probe.dial(f"sip:+4940123@{DOMAIN}")
        call.ours = f"<sip:{caller_id}@{DOMAIN}>;tag=t"
        return (await call.ask("INVITE")).head.splitlines()[0].removeprefix("SIP/2.0 ")

    async def is_registered(self):
        return (await self.probe.dial(f"sip:49305550@{DOMAIN}").ask("OPTIONS")).status == 200

    def watch_registration(self):
        async def watch():
            while await self.is_registered():
                await asyncio.sleep(0.2)

        self.watcher = beside(watch())

    def assert_always_registered(self):
        assert not self.watcher.done(), "the trunk lost its registration"
        assert "UNREGISTERED" not in written("carrier"), "a REGISTER removed the last Contact"
