"""Bots, rooms, prompts, listeners and recordings on one leg (docs/applications.md)."""

import asyncio
import json
from base64 import b64decode, b64encode
from functools import partial
from pathlib import Path

from conferences import (
    AGENT,
    CALLER,
    COACH,
    ENTRY,
    EXPERT,
    HOLD,
    NOTICE,
    all_receive,
    chord,
    each_other,
    event,
    events,
    heard,
    notes_in,
    receives,
    recorded_notes,
    rooms,
)
from hosts import HERE, run, spooled, until
from streams import PATIENT, SPEECH, Bot, no_streams, place_call
from studio import LEVELS, ROW, Puppet, Softphone, Studio, hum, share

# The tone that stands for a card number, and that of `tone:ringing`.
CARD, RINGBACK = 1000, 425
SOUNDS = {"hold": (HOLD, 5), "notice": (NOTICE, 1), "card": (CARD, 1)}


class Obedient(Puppet):
    """An application that also executes the commands in the body of a signal."""

    def answer(self, event):
        response = json.loads(super().answer(event))
        if event["event"] == "signal":
            response["do"] = event["body"]
        return json.dumps(response).encode()


class Centre:
    """A cluster with two engines, that application and a bot."""

    async def open(self, site, path="", app=None, **options):
        self.site, self.app, self.bot = site, app or Obedient(), await Bot(8765, path).start()
        settings = f"{self.app.table}, {PATIENT}"
        self.studio = await Studio(site).open(settings, SOUNDS, **options)
        return self

    async def call(self, hz, *commands):
        self.app.orders[f"u{hz}"].append(list(commands))
        call = await (await self.studio.phone(hz=hz)).call(f"sip:u{hz}@example.com")
        call.key = (await event(self.app, f"u{hz}", "incoming"))["call"]
        return call

    async def do(self, user, *commands):
        """Returns once the application has responded with these commands."""
        key = (await event(self.app, user, "incoming"))["call"]
        before = len(events(self.app, user, "signal"))
        await self.site.living()[-1].command("signal", key, json.dumps(commands))
        await until("the signal arrives", lambda: len(events(self.app, user, "signal")) > before)

    async def uploads(self, count):
        """Returns the samples of each upload, with its name."""
        await until(f"{count} uploads", lambda: len(self.app.recordings) >= count)
        uploads = self.app.recordings.values()
        return [(name, memoryview(wav[44:]).cast("h")) for name, wav in uploads]


def room(**options):
    return {"conference": {"name": "sales", **options}}


def speak(bot, hz, seconds):
    payload = b64encode(hum(0, hz) * 50).decode()
    for _ in range(seconds):
        bot.send({"event": "media", "media": {"payload": payload}})


def seconds_of(samples, hz, threshold=0.1):
    """Returns the duration of the frames in which this tone has more than that share of the energy.

    Silence is removed first. On a busy machine a sender falls behind its timestamps, and the
    recording then has gaps of whole milliseconds between its packets, which would lengthen the
    tone. A single zero stays, because two tones can cancel each other there."""
    milliseconds = (samples[at : at + 8] for at in range(0, len(samples), 8))
    sound = [sample for part in milliseconds if any(part) for sample in part]
    frames = range(0, len(sound) - 159, 160)
    return sum(share(sound[at : at + 160], hz) > threshold for at in frames) / 50


def count(call, hz):
    return sum(hz in chord(call.law, packet[2]) for packet in call.packets)


async def bot_gets(bot, track, *notes):
    """Waits until the newest frames of this track have exactly these notes."""

    def frames():
        media = [message["media"] for message in bot.messages("media")]
        return [frame["payload"] for frame in media if frame["track"] == track]

    def has_notes():
        latest = frames()[before:][-ROW:]
        return [chord(0, b64decode(payload)) for payload in latest] == [{*notes}] * ROW

    before = len(frames())
    await until(f"{bot.log} gets {notes} on {track}", has_notes, every=0.3)


async def phone_gets(phone, *notes):
    def latest():
        return [recorded_notes(file) for file in phone.dir.glob("*-dec.wav")]

    def has_notes():
        return any(found == {*notes} and at > before + 1 for found, at in latest())

    before = max((at for _, at in await until("the phone has audio", latest)))
    await until(f"{phone.uri} gets {notes}", has_notes, every=0.2)


async def handover(site, kills):
    """A bot takes a call, brings in a person and leaves. A transcript and a recording with a paused
    part run throughout. With `kills`, the hosts of the streams and the room die after each step."""
    centre = await Centre().open(site)
    app, bot, studio = centre.app, centre.bot, centre.studio
    transcriber = await Bot(8766, "").start()
    caller = await Softphone(1).start("caller", CALLER, port=5110)
    agent = await Softphone(2).start("agent", AGENT, port=5120)

    async def hosts():
        calls = await site.living()[-1].rows("calls") or []
        return sorted({stream["member"] for row in calls for stream in row.get("streams", [])})

    async def check(to_caller, to_bot=None):
        if SPEECH in to_caller:
            await bot_gets(bot, "inbound", *to_bot)
            speak(bot, SPEECH, 60)
        await phone_gets(caller, *to_caller)
        await bot_gets(transcriber, "inbound", CALLER)
        await bot_gets(transcriber, "outbound", *to_caller)

    async def step(to_caller, to_bot=None):
        await check(to_caller, to_bot)
        for name in await hosts() if kills else []:
            host = next(node for node in site.nodes if node.name == name)
            await until("all calls have replicas", partial(host.command, "safe-to-stop"))
            studio.kill(host)
            await until("the streams have moved", partial(have_left, name))
            await check(to_caller, to_bot)
            host.start()
            await site.meet()

    async def have_left(name):
        found = await hosts()
        return found and name not in found

    record = {"name": "all", "scope": "leg", "channels": 2, "prompts": True}
    app.orders["shop"].append(
        [
            {"record": record},
            {"stream": {"url": transcriber.url, "name": "transcript", "listen": "both"}},
            {"play": "notice.wav"},
            {"stream": {"url": bot.url}},
        ]
    )
    caller.call("shop")
    await step([SPEECH], [CALLER])

    dial = {"dial": {"to": agent.uri, "as": "agent"}}
    await centre.do("shop", room(bot={"url": bot.url}), dial, {**room(), "leg": "agent"})
    await step([SPEECH, AGENT], [CALLER, AGENT])
    await phone_gets(agent, CALLER, SPEECH)

    await centre.do("shop", {"pause_recording": {}})
    await step([SPEECH, AGENT], [CALLER, AGENT])
    bot.send({"event": "clear"})
    speak(bot, CARD, 60)
    await phone_gets(caller, CARD, AGENT)

    await centre.do("shop", {**room(bot=None), "leg": "agent"})
    await step([AGENT])
    await centre.do("shop", {"resume_recording": {}})
    await step([AGENT])
    await phone_gets(agent, CALLER)

    await centre.do("shop", {"hangup": {}})
    ((name, samples),) = await centre.uploads(1)
    left, right = samples[::2], samples[1::2]
    last = [notes_in(channel[-8000:]) for channel in (left, right)]
    assert name == "all" and last == [{CALLER}, {AGENT}], last
    seconds = {hz: seconds_of(right, hz) for hz in (NOTICE, SPEECH)}
    assert seconds[NOTICE] > 0.8 and seconds[SPEECH] > 1, seconds
    # A frame in which the bot's tone starts or ends has a little of the card's frequency too.
    frames = [right[at : at + 160] for at in range(0, len(right) - 160, 160)]
    assert not any(share(frame, CARD) > max(0.1, share(frame, SPEECH)) for frame in frames)

    await no_streams(site)
    ends = [(end.get("name"), end["why"]) for end in events(app, "shop", "streamed")]
    assert ends == [(None, "stopped"), ("transcript", "left")], ends
    for listener in (bot, transcriber):
        starts = [message["start"]["customParameters"] for message in listener.messages("start")]
        assert all("callring_resumed" in start for start in starts[1:]), starts
        assert (len(starts) > 1) == kills and len(listener.messages("stop")) == 1, starts


async def listeners(site):
    """Two listeners and a recording of the call continue from a bot to a room and to a bridge."""
    centre = await Centre().open(site)
    bot, studio = centre.bot, centre.studio
    inbound, both = await Bot(8766, "").start(), await Bot(8767, "").start()
    desk = await studio.phone((HERE, 5070), hz=AGENT, events=97)
    caller = await centre.call(
        CALLER,
        {"record": {"scope": "call"}},
        {"stream": {"url": inbound.url, "name": "a", "listen": "inbound"}},
        {"stream": {"url": both.url, "name": "b", "listen": "both"}},
    )
    do = partial(centre.do, f"u{CALLER}")

    async def check(*to_caller):
        await receives(caller, *to_caller)
        await bot_gets(inbound, "inbound", CALLER)
        await bot_gets(both, "outbound", *to_caller)

    # Without a source, the caller gets silence.
    await check()
    await do({"stream": {"url": bot.url}})
    await bot.receives("start")
    speak(bot, SPEECH, 120)
    await check(SPEECH)

    await do(room(bot={"url": bot.url}))
    await event(centre.app, f"u{CALLER}", "conference_started")
    await check(SPEECH)
    studio.busy().kill()
    await caller.hears("INVITE")
    await check(SPEECH)
    await do({"stream": {"url": bot.url}})
    await event(centre.app, f"u{CALLER}", "conference_left")
    await check(SPEECH)

    await do({"dial": {"to": f"sip:desk@{HERE}:5070", "join": "caller"}})
    await check(AGENT)
    await do({"stop": {"what": "stream", "name": "a"}})
    await inbound.receives("stop")
    await asyncio.gather(bot_gets(both, "outbound", AGENT), receives(caller, AGENT))
    await receives(await desk.call_for("desk"), CALLER)

    await caller.end()
    assert [len(listener.messages("start")) for listener in (bot, inbound, both)] == [1, 1, 1]
    # The room's bot is recorded once, so a frame has at most two tones of 6,000. Each source is
    # placed by its first packet's arrival, and can overlap the next at each of the four changes.
    ((_, samples),) = await centre.uploads(1)
    loud = [at for at in range(0, len(samples), 160) if max(samples[at : at + 160]) > 15_000]
    assert len(loud) <= 4 * 3, loud
    await no_streams(site)
    await studio.empty()


async def room_recording(site):
    """A room's recording is paused and stopped, also across the death of its host."""
    centre = await Centre().open(site)
    caller = await centre.call(CALLER, room(record=True))
    agent = await centre.call(AGENT, room(record=False))
    await all_receive(each_other(caller, agent))

    async def shows(**wanted):
        async def matches():
            found = await rooms(site.living()[-1])
            return len(found) == 1 and found[0].items() >= {"size": 2, **wanted}.items() and found

        return (await until(f"the room has {wanted}", matches))[0]

    async def says(hz):
        caller.hz, before = hz, count(agent, hz)
        await until(f"the agent gets {hz} Hz", lambda: count(agent, hz) > before + 50)
        caller.hz = CALLER
        await receives(agent, CALLER)

    await says(EXPERT)
    await centre.do(f"u{AGENT}", {"pause_recording": {}})
    name = (await shows(recording_paused=True))["member"]
    await says(CARD)
    host = next(node for node in site.nodes if node.name == name)
    await until("all calls have replicas", partial(host.command, "safe-to-stop"))
    centre.studio.kill(host)
    await says(CARD)

    await shows(recording_paused=True)
    await site.living()[0].command("conferences", "sales", "resume-recording")
    await shows(recording_paused=False)
    await says(COACH)
    await centre.do(f"u{CALLER}", room(record=False))
    ((_, first),) = await centre.uploads(1)
    await says(CARD)

    await centre.do(f"u{CALLER}", room(record=True))
    await shows(recorded=True)
    await says(NOTICE)
    await asyncio.gather(caller.end(), agent.end())
    _, (_, second) = await centre.uploads(2)
    spoken = (EXPERT, COACH, NOTICE, CARD)
    found = [[hz for hz in spoken if seconds_of(part, hz) > 0.1] for part in (first, second)]
    assert found == [[EXPERT, COACH], [NOTICE]], found


async def recording_edges(site):
    """Recordings that are requested before the answer have audio, and the pauses at their ends. A
    bot that has followed its leg can end its stream."""
    centre = await Centre().open(site)
    await centre.studio.phone((HERE, 5070), hz=AGENT)
    caller = await centre.call(CALLER, {"stream": {"url": centre.bot.url}})
    await centre.bot.receives("start")
    do, pause = partial(centre.do, f"u{CALLER}"), {"pause_recording": {}}

    async def lasts_2_s():
        least = len(caller.packets) + 100
        await until("2 s pass", lambda: len(caller.packets) > least)

    await do(
        room(bot={"url": centre.bot.url}, record=True),
        {"dial": {"to": f"sip:desk@{HERE}:5070", "as": "desk"}},
        {**room(), "leg": "desk"},
        {"record": {"name": "desk", "scope": "leg"}, "leg": "desk"},
        pause,
    )
    await receives(caller, AGENT)
    for command in ({"resume_recording": {}}, pause):
        await lasts_2_s()
        await do(command)
    await lasts_2_s()

    centre.bot.send(1000)
    assert (await event(centre.app, f"u{CALLER}", "streamed"))["why"] == "closed"
    await do({"hangup": {}, "leg": "desk"}, {"hangup": {}})
    for name, samples in await centre.uploads(2):
        ends = [notes_in(part) for part in (samples[:8000], samples[-8000:])]
        assert ends == [set(), set()] and seconds_of(samples, AGENT) > 0.5, (name, ends)


async def coaching(site):
    """The tone, the prompt and the bot of a coach reach only the coached leg."""
    centre = await Centre().open(site)
    caller, agent = await centre.call(CALLER, room()), await centre.call(AGENT, room())
    await all_receive(each_other(caller, agent))

    target, bot = {"call": agent.key, "leg": "caller"}, {"url": centre.bot.url}
    coach = await centre.call(COACH, room(coach=target, tone=True, play="notice.wav", bot=bot))
    await until("the agent gets the prompt", lambda: {ENTRY, NOTICE} <= heard(agent))
    await centre.bot.receives("start")
    speak(centre.bot, SPEECH, 60)
    await all_receive({agent: [CALLER, COACH, SPEECH], coach: [CALLER, AGENT, SPEECH]})

    await centre.do(f"u{CALLER}", room(bot=None))
    assert (await event(centre.app, f"u{COACH}", "streamed"))["why"] == "stopped"
    await coach.end()
    await all_receive(each_other(caller, agent))
    assert heard(caller) == {AGENT}, heard(caller)


async def dialling(site):
    """A room gets the ringback and the early media of a dialled menu, and sends it digits."""
    centre = await Centre().open(site)
    bank = await centre.studio.phone((HERE, 5070), hz=EXPERT)
    bank.answers = False
    caller = await centre.call(CALLER, room(end_on_exit=True))
    agent = await centre.call(AGENT, room(pass_digits=True))

    async def dial(leg):
        command = {"to": f"sip:{leg}@{HERE}:5070", "as": leg, "early_media": True}
        await centre.do(f"u{AGENT}", {"dial": command}, {**room(pass_digits=True), "leg": leg})
        return await bank.call_for(leg)

    def has_ringback():
        frames = [[LEVELS[0].get(byte, 0) for byte in packet[2]] for packet in agent.packets[-50:]]
        return sum(share(frame, RINGBACK) > 0.1 for frame in frames) > ROW

    caller.hz = 0
    menu = await dial("menu")
    await until("the agent gets ringback", has_ringback, every=0.3)
    caller.hz, invite = CALLER, menu.heard[0]
    menu.told = invite.body
    bank.reply(invite, 183, body=menu.describe("sendrecv"))
    await all_receive({caller: [AGENT, EXPERT], agent: [CALLER, EXPERT]})
    assert not heard(menu) and (await rooms(site.nodes[0]))[0]["size"] == 2

    menu.accept(invite)
    await all_receive(each_other(caller, agent, menu))
    await caller.press(1)
    await agent.press(2)
    await until("the menu gets the digit", lambda: menu.pressed)
    await all_receive(each_other(caller, agent, menu))
    assert [*menu.pressed.values()] == [2] and not caller.pressed, menu.pressed

    expert = await dial("expert")
    await caller.end()
    await expert.hears("CANCEL")
    await no_streams(site)


async def bot_pauses(site):
    """A hold leaves no delay, and a mark follows its audio although the only engine fails."""
    centre = await Centre().open(site, "echo")
    echo, reader, studio = centre.bot, await Bot(8766, "").start(), centre.studio
    caller = await centre.call(CALLER, {"stream": {"url": echo.url}})
    await caller.gets(CALLER)

    caller.hz = 0
    await receives(caller)
    await caller.does("INVITE", "sendonly")
    least = len(echo.messages("media")) + 500
    await until("the hold lasts 10 s", lambda: len(echo.messages("media")) > least, every=0.5)
    await caller.does("INVITE")
    caller.hz, start = AGENT, len(caller.packets)
    await caller.gets(AGENT)
    # Packets count the audio that was queued, whatever the machine's load.
    before = [AGENT in chord(0, packet[2]) for packet in caller.packets[start:]].index(True)
    assert before < 400, f"the echo follows {before} packets"

    caller.hz = CALLER
    await centre.do(f"u{CALLER}", {"stream": {"url": reader.url}})
    await reader.receives("start")
    # While the spare engine seems to be up, the failure of the other would start to move the call.
    busy = studio.busy()
    (spare,) = (engine for engine in studio.engines if engine is not busy)
    spare.kill()
    await studio.shows("the spare is dead", lambda rows: "dead" in [row["state"] for row in rows])
    reader.play(8, "read")
    await caller.gets(SPEECH)
    busy.kill()
    frames = len(reader.messages("media"))
    await until("3 s pass", lambda: len(reader.messages("media")) > frames + 150, every=0.5)
    studio.engines[0].start()
    await reader.receives("mark")
    assert count(caller, SPEECH) > 7 * 50, count(caller, SPEECH)


async def voicemail(site):
    """A caller that is only recorded keeps getting RTP, also after the death of its node."""
    centre = await Centre().open(site)
    centre.app.orders["box"].append([{"record": {}}])
    caller = await place_call(centre.studio, "box")
    await receives(caller)
    await until("the call has a replica", partial(site.holder.command, "safe-to-stop"))
    centre.studio.kill(site.holder)
    least = len(caller.packets) + 150
    await until("the silence continues", lambda: len(caller.packets) > least)

    await centre.do("box", {"play": "notice.wav"})
    await caller.gets(NOTICE)
    await caller.end()
    ((_, samples),) = await centre.uploads(1)
    assert notes_in(samples) == {CALLER} and not seconds_of(samples, NOTICE)


async def phone_hold(site):
    """A caller whom a phone has put on hold gets that phone's music, or else silence."""
    centre = await Centre().open(site)
    desk = await centre.studio.phone((HERE, 5070), hz=AGENT)
    dial = {"dial": {"to": f"sip:desk@{HERE}:5070", "join": "caller"}}
    caller = await centre.call(CALLER, dial)
    agent = await desk.call_for("desk")
    await receives(caller, AGENT)

    agent.hz = HOLD
    await agent.does("INVITE", "sendonly")
    least = len(caller.packets) + 300
    await until("more than 5 s have passed", lambda: len(caller.packets) > least)
    await receives(caller, HOLD)
    async with agent.mouth:
        await receives(caller)

    agent.hz = AGENT
    await agent.does("INVITE", "sendrecv")
    await all_receive(each_other(caller, agent))
    await caller.end()


async def upgrade(site):
    """A recorded room and a bot's call continue while each node of the last release is replaced.
    Their recordings stay in the engine's directory, and the next one is spooled."""
    site.binary, current = site.released(), site.binary
    centre = await Centre().open(site, "echo")
    calls = [await centre.call(CALLER, room(record=True)), await centre.call(AGENT, room())]
    talker = await centre.call(NOTICE, {"record": {}}, {"stream": {"url": centre.bot.url}})

    site.binary = current
    for node, hz in zip(site.nodes, (COACH, EXPERT, SPEECH), strict=True):
        await until("all calls have replicas", partial(node.command, "safe-to-stop"))
        centre.studio.kill(node)
        await all_receive(each_other(*calls))
        node.start()
        await site.meet()

        site.move_to(node)
        guest = await centre.call(hz, room())
        await all_receive({**each_other(*calls, guest), talker: [NOTICE]})
        await guest.end()

    await centre.do(f"u{AGENT}", room(record=False))
    ((_, samples),) = await centre.uploads(1)
    assert all(seconds_of(samples, hz) > 0.1 for hz in (COACH, EXPERT, SPEECH))

    await until("the room's copies are deleted", lambda: not spooled())
    assert list(Path().glob("spool-*/pcaps/*"))
    await centre.do(f"u{NOTICE}", {"stop": {"what": "record"}})
    _, (_, samples) = await centre.uploads(2)
    assert seconds_of(samples, NOTICE) > 1
    await centre.do(f"u{NOTICE}", {"record": {}})
    await until("members record", spooled)
    await asyncio.gather(*(call.end() for call in (*calls, talker)))
    await centre.uploads(3)
    await until("no file is left", lambda: not spooled() and not run("find spool-* -type f"))
    await no_streams(site)


SCENES = {
    "audio-handover": partial(handover, kills=False),
    "audio-handover-kills": partial(handover, kills=True),
    "audio-listeners": listeners,
    "audio-room-recording": room_recording,
    "audio-recording-edges": recording_edges,
    "audio-coaching": coaching,
    "audio-dialling": dialling,
    "audio-bot-pauses": bot_pauses,
    "audio-phone-hold": phone_hold,
    "audio-voicemail": voicemail,
    "audio-upgrade": upgrade,
}
