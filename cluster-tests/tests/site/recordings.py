"""Members record calls and rooms without a shared directory (docs/media.md)."""

import asyncio
import shutil
import time
from functools import partial
from pathlib import Path

from conferences import (
    AGENT,
    CALLER,
    COACH,
    ENTRY,
    EXPERT,
    NOTICE,
    event,
    events,
    host_of,
    receives,
)
from hosts import HERE, run, spooled, until
from leg_audio import CARD, Centre, Obedient, room, seconds_of, speak
from streams import SPEECH, Bot
from studio import hum


async def says(call, hz, frames=50):
    """Sends this tone in so many frames, and then the previous one again."""
    before, call.hz, end = call.hz, hz, call.sent + frames
    await until(f"{hz} Hz is sent", lambda: call.sent >= end, every=0.005)
    call.hz = before


def recorders(site, prefix="call-"):
    """Returns the running nodes that have audio in their spools."""

    def has_audio(node):
        return any(file.stat().st_size for file in spooled(f"{prefix}*", node.name))

    return [node for node in site.living() if has_audio(node)]


async def is_replicated(site):
    for node in site.living():
        await until("all calls have replicas", partial(node.command, "safe-to-stop"))


async def restart(site, node):
    run(f"ip link set {node.name} up")
    node.start()
    await site.meet()


async def is_cleaned_up(centre, uploads):
    await until("the spools are empty", lambda: not spooled())
    assert len(centre.app.recordings) == uploads
    await centre.studio.empty()


async def bridge(site):
    """A bridge loses no frame when each node in turn is killed or unplugged, and stays one file
    when its engine fails."""
    centre = await Centre().open(site)
    studio = centre.studio
    desk = await studio.phone((HERE, 5070), hz=AGENT, events=97)
    dial = {"dial": {"to": f"sip:desk@{HERE}:5070", "join": "caller"}}
    caller = await centre.call(CALLER, {"record": {"channels": 2}}, dial)
    agent = await desk.call_for("desk")
    await receives(caller, AGENT)
    await until("two members record", lambda: len(recorders(site)) == 2)
    assert site.metric("app_streams") == 0

    tones = EXPERT, COACH, NOTICE
    for node, hz in zip(site.nodes, tones, strict=True):
        await is_replicated(site)
        speaking = asyncio.create_task(says(caller, hz, 150))
        await receives(agent, hz)
        if hz == COACH:
            run(f"ip link set {node.name} down")
        studio.kill(node)
        await speaking
        await until("both survivors record", partial(are_growing, site.living()))
        await restart(site, node)

    invites = caller.count("INVITE"), agent.count("INVITE")
    studio.busy().kill()
    for call, before in zip((caller, agent), invites, strict=True):
        await call.hears("INVITE", times=before + 1)
    await receives(caller, AGENT)
    await says(agent, ENTRY)
    await caller.end()

    ((_, samples),) = await centre.uploads(1)
    left, right = samples[::2], samples[1::2]
    found = {hz: seconds_of(left, hz) for hz in tones}
    assert all(2.94 <= seconds <= 3.3 for seconds in found.values()), found
    assert seconds_of(right, ENTRY) >= 0.94
    assert not seconds_of(left, ENTRY)
    await is_cleaned_up(centre, 1)


async def are_growing(nodes):
    """Returns whether the spool of each of these nodes grows with a call's audio."""

    def sizes():
        return [sum(file.stat().st_size for file in spooled("call-*", node.name)) for node in nodes]

    before = sizes()
    await asyncio.sleep(1.5)
    return all(now > earlier for now, earlier in zip(sizes(), before, strict=True))


async def bot_and_room(site):
    """A bot's call and a room are one file each, although the room's host stays away."""
    centre = await Centre().open(site)
    talker = await centre.call(NOTICE, {"record": {}}, {"stream": {"url": centre.bot.url}})
    await centre.bot.receives("start")
    await until("the call is recorded", partial(has_on_disk, hum(0, NOTICE)))
    speak(centre.bot, SPEECH, 1)
    await talker.gets(SPEECH)
    caller = await centre.call(CALLER, room(record=True))
    agent = await centre.call(AGENT, room())
    await receives(agent, CALLER)
    await asyncio.gather(says(caller, EXPERT), says(talker, EXPERT))
    await says(caller, CALLER, 25)

    host = await host_of(site, 2)
    await until("two members have the room", lambda: len(recorders(site, "room-")) == 2)
    await is_replicated(site)
    run(f"ip link set {host.name} down")
    centre.studio.kill(host)
    await says(talker, COACH)
    await until("the room has moved", partial(has_moved, site, host))
    await receives(agent, CALLER)
    await says(caller, COACH)
    await says(caller, CALLER, 25)
    for call in (talker, caller, agent):
        await call.end()

    uploads = dict(await centre.uploads(2))
    for name, tones in (("call", (EXPERT, COACH, SPEECH)), ("sales", (EXPERT, COACH))):
        found = {hz: seconds_of(uploads[name], hz) for hz in tones}
        assert all(seconds > 0.8 for seconds in found.values()), (name, found)
    await restart(site, host)
    await is_cleaned_up(centre, 2)


async def changes(site):
    """A recording loses nothing while a distant engine connects the call elsewhere."""
    centre = await Centre().open(site, delay_s=0.01)
    bot, listener = centre.bot, await Bot(8766, "").start()
    desk = await centre.studio.phone((HERE, 5070), hz=AGENT, events=97)
    caller = await centre.call(CALLER, {"record": {"scope": "leg", "channels": 2}})
    do = partial(centre.do, f"u{CALLER}")
    await until("the call is recorded", partial(has_on_disk, hum(0, CALLER)))

    caller.hz, before = EXPERT, caller.sent
    await do({"stream": {"url": bot.url}})
    await bot.receives("media")
    await do({"dial": {"to": f"sip:desk@{HERE}:5070", "join": "caller"}})
    agent = await desk.call_for("desk")
    await receives(agent, EXPERT)
    await do({"stream": {"url": listener.url, "name": "transcript", "listen": "both"}})
    await listener.receives("media")
    await do({"stop": {"what": "stream", "name": "transcript"}})
    await listener.receives("stop")
    await receives(agent, EXPERT)
    caller.hz, sent = CALLER, caller.sent - before
    await receives(agent, CALLER)
    await caller.end()

    ((_, samples),) = await centre.uploads(1)
    found = seconds_of(samples[::2], EXPERT)
    assert found >= sent / 50 - 0.06, (found, sent / 50)
    await is_cleaned_up(centre, 1)


async def has_moved(site, host):
    rooms = await site.living()[-1].rows("conferences") or []
    return [row["member"] for row in rooms] not in ([], [host.name])


def has_on_disk(payload):
    return any(payload[40:120] in file.read_bytes() for file in spooled())


async def privacy(site):
    """Paused and secret audio is in no spool. A restart of all nodes resumes the upload."""
    centre = await Centre().open(site)
    caller = await centre.call(CALLER, {"record": {}})
    do = partial(centre.do, f"u{CALLER}")

    async def is_written(hz):
        caller.hz = hz
        await until(f"{hz} Hz is in a spool", lambda: has_on_disk(hum(0, hz)))

    async def executes(*commands):
        """The prompt follows the commands, so they are in effect once it is received."""
        await do(*commands, {"play": "notice.wav"})
        await caller.gets(NOTICE)
        await do({"stop": {"what": "play"}})
        await receives(caller)

    await is_written(CALLER)
    for start, end, hz in (
        ({"pause_recording": {}}, {"resume_recording": {}}, EXPERT),
        ({"collect": {"secret": True, "first_s": 3600}}, {"stop": {"what": "collect"}}, COACH),
    ):
        await executes(start)
        await says(caller, CARD)
        await says(caller, CALLER, 10)
        await do(end)
        await is_written(hz)
    assert not has_on_disk(hum(0, CARD))

    centre.app.is_away = True
    await caller.end()
    await until(
        "the upload fails", lambda: site.metric('service_errors_total{service="recording"}')
    )
    for node in site.nodes:
        await is_replicated(site)
        await node.leave()
        await restart(site, node)
    centre.app.is_away = False

    ((_, samples),) = await centre.uploads(1)
    found = [hz for hz in (CALLER, EXPERT, COACH, CARD) if seconds_of(samples, hz) > 0.1]
    assert found == [CALLER, EXPERT, COACH], found
    await is_cleaned_up(centre, 1)


async def full_disk(site):
    """A full spool ends the recording with an event and a warning, and the call goes on."""
    for name in ("n1", "n2", "n3"):
        spool = Path(f"callring-recordings-0-{name}")
        run(f"mkdir {spool}; mount -t tmpfs -o size=128k,mode=700 tmpfs {spool}")
    centre = await Centre().open(site)
    caller = await centre.call(CALLER, {"record": {}})

    assert (await event(centre.app, f"u{CALLER}", "recorded"))["why"] == "failed"
    node = site.nodes[0]
    status = run(" ".join(node.on_host) + f" {site.binary} status || true")
    assert "half of the disk" in " ".join(status.split()), status
    await centre.do(f"u{CALLER}", {"play": "notice.wav"})
    await caller.gets(NOTICE)

    ((_, samples),) = await centre.uploads(1)
    assert seconds_of(samples, CALLER) > 3
    assert len(events(centre.app, f"u{CALLER}", "recorded")) == 1
    await caller.end()
    await is_cleaned_up(centre, 1)


class BusyArchive(Obedient):
    """An application that requests a pause of 2 s after the first upload."""

    def __init__(self):
        super().__init__()
        self.posted_at = []

    def status(self, head):
        if not head.startswith("POST /tape"):
            return super().status(head)
        self.posted_at.append(time.monotonic())
        return "200 OK" if self.posted_at[1:] else "503 Busy\r\nRetry-After: 2"


async def late_upload(site):
    """An upload waits for the only member that has the audio of a replacement, and then for
    `Retry-After`."""
    centre = await Centre().open(site, app=BusyArchive())
    caller = await centre.call(CALLER, {"record": {}})
    await until("two members record", lambda: len(recorders(site)) == 2)
    replaced, survivor = recorders(site)

    await is_replicated(site)
    speaking = asyncio.create_task(says(caller, EXPERT, 100))
    centre.studio.kill(replaced)
    await speaking
    await until("both survivors record", partial(are_growing, site.living()))
    await restart(site, replaced)
    await is_replicated(site)
    centre.studio.kill(survivor)
    await caller.end()
    await until(
        "the upload waits", lambda: site.metric('service_errors_total{service="recording"}')
    )
    assert not centre.app.posted_at

    await restart(site, survivor)
    await until("the upload is repeated", lambda: centre.app.posted_at[1:])
    first, second, *_ = centre.app.posted_at
    ((_, samples),) = await centre.uploads(1)
    assert second - first >= 2 and seconds_of(samples, EXPERT) >= 1.94
    await is_cleaned_up(centre, 1)


async def replaced_hosts(site):
    """Each node in turn is stopped, and returns with an empty spool. A room that never starts has a
    file without audio."""
    centre = await Centre().open(site)
    caller = await centre.call(CALLER, {"record": {}})
    waiting = await centre.call(AGENT, room(record=True))
    await until("the call is recorded", partial(has_on_disk, hum(0, CALLER)))
    await waiting.end()
    ((name, samples),) = await centre.uploads(1)
    assert name == "sales" and not samples

    tones = EXPERT, COACH, NOTICE
    for node, hz in zip(site.nodes, tones, strict=True):
        await is_replicated(site)
        await until("two members record", lambda: len(recorders(site)) >= 2)
        if site.holder is node:
            site.move_to(next(other for other in site.nodes if other is not node))
        await says(caller, hz, 25)
        await asyncio.gather(says(caller, hz), node.leave())
        shutil.rmtree(f"callring-recordings-0-{node.name}", ignore_errors=True)
        await restart(site, node)
    await caller.end()

    samples = dict(await centre.uploads(2))["call"]
    found = {hz: seconds_of(samples, hz) for hz in tones}
    assert all(seconds >= 1.4 for seconds in found.values()), found
    await is_cleaned_up(centre, 2)


SCENES = {
    "recording-bridge": bridge,
    "recording-bot-and-room": bot_and_room,
    "recording-changes": changes,
    "recording-privacy": privacy,
    "recording-replaced-hosts": replaced_hosts,
    "recording-late-upload": late_upload,
    "recording-full-disk": full_disk,
}
