"""A scripted desk phone that keeps its registration and lamps, and records what it would show."""

import asyncio
import re
import secrets
import socket
import struct

from agent import Agent, Call, Message, beside, connect, inside
from hosts import HERE

ACCEPT = "Accept: application/dialog-info+xml, application/simple-message-summary"


class Dialog(Call):
    """A call, registration or subscription. `fields` are added to its requests."""

    fields, rtp, sequence, stale_challenges = (), None, 0, 0

    def write(self, method, branch, fields=(), body=""):
        self.branch = branch
        return super().write(method, branch, [*self.fields, *fields], body)

    async def ask(self, method, direction="sendrecv", proof=()):
        if not proof:
            self.stale_challenges = 0
        return await super().ask(method, direction, proof)

    def answers_again(self, challenge: dict) -> bool:
        self.stale_challenges += 1
        return challenge.get("stale", "").lower() == "true" and self.stale_challenges <= 3

    def describe(self, *arguments) -> str:
        if not self.rtp:
            self.rtp = socket.socket(type=socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)
            self.rtp.bind((HERE, 0))
        port = self.rtp.getsockname()[1]
        return super().describe(*arguments).replace("m=audio 9 ", f"m=audio {port} ")

    def speak(self, audio: bytes) -> None:
        host = re.search(r"c=IN IP4 (\S+)", self.told)[1]
        port = int(re.search(r"m=audio (\d+)", self.told)[1])
        self.sequence += 1
        head = struct.pack("!BBHII", 128, 0, self.sequence, 160 * self.sequence, self.rtp.fileno())
        self.rtp.sendto(head + audio, (host, port))

    def has_received(self, audio: bytes) -> bool:
        try:
            while self.rtp.recv(2048)[12:] != audio:
                pass
        except BlockingIOError:
            return False
        return True


class DeskPhone(Agent):
    """It sends all requests to `server`, and rings until the scenario answers."""

    new_call = Dialog

    def __init__(self, user: str, server: str, by: str = "udp", address: str = HERE):
        super().__init__(user, by, lambda: [server])
        self.address, self.port = address, 0
        self.timer = self.connection = None
        # If set, this replaces the phone's own Contact.
        self.contact: str | None = None
        self.registering = asyncio.Lock()
        self.requests: list[Message] = []
        self.ringing: list[Dialog] = []
        # These are the status of each failed REGISTER, and each change of the voicemail lamp.
        self.refusals: list[int] = []
        self.voicemail = [0]
        self.lamps: dict[str, str] = {}
        self.ended_subscriptions = 0

    def about(self) -> list[str]:
        return [f"Contact: {self.contact}"] if self.contact else super().about()

    async def plug_in(self) -> "DeskPhone":
        """Starts with a new Call-ID, and over UDP on the port that it had before."""
        user = f"<sip:{self.user}@example.com>"
        self.registration = self.dial("sip:example.com")
        self.registration.theirs = user
        if self.by == "udp":
            await self.listen((self.address, self.port))
            self.port = self.socket.get_extra_info("sockname")[1]
            self.place = f"{self.address}:{self.port}"
        else:
            self.connection = beside(self.stay_connected(await self.connect()))
        return self

    async def connect(self) -> asyncio.StreamReader:
        while True:
            try:
                reader, self.writer = await asyncio.wait_for(connect(self.doors()[0], self.by), 5)
            except OSError:
                await asyncio.sleep(0.2)
                continue
            self.place = "{}:{}".format(*self.writer.get_extra_info("sockname"))
            return reader

    async def stay_connected(self, reader: asyncio.StreamReader) -> None:
        while True:
            await self.read(reader, self.writer)
            self.registered.clear()
            self.stop_refreshing()
            reader = await self.connect()
            self.timer = beside(self.register())

    async def unplug(self) -> None:
        self.stop_refreshing()
        self.registered.clear()
        if self.connection:
            self.connection.cancel()
        (self.socket if self.by == "udp" else self.writer).close()
        # The event loop closes the socket in its next iteration.
        await asyncio.sleep(0)

    def stop_refreshing(self) -> None:
        if self.timer and self.timer is not asyncio.current_task():
            self.timer.cancel()

    async def register(self, expires: int = 3600) -> int:
        """Returns the status. It does not retry after a refusal, as PJSIP does not for 300 s."""
        async with self.registering:
            self.stop_refreshing()
            self.registration.fields = [f"Expires: {expires}"]
            self.response = response = await self.registration.ask("REGISTER")

        if response.status != 200:
            self.refusals.append(response.status)
        elif expires:
            own = rf"@{re.escape(self.place)}\b[^,]*;expires=(\d+)"
            self.granted = int(re.search(own, ",".join(response.all("Contact")))[1])
            self.timer = beside(self.refresh(expires))
            self.registered.set()
        return response.status

    async def refresh(self, expires: int) -> None:
        await asyncio.sleep(0.8 * self.granted)
        await self.register(expires)

    async def subscribe(self, user: str, event: str = "dialog") -> int:
        self.subscription = dialog = self.dial(f"sip:{user}@example.com")
        dialog.fields, dialog.watches = [f"Event: {event}", ACCEPT, "Expires: 3600"], user
        dialog.response = await dialog.ask("SUBSCRIBE")
        return dialog.response.status

    def dial(self, uri: str, web: bool = False) -> Dialog:
        dialog = super().dial(uri, web)
        dialog.ours += secrets.token_hex(4)
        return dialog

    def serve(self, request: Message) -> None:
        self.requests.append(request)
        if request.method == "INVITE" and ";tag=" not in request["To"]:
            ours, target = request["To"] + ";tag=t", inside(request["Contact"])
            call = Dialog(self, request["Call-ID"], ours, request["From"], target, False)
            call.heard.append(request)
            self.ringing.append(call)
            self.reply(request, 180)
        elif request.method in ("NOTIFY", "MESSAGE"):
            self.reply(request, 200)
            self.show(request)
        else:
            super().serve(request)

    def show(self, request: Message) -> None:
        watched = getattr(self.calls.get(request["Call-ID"]), "watches", None)
        if watched and request["Subscription-State"].startswith("terminated"):
            self.ended_subscriptions += 1
            self.lamps.pop(watched, None)
            del self.calls[request["Call-ID"]]
            if "deactivated" in request["Subscription-State"]:
                beside(self.subscribe(watched, request["Event"]))
        elif state := watched and re.search("<state>(.*?)</state>", request.body):
            self.lamps[watched] = state[1]
        elif count := re.search(r"Voice-Message: (\d+)/", request.body):
            if int(count[1]) != self.voicemail[-1]:
                self.voicemail.append(int(count[1]))
