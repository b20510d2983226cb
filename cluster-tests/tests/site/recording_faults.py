"""A recorded bridge, bot call and room meet each fault at each step (docs/media.md).

Every round has new calls and one fault. Each recording must arrive as one file, with every tone
that was spoken and nothing of the pause.
"""

import asyncio
import signal
from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager
from functools import partial

from agent import Agent
from conferences import receives
from hosts import HERE, Node, Site, spooled, until
from leg_audio import CARD, Centre, Obedient, count, seconds_of
from recordings import is_replicated, restart, says
from studio import Engine, Voice, note_of

STEPS = "start", "talk", "pause", "stop", "hangup", "upload"
IDLE, FIRST, DURING, LAST = 400, 500, 600, 700
FRAME_BYTES = 321
# Longer than the gaps that a busy machine leaves in a tone.
TAIL_FRAMES = 75
# A few frames at the edges of a tone are mixed with the next tone.
EDGES_S = 0.1
# The host of a room writes every 0.2 s.
UNWRITTEN_S = 0.25

Fault = Callable[[], AbstractAsyncContextManager[None]]


class Archive(Obedient):
    """An application that can close the connections of uploads."""

    refuses_uploads, refused = False, 0

    def respond(self, head: str, body: bytes) -> bytes:
        if self.refuses_uploads and head.startswith("POST /tape"):
            self.refused += 1
            raise EOFError
        return super().respond(head, body)


@asynccontextmanager
async def killed(centre: Centre, node: Node) -> AsyncIterator[None]:
    centre.studio.kill(node)
    yield
    await restart(centre.site, node)


@asynccontextmanager
async def unplugged(centre: Centre, node: Node) -> AsyncIterator[None]:
    node.away()
    async with killed(centre, node):
        yield


@asynccontextmanager
async def partitioned(centre: Centre, node: Node) -> AsyncIterator[None]:
    """The node loses the other members, but not the engines and the application."""
    site = centre.site
    node.isolate()
    node.lives = False
    if site.holder is node:
        site.move_to(site.living()[0])
    yield

    async def is_down() -> bool:
        return "down" in [row["state"] for row in await site.living()[0].rows("members") or []]

    await until(f"{node.name} is down for the others", is_down)
    node.reconnect()
    node.lives = True
    await site.meet()


@asynccontextmanager
async def engine_fails(
    cause: signal.Signals, centre: Centre, engine: Engine
) -> AsyncIterator[None]:
    """A stopped engine is as silent as one that is unplugged."""
    engine.process.send_signal(cause)
    yield
    engine.kill()
    engine.start()
    await centre.studio.whole()


def latest_tones(site: Site, prefix: str) -> set[int]:
    """Returns the tones at the end of the running nodes' newest copy with this prefix."""
    files = [file for node in site.living() for file in spooled(f"{prefix}*", node.name)]
    newest = max(files, key=lambda file: file.stat().st_mtime, default=None)
    tail = newest.read_bytes()[-TAIL_FRAMES * FRAME_BYTES :] if newest else b""
    frames = (tail[at : at + FRAME_BYTES] for at in range(0, len(tail), FRAME_BYTES))
    return {note_of(0, frame[1:161]) if frame[0] & 1 else 0 for frame in frames}


class Round:
    """Three speakers: one is bridged, one talks to a bot and one is in a room."""

    def __init__(self, centre: Centre, number: int, step: str, fault: Fault) -> None:
        self.centre, self.step, self.fault = centre, step, fault
        self.room = {"name": f"room{number}"}
        self.recovery = AsyncExitStack()

    async def connect(self, desk: Agent) -> None:
        centre = self.centre
        centre.app.events.clear()
        centre.app.recordings.clear()
        dial = {"dial": {"to": f"sip:desk@{HERE}:5070", "join": "caller"}}
        self.speakers: dict[str, Voice] = {
            "bridge": await centre.call(1, dial),
            "bot": await centre.call(2, {"stream": {"url": centre.bot.url}}),
            "room": await centre.call(3, {"conference": self.room}),
        }
        self.listeners: dict[str, Voice] = {
            "bridge": await desk.call_for("desk"),
            "room": await centre.call(0, {"conference": self.room}),
        }
        self.set_tone(IDLE)
        await self.is_heard(IDLE)
        await is_replicated(centre.site)

    def set_tone(self, hz: int) -> None:
        for speaker in self.speakers.values():
            speaker.hz = hz

    async def is_heard(self, hz: int) -> None:
        for listener in self.listeners.values():
            await receives(listener, hz)

    async def is_written(self, hz: int) -> None:
        """Waits until the recordings end with this tone, which is 0 during a pause."""
        keys = [f"call-{self.speakers[kind].key}" for kind in ("bridge", "bot")]

        def has_tone(prefix: str) -> bool:
            tones = latest_tones(self.centre.site, prefix)
            return hz in tones if hz else tones == {0}

        for prefix in *keys, "room-":
            await until(f"{prefix} has {hz} Hz", partial(has_tone, prefix), every=0.2)

    async def say(self, hz: int) -> None:
        await asyncio.gather(*(says(speaker, hz) for speaker in self.speakers.values()))

    async def do(self, bridge: dict, bot: dict, room: dict) -> None:
        commands = enumerate((bridge, bot, room), 1)
        await asyncio.gather(*(self.centre.do(f"u{user}", command) for user, command in commands))

    def record_room(self, is_wanted: bool) -> dict:
        return {"conference": self.room | {"record": is_wanted}}

    async def reach(self, step: str) -> None:
        if step == self.step:
            await self.recovery.enter_async_context(self.fault())

    async def talk(self) -> dict[str, float]:
        """Returns for how long each speaker has sent the tone that spans the step `talk`."""
        before = {kind: speaker.sent for kind, speaker in self.speakers.items()}
        self.set_tone(DURING)
        await self.is_heard(DURING)
        await self.reach("talk")
        await self.say(DURING)
        await self.is_heard(DURING)
        await self.say(DURING)
        self.set_tone(IDLE)
        return {kind: (self.speakers[kind].sent - sent) / 50 for kind, sent in before.items()}

    async def hang_up(self) -> None:
        calls = *self.speakers.values(), self.listeners["room"]
        ending = asyncio.gather(*(call.end() for call in calls))
        await asyncio.sleep(0)
        await self.reach("hangup")
        await ending

    async def record(self) -> dict[str, float]:
        app = self.centre.app
        starts = ({"record": {"name": name}} for name in ("bridge", "bot"))
        await self.do(*starts, self.record_room(True))
        await self.reach("start")
        await self.is_written(IDLE)
        await self.is_heard(IDLE)
        await self.say(FIRST)
        sent = await self.talk()

        await self.is_heard(IDLE)
        await self.do(*[{"pause_recording": {}}] * 3)
        await self.reach("pause")
        await self.is_heard(IDLE)
        await self.is_written(0)
        await self.say(CARD)
        await self.is_heard(IDLE)
        # The recordings continue through the heal of a partition. Other faults last to the end.
        if self.fault.func is partitioned:
            await self.recovery.aclose()
        await self.do(*[{"resume_recording": {}}] * 3)
        self.set_tone(LAST)
        await self.is_written(LAST)
        await self.is_heard(LAST)
        await self.say(LAST)

        app.refuses_uploads, app.refused = self.step == "upload", 0
        if self.step == "stop":
            await self.do(*[{"stop": {"what": "record"}}] * 2, self.record_room(False))
            await self.reach("stop")
            await self.centre.uploads(3)
        await self.hang_up()
        if self.step == "upload":
            await until("the uploads have begun", lambda: app.refused >= 3)
            await self.reach("upload")
            app.refuses_uploads = False
        return sent

    async def check(self, sent: dict[str, float]) -> None:
        await self.centre.uploads(3)
        await self.recovery.aclose()
        await until("the spools are empty", lambda: not spooled())
        uploads = await self.centre.uploads(3)
        lengths = [(name, len(samples)) for name, samples in uploads]
        assert sorted(name for name, _ in uploads) == ["bot", "bridge", self.room["name"]], lengths

        heard = {kind: count(call, DURING) / 50 for kind, call in self.listeners.items()}
        due = sent | {"room": heard["room"] - UNWRITTEN_S}
        if self.fault.func is engine_fails and self.step == "talk":
            due |= {"bridge": heard["bridge"], "bot": 0.5}
        for name, samples in uploads:
            least = {FIRST: 1, DURING: due.get(name, due["room"]), LAST: 1}
            found = {hz: seconds_of(samples, hz) for hz in (*least, CARD)}
            is_whole = all(found[hz] >= seconds - EDGES_S for hz, seconds in least.items())
            assert is_whole and not found[CARD], (name, found, least)


async def play_rounds(site: Site, faults: Callable[[Centre], list[Fault]]) -> None:
    centre = await Centre().open(site, app=Archive(), dead_ms=2_000)
    desk = await centre.studio.phone((HERE, 5070))
    rounds = [(step, fault) for step in STEPS for fault in faults(centre)]
    for number, (step, fault) in enumerate(rounds):
        print(f"round {number}: {fault.args[-1].name} fails at the step {step}")
        site.move_to(site.nodes[0])
        current = Round(centre, number, step, fault)
        await current.connect(desk)
        await current.check(await current.record())


def of_nodes(fault: Callable) -> Callable[[Centre], list[Fault]]:
    return lambda centre: [partial(fault, centre, node) for node in centre.site.nodes]


def of_engines(centre: Centre) -> list[Fault]:
    causes = signal.SIGKILL, signal.SIGSTOP
    engines = centre.studio.engines
    return [partial(engine_fails, cause, centre, engine) for cause in causes for engine in engines]


SCENES = {
    "recording-steps-killed": partial(play_rounds, faults=of_nodes(killed)),
    "recording-steps-unplugged": partial(play_rounds, faults=of_nodes(unplugged)),
    "recording-steps-partitioned": partial(play_rounds, faults=of_nodes(partitioned)),
    "recording-steps-engine": partial(play_rounds, faults=of_engines),
}
