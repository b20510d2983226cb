"""What scenes with sound are made of: rtpengines, an application that does as it is told, and phones
that hum a note and know which they hear."""

import asyncio
import hmac
import json
import math
import os
import re
import secrets
import socket
import struct
import time
import wave
from collections import defaultdict
from functools import cache
from itertools import groupby
from pathlib import Path

from agent import Agent, Call, beside
from hosts import HERE, LAST_RELEASE, PASSWORD, VIRTUAL, secret, spawn, until, written
from phones import TESTS, Baresip, Chromium
from slow_relay import relay_slowly

TOP = TESTS.parent.parent
# Packets in a row that count as hearing a note.
ROW = 10
SO_TIMESTAMP, EPOCH = 29, time.time() - time.monotonic()


def samples(count, *notes, start=0):
    return [int(sum(6000 * math.sin(0.1 + math.tau * hz * at / 8000) for hz in notes)) for at in range(start, start + count)]


def sound(file, hz, seconds):
    with wave.open(str(file), "w") as out:
        out.setparams((1, 2, 8000, 0, "NONE", ""))
        out.writeframes(struct.pack("<160h", *samples(160, hz)) * int(50 * seconds))


def share(data, hz, rate=8000):
    """How much of the energy of these samples is at a note: the mean of each 20 ms."""
    size, shares = rate // 50, []
    turns = [complex(math.cos(math.tau * hz * at / rate), math.sin(math.tau * hz * at / rate)) for at in range(size)]
    for start in range(0, len(data) - size + 1, size):
        part = data[start : start + size]
        shares.append(2 * abs(sum(a * b for a, b in zip(part, turns))) ** 2 / size / (sum(a * a for a in part) + 1e6))
    return sum(shares) / max(1, len(shares))


def encoded(sample, law):
    size = abs(sample) + (0 if law else 132)
    segment = max(0, size.bit_length() - 8)
    step = size >> (max(segment, bool(law)) + 3) & 15
    return ((sample < 0) << 7 | segment << 4 | step) ^ (0xD5 if law else 0xFF)


@cache
def hum(law, *notes, start=0):
    return bytes(encoded(one, law) for one in samples(160, *notes, start=start))


LEVELS = {law: {encoded(one, law): one for one in range(-32000, 32000, 4)} for law in (0, 8)}


@cache
def note_of(law, payload):
    data = [LEVELS[law].get(byte, 0) for byte in payload]
    return next((hz for hz in range(300, 1100, 100) if share(data, hz) > 0.9), 0)


class Engine:
    """Started by the command line that docs/media.md prints. The last release also needs `pcaps`."""

    def __init__(self, site, host, pcaps=False):
        self.host, self.dir = host, Path(f"spool-{host}").absolute()
        self.name = host
        self.options = [f"--recording-dir={self.dir}", "--recording-method=pcap"] * pcaps
        site.has(host)
        self.dir.mkdir()
        self.start()

    def start(self, *more):
        line = re.search(r"(?ms)^rtpengine .*?(?=```)", (TOP / "docs/media.md").read_text())[0].replace("\\", "")
        line = line.replace("10.0.0.5", self.host)
        self.process = spawn(self.host, *line.split(), *self.options, *more)

    def publish(self, name):
        """Gives its current address this name in the site's DNS."""
        self.name = name
        Path("names", name).write_text(f"{self.host} {name}\n")

    def kill(self):
        self.process.kill()
        self.process.wait()

    def ask(self, command, **fields):
        with socket.socket(type=socket.SOCK_DGRAM) as way:
            way.settimeout(30)
            fields = {name.replace("_", "-"): value for name, value in fields.items()}
            way.sendto(f"{secrets.token_hex(8)} {json.dumps(dict(command=command, **fields))}".encode(), (self.host, 2223))
            return json.loads(way.recv(65536)[17:])

    def calls(self):
        return self.ask("list", limit=1000)["calls"]


class Studio:
    """Three members at a virtual address, two engines, and the application `menu`."""

    def __init__(self, site):
        self.site, self.ports = site, iter(range(6000, 9000))

    async def open(self, app, sounds, dead_ms=30_000, sweep_s=3600, named=False, users=("alice", "bob"), delay_s=0):
        """A closed port shows a death at once; by default silence is only a busy machine."""
        site = self.site
        os.mkdir("sounds")
        for name, (hz, seconds) in sounds.items():
            sound(f"sounds/{name}.wav", hz, seconds)
        secret("secret", PASSWORD)
        is_upgrade = LAST_RELEASE in site.binary
        self.engines = [Engine(site, f"10.9.0.{number}", is_upgrade) for number in (201, 202)]
        site.app, site.routes = f'kind = "menu", menu = {{ sounds = "sounds", secret_file = "secret", {app} }}', False
        site.tables += f'[[peer]]\nname = "phones"\nsources = ["{HERE}/32", "10.0.0.0/24"]\n'
        if named:
            os.mkdir("names")
            site.records.append(f"hostsdir={Path('names').absolute()}")
            for number, one in enumerate(self.engines):
                one.publish(f"rtp{number}.example.com")
        for one in self.engines:
            port = 2225 if delay_s else 2223
            if delay_s:
                relay_slowly((one.host, port), (one.host, 2223), delay_s)
            site.tables += f'[[media]]\nng = "{one.name}:{port}"\nng_tcp = "{one.name}:2224"\n'
            site.tables += f"dead_ms = {dead_ms}\nsweep_s = {sweep_s}\n"
        if is_upgrade:
            os.symlink(one.dir, "mount")
            site.tables += 'recording_dir = "mount"\n'
        await site.cluster(users)
        await self.whole()
        return self

    async def shows(self, what, is_so):
        async def ask():
            rows = await self.site.living()[-1].rows("media")
            return rows and is_so(rows)

        await until(what, ask)

    async def whole(self):
        await self.shows("all hear the engines", lambda rows: not any(row["unreachable_from"] for row in rows))

    async def empty(self):
        for one in self.engines:
            await until(f"{one.host} has no call", lambda: one.process.poll() is not None or not one.calls())

    def busy(self):
        return max(self.engines, key=lambda one: len(one.calls()))

    def kill(self, node):
        node.kill()
        if self.site.holder is node:
            self.site.move_to(self.site.living()[0])

    async def phone(self, at=None, **manner):
        agent = Agent("bob", doors=lambda: [VIRTUAL])
        agent.new_call = lambda *words: Voice(*words, **manner)
        return await agent.listen(at or (HERE, next(self.ports)))


class Puppet:
    """An application. It answers a call, and then each key, with the next list of `orders` for the user
    that was called, and always asks for one more key."""

    def __init__(self):
        self.orders, self.keys, self.events = defaultdict(list), defaultdict(str), defaultdict(list)
        self.answers, self.recordings, self.is_away, self.secret = {}, {}, False, set()
        self.table = f'url = ["http://{HERE}:9000/"], recordings = "http://{HERE}:9000/tape", allow_plain = true'
        beside(asyncio.start_server(self.serve, HERE, 9000, backlog=1024))

    def answer(self, event):
        user = event["state"] or re.match("sip:([^@]*)", event["uri"])[1]
        self.events[user].append(event)
        self.keys[user, event.get("leg")] += event.get("digits", "")
        do = self.orders[user].pop(0) if event["event"] in ("incoming", "digits") and self.orders[user] else []
        if event["event"] in ("incoming", "digits", "answered"):
            do = [*do, {"collect": {"max": 1, "first_s": 3600, "secret": user in self.secret}}]
        return json.dumps({"state": user, "do": do}).encode()

    def respond(self, head, body):
        field = lambda name: re.search(rf"(?im)^{name}: (.*)\r", head)[1]
        if head.startswith("GET"):
            return Path("sounds" + head.split()[1]).read_bytes()
        when, mac = re.fullmatch(r"t=(\d+), v1=(\w+)", field("callring-signature")).groups()
        assert mac == hmac.new(PASSWORD.encode(), f"{when}.".encode() + body, "sha256").hexdigest()
        name = field("idempotency-key")
        if head.startswith("POST /tape"):
            self.recordings[name] = field("callring-recording"), body
        elif name not in self.answers:
            self.answers[name] = self.answer(json.loads(body))
        return self.answers.get(name, b"")

    def status(self, head):
        return "200 OK"

    async def serve(self, reader, writer):
        try:
            while True:
                head = (await reader.readuntil(b"\r\n\r\n")).decode()
                body = await reader.readexactly(sum(map(int, re.findall(r"(?i)content-length: (\d+)", head))))
                if self.is_away:
                    raise EOFError
                body = self.respond(head, body)
                writer.write(f"HTTP/1.1 {self.status(head)}\r\nContent-Length: {len(body)}\r\n\r\n".encode() + body)
        except (OSError, EOFError, asyncio.CancelledError):
            writer.close()

    async def has(self, user, keys, leg="caller"):
        await until(f"{user} has pressed {keys}", lambda: len(self.keys[user, leg]) >= len(keys))
        assert self.keys[user, leg] == keys, (user, leg, self.keys[user, leg], keys)


class Voice(Call):
    """A call with G.711. Without `events` its keys are tones; `shown` is the address that it names."""

    def __init__(self, *words, hz=0, law=0, events=101, shown=HERE, more=""):
        super().__init__(*words)
        self.hz, self.law, self.events, self.shown, self.more = hz, law, events, shown, more
        self.packets, self.pressed, self.sent, self.stamp, self.source = [], {}, 0, 0, secrets.randbits(32)
        self.sequences = []
        self.mouth, self.socket = asyncio.Lock(), socket.socket(type=socket.SOCK_DGRAM)
        self.socket.setsockopt(socket.SOL_SOCKET, SO_TIMESTAMP, 1)
        # An even port: the one above gets its RTCP.
        self.socket.bind((HERE, next(Voice.PORTS)))
        asyncio.get_running_loop().add_reader(self.socket, self.listen)
        self.humming = beside(self.hums())

    PORTS = iter(range(10_000, 20_000, 2))

    def describe(self, direction, setup=None):
        self.version += 1
        lines = ["v=0", f"o=- 1 {self.version} IN IP4 {HERE}", "s=-", f"c=IN IP4 {self.shown}", "t=0 0"]
        lines += [f"m=audio {self.socket.getsockname()[1]} RTP/AVP {self.law} {self.events or ''}".strip(), f"a={direction}"]
        lines += [f"a=rtpmap:{self.events} telephone-event/8000"] * bool(self.events)
        return "\r\n".join(lines) + "\r\n" + self.more

    def engine(self):
        return re.search(r"c=IN IP4 (\S+)", self.told)[1], int(re.search(r"m=audio (\d+)", self.told)[1])

    def listen(self):
        data, ((_, _, stamp),), _, source = self.socket.recvmsg(2000, 64)
        if data[1] & 127 == self.law:
            # When it came, not when this process found time for it.
            seconds, micros = struct.unpack("ll", stamp)
            self.packets.append((seconds + micros / 1e6 - EPOCH, source, data[12:]))
            self.reorder(*struct.unpack_from("!H4xI", data, 2))
        elif data[1] & 127 == self.events:
            self.pressed[data[4:8]] = data[12]

    def reorder(self, sequence: int, ssrc: int) -> None:
        """Moves the last payload to its place in the RTP sequence, as a jitter buffer does. Arrival times
        stay in order. A busy rtpengine sends the last packet of a prompt after the first of the next."""
        at, packets = len(self.sequences), self.packets
        while at and self.sequences[at - 1][1] == ssrc and 0 < (self.sequences[at - 1][0] - sequence) & 0xFFFF <= ROW:
            before, late = packets[at - 1 : at + 1]
            packets[at - 1 : at + 1] = (before[0], *late[1:]), (late[0], *before[1:])
            at -= 1
        self.sequences.insert(at, (sequence, ssrc))

    def say(self, kind, payload, stamp):
        self.sent += 1
        self.socket.sendto(struct.pack("!BBHII", 128, kind, self.sent & 0xFFFF, stamp, self.source) + payload, self.engine())

    async def frame(self, payload):
        self.say(self.law, payload, self.stamp)
        self.stamp += 160
        await asyncio.sleep(0.019)

    async def hums(self):
        while not self.told:
            await asyncio.sleep(0.05)
        while not self.count("BYE"):
            async with self.mouth:
                await self.frame(hum(self.law, self.hz))
            await asyncio.sleep(0 if self.hz else 1)

    async def press(self, key):
        """Presses one of 1 to 9, and says when it was let go."""
        async with self.mouth:
            if not self.events:
                tones = (697, 770, 852)[(key - 1) // 3], (1209, 1336, 1477)[(key - 1) % 3]
                for at in range(14):
                    await self.frame(hum(self.law, *tones, start=160 * at) if 2 < at < 8 else hum(self.law))
                return time.monotonic()
            await self.frame(hum(self.law, self.hz))
            for at in range(6):
                event = struct.pack("!BBH", key, (at >= 3) << 7 | 10, 160 * min(at + 1, 4))
                self.say(self.events | (at == 0) << 7, event, self.stamp)
                await asyncio.sleep(0.02 * (at < 3))
            self.stamp += 640
            return time.monotonic()

    async def gets(self, hz):
        """Waits until it hears this note and nothing else, from where it was told."""
        least, is_it = len(self.packets) + ROW, lambda one: one[1] == self.engine() and note_of(self.law, one[2]) == hz
        await until(f"{self.theirs} is heard at {hz} Hz", lambda: len(self.packets) >= least and all(map(is_it, self.packets[-ROW:])))

    def notes(self):
        """All that it has heard, in order."""
        return [hz for hz, _ in groupby(filter(None, (note_of(self.law, one[2]) for one in self.packets)))]

    async def quiet(self):
        await until("nothing is heard", lambda: time.monotonic() - self.packets[-1][0] > 0.3)

    async def end(self):
        await self.does("BYE")
        self.humming.cancel()


class Softphone(Baresip):
    """baresip with one codec, over UDP. It answers by itself, and writes down what it hears."""

    ORDERS, by = dict(call="dial", press="sndcode"), "udp"

    async def start(self, user, hz, host=HERE, port=5060, codec="g711", account=""):
        self.port, self.uri = port, f"sip:{user}@{host}:{port}"
        self.dir.mkdir()
        sound(self.dir / "voice.wav", hz, 300)
        audio = dict(audio_source=f"aufile,{self.dir}/voice.wav", ausrc_srate=8000, ausrc_channels=1, audio_player="aubridge,none")
        audio.update(snd_path=self.dir, rtp_ports="30000-32000", opus_complexity=0)
        await self.run(f"<{self.uri}>;regint=0;answermode=auto{account}", (codec, "aubridge", "sndfile", "srtp"), host, **audio)
        return self

    def call(self, user):
        self.order("call", f"sip:{user}@{VIRTUAL}")

    async def gets(self, hz, packets=ROW):
        before = {file: file.stat().st_size for file in self.dir.glob("*-dec.wav")}

        def has(file):
            data = file.read_bytes().ljust(44, b"\1")
            channels, rate = struct.unpack_from("<HI", data, 22)
            size = packets * channels * rate // 25
            is_new = len(data) >= before.get(file, 44) + size
            return is_new and share(memoryview(data[-size:]).cast("h")[::channels], hz, rate) > 0.8

        await until(f"{self.uri} hears {hz} Hz", lambda: any(map(has, self.dir.glob("*-dec.wav"))))


class Browser(Chromium):
    """It has no leave to use a microphone, and so hides its addresses behind names in `.local`."""

    SAYS = dict(Chromium.SAYS, offered="alice: reinvite")
    FLAGS = re.sub(r"--use-fake\S*", "", Chromium.FLAGS) + " --autoplay-policy=no-user-gesture-required"

    async def hums(self, site, hz):
        await self.start(site)
        self.order("hum", hz)
        await self.says("registered")
        return self

    async def gets(self, hz, packets=ROW):
        before = len(written(self.log))
        counts = lambda: re.findall(rf"alice: hears {hz} Hz in (\d+) packets", written(self.log)[before:])
        await until(f"the browser hears {hz} Hz", lambda: sum(map(int, counts()[1:])) >= packets)
