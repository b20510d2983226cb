"""Measures callers that speak to one node, whose recogniser responds at once.

As a program, it is the callers, the application and the recogniser. It prints `ready`, and then for
each line of input the statistics since the previous one.
"""

import asyncio
import itertools
import json
import math
import random
import re
import shutil
import socket
import statistics
import struct
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import closing
from dataclasses import dataclass
from importlib import import_module

from machine import Broken, Machine, cpu, memory
from servers import ROOT
from voice_agents import read_line, round_trips, start_node

CALLERS = 200
PAUSE_S = 0.8
FRAME_MS, FRAME_SAMPLES = 20, 160
# A caller begins an utterance every 5 s.
TURN_FRAMES = 250
WARM_UP_S = 10
DELAY = "From the end of the pause to the request"


def turn_audio() -> tuple[list[bytes], int]:
    """Returns the PCMU frames of one turn, and the index of the last one with speech."""
    sys.path.append(str(ROOT / "cluster-tests/tests/site"))
    speakers = import_module("speakers")
    samples = speakers.spoken(speakers.CALL_BACK)

    # Speech that fades into the noise has no exact end, so it is cut in its last vowel.
    loud = speakers.SPEECH_LEVEL * math.sqrt(FRAME_SAMPLES) / 2
    ends = range(FRAME_SAMPLES, len(samples), FRAME_SAMPLES)
    end = max(at for at in ends if math.hypot(*samples[at - FRAME_SAMPLES : at]) > loud)
    samples = samples[:end] + [0] * (TURN_FRAMES * FRAME_SAMPLES - end)

    noisy = speakers.with_noise(samples, speakers.NOISE_LEVEL)
    audio = bytes(speakers.encoded(sample, 0) for sample in noisy)
    frames = [audio[at : at + FRAME_SAMPLES] for at in range(0, len(audio), FRAME_SAMPLES)]
    return frames, end // FRAME_SAMPLES - 1


def find(pattern: str, message: bytes) -> str:
    if not (found := re.search(pattern.encode(), message)):
        raise Broken(f"expected {pattern} in {message[:200]!r}")
    return found[1].decode()


@dataclass
class Caller:
    number: int
    engine: tuple[str, int]
    frame: int
    # The time of the last packet of an utterance that has not reached the recogniser yet.
    spoke_at: float | None = None


class Load:
    def __init__(self, node: str, host: str) -> None:
        self.node, self.host = node, host
        self.callers: list[Caller] = []
        self.delays_ms: list[float] = []
        self.mistakes = 0

    def sdp(self) -> str:
        return (
            f"v=0\r\no=- 1 1 IN IP4 {self.host}\r\ns=-\r\nc=IN IP4 {self.host}\r\nt=0 0\r\n"
            "m=audio 6000 RTP/AVP 0 101\r\na=rtpmap:101 telephone-event/8000\r\n"
        )

    def place_call(self, sip: socket.socket, number: int) -> Caller:
        uri = f"sip:{number}@{self.node}"

        def send(method: str, to: str, body: str = "") -> None:
            message = (
                f"{method} {uri} SIP/2.0\r\nCall-ID: {number}\r\nCSeq: 1 {method}\r\nTo: {to}\r\n"
                f"Via: SIP/2.0/UDP {self.host};branch=z9hG4bK{method}{number}\r\n"
                f"From: <sip:caller@{self.host}>;tag=1\r\nContact: <sip:{self.host}>\r\n"
                "Max-Forwards: 70\r\nContent-Type: application/sdp\r\n"
                f"Content-Length: {len(body)}\r\n\r\n{body}"
            )
            sip.sendto(message.encode(), (self.node, 5060))

        send("INVITE", f"<{uri}>", self.sdp())
        response = b""
        while not (response.startswith(b"SIP/2.0 200") and uri.encode() in response):
            response = sip.recv(4096)
        send("ACK", find(r"\nTo: (.*)\r", response))
        engine = find(r"c=IN IP4 (\S+)", response), int(find(r"m=audio (\d+)", response))
        return Caller(number, engine, random.Random(number).randrange(TURN_FRAMES))

    async def send_audio(self, rtp: socket.socket) -> None:
        frames, last_spoken = turn_audio()
        print("ready", flush=True)
        began = time.monotonic()
        for ms in itertools.count():
            await asyncio.sleep(began + ms / 1000 - time.monotonic())
            for caller in self.callers[ms % FRAME_MS :: FRAME_MS]:
                caller.frame += 1
                stamp = caller.frame * FRAME_SAMPLES
                head = struct.pack("!HHII", 0x8000, caller.frame, stamp, caller.number + 1)
                if caller.frame % TURN_FRAMES == last_spoken:
                    self.on_utterance_end(caller)
                rtp.sendto(head + frames[caller.frame % TURN_FRAMES], caller.engine)

    def on_utterance_end(self, caller: Caller) -> None:
        self.mistakes += caller.spoke_at is not None
        caller.spoke_at = time.monotonic()

    def on_event(self, body: bytes) -> object:
        event = json.loads(body)
        # The hint identifies the caller in the recogniser's request.
        hint = event["state"] or "caller-" + find(r"sip:(\d+)@", body)
        collect = {"speech": True, "pause_s": PAUSE_S, "first_s": 600, "hints": [hint]}
        return {"state": hint, "do": [{"collect": collect}]}

    def on_utterance(self, body: bytes) -> object:
        caller = self.callers[int(find(r"caller-(\d+)", body))]
        if caller.spoke_at is None:
            self.mistakes += 1
        else:
            self.delays_ms.append(1000 * (time.monotonic() - caller.spoke_at - PAUSE_S))
        caller.spoke_at = None
        return {"text": "Please call me back tomorrow."}

    def respond(self, head: bytes, body: bytes) -> bytes:
        handle = self.on_event if head.startswith(b"POST /events") else self.on_utterance
        return json.dumps(handle(body)).encode()

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            while head := await reader.readuntil(b"\r\n\r\n"):
                body = await reader.readexactly(int(find(r"(?i)content-length: (\d+)", head)))
                body = self.respond(head, body)
                writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n%b" % (len(body), body))
        except (OSError, EOFError, asyncio.CancelledError):
            writer.close()

    def report(self) -> None:
        if not sys.stdin.readline() or len(self.delays_ms) < 2:
            sys.exit("the input has ended, or the recogniser gets no requests")
        percentiles = statistics.quantiles(self.delays_ms, n=100, method="inclusive")
        counts = {"utterances": len(self.delays_ms), "mistakes": self.mistakes}
        delays = {"p50": round(percentiles[49]), "p99": round(percentiles[98])}
        print(json.dumps(counts | delays), flush=True)
        self.delays_ms, self.mistakes = [], 0

    async def run(self, callers: int) -> None:
        await asyncio.start_server(self.serve, self.host, 9000, backlog=1024)
        sip, rtp = socket.socket(type=socket.SOCK_DGRAM), socket.socket(type=socket.SOCK_DGRAM)
        sip.bind((self.host, 5060))
        sip.settimeout(30)
        rtp.bind((self.host, 6000))
        for number in range(callers):
            self.callers.append(await asyncio.to_thread(self.place_call, sip, number))

        asyncio.get_running_loop().add_reader(sys.stdin, self.report)
        await self.send_audio(rtp)


def measure(
    callers: int, seconds: int, script: str = __file__, delay: str = DELAY
) -> Iterator[tuple[str, float]]:
    """Runs `script` as the load, with Debian's Python for its modules. `delay` names its figure."""
    if not shutil.which("espeak-ng"):
        raise Broken("espeak-ng is missing: apt-get install espeak-ng")
    with closing(Machine()) as machine:
        base = f"http://{machine.host(200)}:9000"
        servers = f'stt_url = "{base}/audio", tts_url = "{base}/speech"'
        engine, node = start_node(machine, f'url = "{base}/events", {servers}')
        program = "/usr/bin/python3", "-B", script, machine.host(1), machine.host(200), callers
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": None}
        load = machine.start("load", *program, **pipes)
        read_line(load)
        time.sleep(WARM_UP_S)

        round_trips(load)
        before = cpu([node]), cpu([engine])
        time.sleep(seconds)
        own, peer = cpu([node]) - before[0], cpu([engine]) - before[1]
        results, size = round_trips(load), memory([node])

    yield "Callers per core of the node", callers * seconds / own
    yield "CPU time of the node, as a ratio to rtpengine's", own / peer
    yield f"{delay} at p50, ms", results["p50"]
    yield f"{delay} at p99, ms", results["p99"]
    yield "Utterances", results["utterances"]
    yield "Utterances with a missing or surplus result", results["mistakes"]
    yield "Memory of the node, MB", size / 1e6


def speech(quick: bool) -> Iterator[tuple[str, float]]:
    return measure(CALLERS, 5 if quick else 30)


if __name__ == "__main__":
    asyncio.run(Load(sys.argv[1], sys.argv[2]).run(int(sys.argv[3])))
