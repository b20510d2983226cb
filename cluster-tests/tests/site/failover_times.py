"""Measures the gaps that callers see when the virtual IP's holder fails.

The times are printed, and never decide the result.
"""

import asyncio
import os
import random
import signal
import socket
import struct
import time
from collections import defaultdict
from itertools import count, pairwise
from statistics import median

from agent import beside, text
from conferences import AGENT, CALLER, all_receive, chord, each_other, open_studio
from hosts import HERE, VIRTUAL, until
from streams import Bot
from studio import EPOCH, SO_TIMESTAMP
from vip_hosts import VipHosts, plug_in, unplug

FAULTS = "killed", "stopped", "unplugged", "paused", "cut off"
BOT_CALLS, ROOMS = 3, 4
PING_INTERVAL_S, PING_PORT = 0.02, 5090
# A later gap, as from a second takeover, is included if it begins within this time of the fault.
OBSERVATION_S = 6


class Trunk:
    """Sends OPTIONS to the virtual IP, and records when each 200 arrives."""

    def __init__(self):
        self.responses = []
        self.socket = socket.socket(type=socket.SOCK_DGRAM)
        self.socket.setsockopt(socket.SOL_SOCKET, SO_TIMESTAMP, 1)
        self.socket.bind((HERE, PING_PORT))
        asyncio.get_running_loop().add_reader(self.socket, self.receive)
        beside(self.ping())

    def receive(self):
        data, ((_, _, stamp),), _, _ = self.socket.recvmsg(2000, 64)
        if data.startswith(b"SIP/2.0 200"):
            seconds, micros = struct.unpack("ll", stamp)
            self.responses.append(seconds + micros / 1e6 - EPOCH)

    async def ping(self):
        for number in count():
            lines = [
                f"OPTIONS sip:{VIRTUAL} SIP/2.0",
                f"Via: SIP/2.0/UDP {HERE}:{PING_PORT};branch=z9hG4bK{number}",
                f"From: <sip:trunk@{HERE}>;tag=t",
                f"To: <sip:{VIRTUAL}>",
                f"Call-ID: ping{number}",
                "CSeq: 1 OPTIONS",
                "Max-Forwards: 70",
            ]
            self.socket.sendto(text(lines), (VIRTUAL, 5060))
            await asyncio.sleep(PING_INTERVAL_S)


def longest_gap(times, start, end):
    inside = [at for at in times if start < at < end]
    return max(later - earlier for earlier, later in pairwise([start, *inside, end]))


class Benchmark:
    async def start(self, site):
        self.vip, self.numbers = VipHosts(site), count()
        self.bot = await Bot(8765).start()
        self.app, self.studio = await open_studio(site)
        await self.vip.start_all()
        self.trunk = Trunk()
        return self

    async def call(self, hz, command):
        user = f"u{next(self.numbers)}"
        self.app.orders[user].append([command])
        return await (await self.studio.phone(hz=hz)).call(f"sip:{user}@{VIRTUAL}")

    async def place_calls(self):
        """Returns the tones that each call should receive."""
        expected = {}
        for _ in range(BOT_CALLS):
            expected[await self.call(CALLER, {"stream": {"url": self.bot.url}})] = [CALLER]
        for _ in range(ROOMS):
            room = {"conference": {"name": f"room{next(self.numbers)}"}}
            expected |= each_other(await self.call(CALLER, room), await self.call(AGENT, room))
        await all_receive(expected)
        return expected

    async def measure(self, fault):
        """Returns the seconds without signalling and without audio."""
        vip, expected = self.vip, await self.place_calls()
        holder, acquisitions = await vip.settled(), vip.acquisitions()
        await until("the calls have replicas", lambda: holder.command("safe-to-stop"))
        # The fault falls at any point between two advertisements.
        await asyncio.sleep(1 + random.random())

        inject(fault, holder)
        start = time.monotonic()
        successor = await vip.successor(holder)
        # A node that is cut off responds to OPTIONS until it steps aside, but completes no call.
        served_from = time.monotonic() - PING_INTERVAL_S if fault == "cut off" else start
        await asyncio.sleep(start + OBSERVATION_S - time.monotonic())
        await all_receive(expected)
        end = time.monotonic()

        signalling = longest_gap(
            (at for at in self.trunk.responses if at > served_from), start, end
        )
        for call in expected:
            await call.end()
        audio = max(longest_gap(arrivals(call, hz), start, end) for call, (hz,) in expected.items())

        await repair(fault, holder)
        assert await vip.settled() is successor, f"the address has left {successor.name}"
        assert vip.acquisitions() == acquisitions + 1, "the address has moved more than once"
        return signalling, audio


def arrivals(call, hz):
    return (at for at, _, payload in call.packets if hz in chord(call.law, payload))


def inject(fault, node):
    match fault:
        case "killed":
            node.process.kill()
        case "stopped":
            node.process.terminate()
        case "unplugged":
            unplug(node)
        case "paused":
            node.freeze()
        case "cut off":
            node.isolate()


async def repair(fault, node):
    match fault:
        case "killed" | "stopped":
            await until(f"{node.name} has exited", lambda: node.process.poll() is not None)
            node.start()
        case "unplugged":
            plug_in(node)
        case "paused":
            node.process.send_signal(signal.SIGCONT)
        case "cut off":
            node.reconnect()


def summary(times):
    return f"{median(times):.2f} ({min(times):.2f}-{max(times):.2f})"


async def failover_times(site):
    rounds = os.environ.get("FAILOVER_ROUNDS", "1")
    assert rounds.isdigit() and int(rounds) > 0, "FAILOVER_ROUNDS must be a positive number"
    benchmark, results = await Benchmark().start(site), defaultdict(list)
    for fault in FAULTS * int(rounds):
        signalling, audio = await benchmark.measure(fault)
        print(f"{fault}: {signalling:.2f} s without signalling, {audio:.2f} s without audio")
        results[fault].append((signalling, audio))

    print(f"\nMedian and range of {rounds}, in seconds:\n")
    print("| The holder is | No signalling | No audio from a bot or room |\n|---|---|---|")
    for fault, pairs in results.items():
        signalling, audio = zip(*pairs, strict=True)
        print(f"| {fault} | {summary(signalling)} | {summary(audio)} |")


SCENES = {"full-failover-times": failover_times}
