"""Callers that speak with espeak-ng's voice, and the recogniser for their phrases."""

import asyncio
import json
import math
import random
import re
import subprocess
import sys
import time
import wave
from array import array
from collections import deque
from functools import cache
from operator import mul
from pathlib import Path

from agent import Agent
from hosts import HERE, VIRTUAL, secret, spawn, until, written
from studio import Softphone, Voice, encoded, hum

PHRASES = HOURS, MESSAGE, SALES, CALL_BACK, YES = (
    "opening hours",
    "leave a message",
    "sales department",
    "please call me back tomorrow",
    "yes",
)
KEY = "the-key-of-the-speech-server"
# RMS levels: -20 dBFS and -36 dBFS.
SPEECH_LEVEL, NOISE_LEVEL = 3300, 520


def text_of(phrase):
    return f"{phrase.capitalize()}."


@cache
def spoken(phrase):
    """Returns the samples at 8 kHz, without the silence at their ends."""
    wav = subprocess.check_output(["espeak-ng", "-v", "en-us", "-s", "150", "--stdout", phrase])
    wide, step = array("h", wav[44:]), 22_050 / 8000

    @cache
    def low_pass(phase):
        offsets = [tap - 16 - phase + 1e-6 for tap in range(33)]
        return [math.sin(x) / x * (1 + math.cos(math.pi * x / 17)) for x in offsets]

    places = (divmod(at * step, 1) for at in range(int(len(wide) / step)))
    narrow = [
        sum(map(mul, low_pass(round(x, 2)), wide[int(at) : int(at) + 33])) for at, x in places
    ]
    audible = [at for at, sample in enumerate(narrow) if abs(sample) > 200]
    narrow = narrow[audible[0] : audible[-1]]
    gain = SPEECH_LEVEL * math.sqrt(len(narrow)) / math.hypot(*narrow)
    return [max(-28_000, min(28_000, round(gain * sample))) for sample in narrow]


def with_noise(samples, level):
    source = random.Random(1)
    return array("h", (sample + round(source.gauss(0, level)) for sample in samples))


class Recogniser:
    """Runs speech_server.py."""

    BASE = f"http://{HERE}:9200/v1/audio"
    SETTINGS = f'stt_url = "{BASE}/transcriptions", stt_key_file = "speech.key"'

    async def start(self, site):
        # Synthesis during a call would delay its packets.
        for phrase in PHRASES:
            spoken(phrase)
        secret("speech.key", KEY + "\n")
        self.behave(None)
        Path("recogniser.log").unlink(missing_ok=True)
        script = Path(__file__).with_name("speech_server.py")
        command = sys.executable, script, HERE, "9200", KEY, *PHRASES
        self.process = spawn("recogniser", *command, PYTHONPATH=site.libraries / "pocketsphinx")
        await until("the recogniser listens", lambda: "listening" in written("recogniser"))
        return self

    def behave(self, behaviour):
        Path("recogniser.new").write_text(json.dumps(behaviour))
        Path("recogniser.new").replace("recogniser.json")

    def kill(self):
        self.process.kill()
        self.process.wait()

    def requests(self, field="file"):
        found = map(json.loads, re.findall(r"request ({.*})\n", written("recogniser")))
        return [request for request in found if field in request]

    async def receives(self, action, field="file"):
        """Awaits the action, and returns the request that follows."""
        before = len(self.requests(field))
        await action
        return (await until("the server gets a request", lambda: self.requests(field)[before:]))[0]


class Speaker(Voice):
    """A scripted call that sends audio in real time, and silence in between."""

    def __init__(self, *words, **manner):
        super().__init__(*words, **manner)
        self.queued = deque()

    @classmethod
    async def dial(cls, user, door=VIRTUAL, **manner):
        agent = Agent("bob", doors=lambda: [door])
        agent.new_call = lambda *words: cls(*words, **manner)
        await agent.listen((HERE, next(cls.PORTS)))
        return await agent.call(f"sip:{user}@{door}")

    async def hums(self):
        await until("the call is answered", lambda: self.told)
        began = time.monotonic()
        while not self.count("BYE"):
            async with self.mouth:
                payload = self.queued.popleft() if self.queued else hum(self.law)
                self.say(self.law, payload, self.stamp)
                self.stamp += 160
            # After a stall, a longer burst could overflow a socket.
            began = max(began, time.monotonic() - self.stamp / 8000 - 0.2)
            await asyncio.sleep(began + self.stamp / 8000 - time.monotonic())

    async def send(self, samples):
        audio = bytes(encoded(sample, self.law) for sample in samples) + hum(self.law)
        self.queued.extend(audio[at : at + 160] for at in range(0, len(samples), 160))
        await until("the audio is sent", lambda: not self.queued)

    async def speak(self, phrase):
        await self.send(spoken(phrase))

    async def pause(self, seconds):
        await self.send([0] * int(8000 * seconds))


class SpeakingSoftphone(Softphone):
    """baresip, whose microphone is a file with speech and white noise."""

    noise = 0

    def microphone(self, samples, times=1):
        # baresip hangs up at the end of the file.
        background = with_noise([0] * 16_000, self.noise)
        with wave.open(str(self.dir / "next.wav"), "w") as file:
            file.setparams((1, 2, 8000, 0, "NONE", ""))
            file.writeframes(with_noise(samples, self.noise) * times + background * 40)
        return (self.dir / "next.wav").replace(self.dir / "voice.wav")

    def call(self, user):
        self.microphone([])
        super().call(user)

    def samples_sent(self):
        return sum(file.stat().st_size for file in self.dir.glob("*-enc.wav")) // 2

    async def speak(self, phrase, times=1):
        """Returns when the phrase has been sent for the first time."""
        self.order("ausrc", f"aufile,{self.microphone(spoken(phrase), times)}")
        end = self.samples_sent() + len(spoken(phrase)) + 2000
        await until("the phrase is sent", lambda: self.samples_sent() > end)
