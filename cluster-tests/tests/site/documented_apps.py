"""Runs the programs of docs/applications.md as they are printed, and kills the
application, the call's node and its media engine during their calls."""

import asyncio
import json
import re
import sys
import wave
from functools import partial
from pathlib import Path
from urllib.parse import unquote_plus

from hosts import HERE, VIRTUAL, run, spawn, spooled_bytes, until, written
from studio import TOP, Studio, share, sound

# The speech server returns a tone (Hz, seconds) for the text with each of these words. A long one
# plays until a digit interrupts it.
SPEECH = {
    "message": (400, 1),
    "connecting": (400, 2),
    "appointment": (400, 200),
    "rate": (800, 200),
    "Goodbye": (900, 1),
}
HOLD, CALLER, AGENT, EXPERT = 300, 500, 600, 700


def programs(heading):
    """Returns the Python programs in one section of the page, with the addresses of this site."""
    page = (TOP / "docs/applications.md").read_text()
    section = page.split(f"\n### {heading}\n")[1].split("\n##")[0]
    section = section.replace("bob@dev.test", "bob@10.0.0.20")
    section = section.replace("carol@dev.test", "carol@10.0.0.21")
    return re.findall(r"```python\n(.*?)```", section, re.S)


async def serve_speech(words, reader, writer):
    head = (await reader.readuntil(b"\r\n\r\n")).decode()
    body = await reader.readexactly(sum(map(int, re.findall(r"(?i)content-length: (\d+)", head))))
    text = unquote_plus(head.splitlines()[0]) + body.decode()
    [word] = [word for word in words if word in text]
    audio = Path(f"sounds/{word}.wav").read_bytes()
    writer.write(b"HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Type: audio/wav\r\n")
    writer.write(b"Content-Length: %d\r\n\r\n%b" % (len(audio), audio))
    await writer.drain()
    writer.close()


class Deployment:
    """Three nodes, each with its own instance of the application, and two engines."""

    def __init__(
        self, site, is_thorough, speech=SPEECH, archive="http://127.0.0.1:9000/recordings"
    ):
        self.speech, self.archive, self.arguments = speech, archive, ()
        self.site, self.is_thorough, self.applications = site, is_thorough, []
        self.dead_nodes, self.dead_engines = [], []

    async def start(self, heading):
        return await self.run(programs(heading)[0])

    async def run(self, program, *arguments, more=""):
        Path("application.py").write_text(program)
        self.arguments = arguments
        self.site.has("10.0.0.20", "10.0.0.21")
        self.site.api = 'listen = "127.0.0.1:8443"'
        await asyncio.start_server(partial(serve_speech, self.speech), HERE, 9100)
        settings = f"""url = ["http://127.0.0.1:9000/"], tts_url = "http://{HERE}:9100/", \
            allow_plain = true, hold = "hold.wav", patience_s = 120{more}"""
        if self.archive:
            settings += f', recordings = "{self.archive}"'
        self.studio = await Studio(self.site).open(settings, self.speech)
        sound("sounds/hold.wav", HOLD, 10)
        await self.start_application()
        return self

    def python(self, log, node, *arguments):
        command = [*node.on_host, sys.executable, "-B", *arguments]
        return spawn(log, *command, PYTHONPATH=TOP / "clients/python", no_proxy="127.0.0.1")

    async def output(self, program):
        """Runs a program on the host of a live node, and returns what it prints."""
        Path("client.log").unlink(missing_ok=True)
        process = self.python("client", self.site.living()[-1], "-c", program)
        await until("the client exits", lambda: process.poll() is not None)
        assert process.returncode == 0, written("client")
        return written("client").strip()

    async def start_application(self):
        nodes = self.site.nodes
        self.applications = [
            self.python("application", one, "application.py", *self.arguments) for one in nodes
        ]
        for node in nodes:
            sockets = partial(run, " ".join(node.on_host) + " ss -ltn")
            await until("the application listens", lambda sockets=sockets: ":9000" in sockets())

    def kill_application(self):
        for process in self.applications:
            process.kill()
            process.wait()

    async def restore(self):
        """Restarts the nodes and engines that were killed, and waits for the call's replicas."""
        while self.dead_nodes or self.dead_engines:
            (self.dead_nodes or self.dead_engines).pop().start()
        await self.site.meet()
        await self.studio.whole()
        await until("the call is replicated", lambda: self.site.holder.command("safe-to-stop"))

    async def kill(self, victims, phones):
        """Kills these at once, restarts the application, and waits until the phones have moved."""
        await self.restore()
        *_, call = await self.site.holder.rows("calls")
        engine = next(one for one in self.studio.engines if one.host == phones[0].engine()[0])
        if "application" in victims:
            self.kill_application()
        if "node" in victims:
            self.dead_nodes = [node for node in self.site.nodes if node.name == call["owner"]]
            self.studio.kill(*self.dead_nodes)
        if "engine" in victims:
            self.dead_engines = [engine]
            engine.kill()
            await until("all move", lambda: all(one.engine()[0] != engine.host for one in phones))
        if "application" in victims:
            await self.start_application()

    async def survives(self, check, *phones):
        """Runs `check` before and after each fault."""
        victims = ["application", "node", "engine"]
        await check()
        for fault in [[one] for one in victims] * self.is_thorough + [victims]:
            await self.kill(fault, phones)
            await check()

    async def while_application_is_down(self, action):
        self.kill_application()
        await action
        await self.start_application()

    async def rest(self):
        """After the failure of a second node, only that has the audio of the first failover. The
        upload of a recording then waits for it (SIP.md S12.2)."""
        while self.is_thorough and self.dead_nodes:
            self.dead_nodes.pop().start()
            await self.site.meet()
        await self.site.rest()

    async def finish(self, phone):
        await phone.hears("BYE")
        assert phone.notes()[-1] == SPEECH["Goodbye"][0], phone.notes()
        await self.rest()
        await self.studio.empty()
        assert "Traceback" not in written("application"), written("application")


def results():
    """Returns the results that the application has printed, once per event."""
    lines = re.findall(r"(?m)^([0-9a-f]{32}) (.*)$", written("application"))
    return list(dict(lines).values())


async def hear(*pairs):
    await asyncio.gather(*(phone.gets(hz) for phone, hz in pairs))


async def voicemail(site, is_thorough):
    deployment = await Deployment(site, is_thorough).start("Voicemail")
    studio = deployment.studio
    desk = await studio.phone(("10.0.0.20", 5060))
    desk.objection = lambda request: (486,)
    caller = await (await studio.phone(hz=CALLER)).call(f"sip:menu@{VIRTUAL}")
    await caller.gets(400)

    async def is_recorded():
        """Waits until another two seconds of audio are spooled."""
        goal = await until("the recording starts", spooled_bytes) + 100 * 321
        await until("the recording grows", lambda: spooled_bytes() > goal)

    await deployment.survives(is_recorded, caller)
    assert not caller.count("BYE") and not list(Path().glob("messages/*"))
    caller.hz = 0
    await deployment.finish(caller)
    [message] = Path().glob("messages/*.wav")
    with wave.open(str(message)) as audio:
        samples = memoryview(audio.readframes(10**7)).cast("h")
    # Each check has waited for two seconds of audio.
    checks = 2 + 3 * is_thorough
    assert share(samples, CALLER) * len(samples) / 8000 > checks, "it lacks the caller's voice"


async def warm_transfer(site, is_thorough):
    deployment = await Deployment(site, is_thorough).start("Warm transfer")
    studio = deployment.studio
    agents = await studio.phone(("10.0.0.20", 5060), hz=AGENT)
    experts = await studio.phone(("10.0.0.21", 5060), hz=EXPERT)
    caller = await (await studio.phone(hz=CALLER)).call(f"sip:menu@{VIRTUAL}")
    agent = await agents.call_for("bob")
    await hear((caller, AGENT), (agent, CALLER))
    assert caller.notes()[0] == 400, "the announcement comes first"

    await deployment.while_application_is_down(agent.press(1))
    expert = await experts.call_for("carol")
    consulting = partial(hear, (caller, HOLD), (agent, EXPERT), (expert, AGENT))
    await deployment.survives(consulting, caller, agent, expert)

    await deployment.while_application_is_down(agent.end())
    await deployment.survives(partial(hear, (caller, EXPERT), (expert, CALLER)), caller, expert)
    await expert.end()
    await caller.gets(800)
    await caller.press(5)
    await deployment.finish(caller)
    assert results() == ["rating 5"]


async def reminder(site, is_thorough):
    deployment = await Deployment(site, is_thorough).start("Spoken reminder")
    patients = await deployment.studio.phone(("10.0.0.20", 5060), hz=CALLER)
    start = programs("Spoken reminder")[1]
    key = await deployment.output(start)
    patient = await patients.call_for("bob")
    assert patient.theirs.startswith('"Dental Clinic" <'), patient.theirs
    read = f"""import callring, json
print(json.dumps(callring.Api("http://127.0.0.1:8443").get_call("{key}")))"""

    async def is_reminded():
        await patient.gets(400)
        status = json.loads(await deployment.output(read))
        assert (status["legs"], status["state"]["extension"]) == ({"callee": "up"}, "42"), status

    await deployment.survives(is_reminded, patient)
    assert list(patient.pressed.values()) == [4, 2]
    assert await deployment.output(start) == key
    await deployment.while_application_is_down(patient.press(1))
    await deployment.finish(patient)
    assert results() == ["confirmed"] and len(patients.calls) == 1


SCENES = {
    "docs-voicemail": partial(voicemail, is_thorough=False),
    "full-docs-voicemail": partial(voicemail, is_thorough=True),
    "full-docs-warm-transfer": partial(warm_transfer, is_thorough=True),
    "full-docs-reminder": partial(reminder, is_thorough=True),
}
