"""Measures machine detection with the default thresholds, through rtpengine and G.711."""

import asyncio
import json
import shutil
import socket
import statistics
import struct
import sys
import time
from collections.abc import Iterator
from contextlib import closing
from importlib import import_module
from typing import Any

from greetings import Greeting, greeting
from machine import Broken, Machine
from servers import ROOT
from speech import FRAME_MS, FRAME_SAMPLES, Load, find
from voice_agents import start_node

GREETINGS = 300
AT_ONCE = 50
TIMEOUT_S = 60


class Callees(Load):
    """Each call to the node makes its application dial a callee, which plays one greeting."""

    def __init__(self, node: str, host: str) -> None:
        super().__init__(node, host)
        self.results: dict[int, dict[str, Any]] = {}

    def respond(self, head: bytes, body: bytes) -> bytes:
        event = json.loads(body)
        if event["event"] == "detected":
            self.results[event["state"]] = event
            return b'{"do": [{"hangup": {}}]}'
        if event["event"] != "incoming":
            return b"{}"
        number = int(find(r"sip:(\d+)@", event["to"].encode()))
        dial = {"to": f"sip:{number}@{self.host}:5062", "detect": {"message_end": True}}
        return json.dumps({"state": number, "do": [{"answer": {}}, {"dial": dial}]}).encode()

    def answer(self, callee: socket.socket, number: int) -> tuple[str, int]:
        """Returns the engine's address for this callee."""
        invite = b""
        while not invite.startswith(f"INVITE sip:{number}@".encode()):
            invite, source = callee.recvfrom(4096)
        via, sender, to, call, sequence = (
            f"{name}: " + find(rf"\n{name}: (.*)\r", invite)
            for name in ("Via", "From", "To", "Call-ID", "CSeq")
        )
        lines = ["SIP/2.0 200 OK", via, sender, f"{to};tag=1", call, sequence]
        lines += f"Contact: <sip:{self.host}:5062>", "Content-Type: application/sdp"
        lines += f"Content-Length: {len(self.sdp())}", "", self.sdp()
        callee.sendto("\r\n".join(lines).encode(), source)
        return find(r"c=IN IP4 (\S+)", invite), int(find(r"m=audio (\d+)", invite))

    async def play(self, rtp: socket.socket, engine: tuple[str, int], audio: bytes) -> None:
        began = time.monotonic()
        for frame, at in enumerate(range(0, len(audio) - FRAME_SAMPLES, FRAME_SAMPLES)):
            await asyncio.sleep(began + frame * FRAME_MS / 1000 - time.monotonic())
            head = struct.pack("!HHII", 0x8000, frame, at, engine[1])
            rtp.sendto(head + audio[at : at + FRAME_SAMPLES], engine)

    def bind(self, port: int) -> socket.socket:
        bound = socket.socket(type=socket.SOCK_DGRAM)
        bound.bind((self.host, port))
        bound.settimeout(TIMEOUT_S)
        return bound

    async def detect(self, greetings: list[Greeting]) -> None:
        sys.path.append(str(ROOT / "cluster-tests/tests/site"))
        encoded = import_module("studio").encoded
        codes = {sample: encoded(sample, 0) for sample in range(-32_000, 32_001)}
        audio = [bytes(map(codes.__getitem__, one.samples)) for one in greetings]
        caller, callee, rtp = map(self.bind, (5060, 5062, 6000))
        setting_up, running = asyncio.Lock(), asyncio.Semaphore(AT_ONCE)

        async def run_call(number: int) -> None:
            async with running:
                async with setting_up:
                    await asyncio.to_thread(self.place_call, caller, number)
                    engine = await asyncio.to_thread(self.answer, callee, number)
                await self.play(rtp, engine, audio[number])
                while number not in self.results:
                    await asyncio.sleep(0.1)

        server = await asyncio.start_server(self.serve, self.host, 9000)
        with closing(server), caller, callee, rtp:
            calls = asyncio.gather(*map(run_call, range(len(greetings))))
            await asyncio.wait_for(calls, TIMEOUT_S * len(greetings) / AT_ONCE)


def detection(quick: bool) -> Iterator[tuple[str, float]]:
    if not all(map(shutil.which, ("flite", "sox"))):
        raise Broken("flite or sox is missing: apt-get install flite sox")
    greetings = [greeting(number) for number in range(AT_ONCE if quick else GREETINGS)]
    with closing(Machine()) as machine:
        start_node(machine, f'url = "http://{machine.host(200)}:9000/events"')
        callees = Callees(machine.host(1), machine.host(200))
        asyncio.run(callees.detect(greetings))

    results = [(one, callees.results[number]) for number, one in enumerate(greetings)]
    people = [event for one, event in results if one.is_person]
    mailboxes = [event for one, event in results if not one.is_person]
    beeping = [event for one, event in results if one.has_beep]

    def share(events: list[dict[str, Any]], prefix: str) -> float:
        return 100 * statistics.mean(event["answered_by"].startswith(prefix) for event in events)

    yield "People", len(people)
    yield "People found, %", share(people, "human")
    yield "People taken for machines, %", share(people, "machine")
    yield "Mailboxes", len(mailboxes)
    yield "Mailboxes found, %", share(mailboxes, "machine")
    yield "Mailboxes taken for people, %", share(mailboxes, "human")
    yield "Beeps found, %", share(beeping, "machine_end_beep")
