"""Conference rooms (docs/conferences.md). Each endpoint sends its own tone."""

import asyncio
import json
import re
import struct
import time
from base64 import b64decode
from functools import cache, partial
from itertools import pairwise
from pathlib import Path

from documented_apps import Deployment
from hosts import VIRTUAL, Node, Site, run, spooled, until, written
from phones import Pjsip
from screens import Page
from streams import PATIENT, SPEECH, Bot, explains, no_streams, place_call
from studio import LEVELS, ROW, TOP, Browser, Puppet, Softphone, Studio, share, sound

CALLER, AGENT, EXPERT, COACH, NOTICE, HOLD, ENTRY = 400, 500, 600, 700, 800, 300, 1200
NOTES = (HOLD, CALLER, AGENT, EXPERT, COACH, NOTICE, SPEECH, 1000, ENTRY)
SOUNDS = {"hold": (HOLD, 5), "notice": (NOTICE, 1)}


def notes_in(samples, rate=8000):
    return {hz for hz in NOTES if share(samples, hz, rate) > 0.1}


@cache
def chord(law, payload):
    return notes_in([LEVELS[law].get(byte, 0) for byte in payload])


async def spools_are_empty(site):
    """A node that is down keeps its copies until it returns."""
    names = [node.name for node in site.living()]
    await until("the files are deleted", lambda: not any(spooled(node=name) for name in names))


def heard(call, start=0):
    return set().union(*(chord(call.law, one[2]) for one in call.packets[start:]))


async def receives(call, *notes):
    least = len(call.packets) + ROW

    def latest():
        return [chord(call.law, one[2]) for one in call.packets[-ROW:] if one[1] == call.engine()]

    try:
        await until("", lambda: len(call.packets) >= least and latest() == [{*notes}] * ROW)
    except AssertionError:
        raise AssertionError(f"{call.hz} Hz expects {notes}, and receives {latest()}") from None


async def all_receive(expected):
    await asyncio.gather(*(receives(call, *notes) for call, notes in expected.items()))


def each_other(*calls):
    return {call: [one.hz for one in calls if one is not call] for call in calls}


async def interrupt(what, expected, fault):
    """Prints the longest time for which a participant has missed another."""
    await all_receive(expected)
    starts = {call: len(call.packets) - 1 for call in expected}
    await fault()
    await asyncio.sleep(0.3)  # Jitter buffers still have earlier audio.
    await all_receive(expected)
    gaps = [
        later - earlier
        for call, notes in expected.items()
        for hz in notes
        for earlier, later in pairwise(
            one[0] for one in call.packets[starts[call] :] if hz in chord(call.law, one[2])
        )
    ]
    print(f"{what}: the longest gap is {max(gaps):.2f} s")


async def rooms(node, *words):
    return json.loads(await node.command("conferences", *words, "--json") or "[]")


async def host_of(site, size):
    """Waits until the only room has one host and all calls have a replica."""

    async def find():
        nodes = {one.name: one for one in site.living()}
        found = await rooms(site.living()[-1])
        is_whole = [one["size"] for one in found] == [size] and found[0]["member"] in nodes
        host = is_whole and nodes[found[0]["member"]]
        return host and (len(nodes) == 1 or await host.command("safe-to-stop")) and host

    return await until("the room has one host", find)


async def restart(site, host, size):
    """Restarts a room's host, which moves the room."""
    if site.holder is host:
        site.move_to(next(one for one in site.living() if one is not host))
    await host.leave()
    assert await host_of(site, size) is not host
    host.start()
    await site.meet()


async def stays(site, host, size):
    """Waits until the host has had the room for 3 s more. A move would have taken less."""

    async def hosted_s():
        (room,) = await rooms(host)
        assert (room["member"], room["size"]) == (host.name, size), room
        return room["hosted_s"]

    least = await hosted_s() + 3

    async def has_stayed():
        return await hosted_s() >= least

    await until(f"the room stays at {host.name}", has_stayed)


def events(app, user, kind):
    return [one for one in app.events[user] if one["event"] == kind]


async def event(app, user, kind):
    return (await until(f"{user} gets {kind}", lambda: events(app, user, kind)))[-1]


async def enter(studio, app, hz, law=0, via=None, **options):
    """Calls through the next node, so that the calls have different owners."""
    site = studio.site
    site.move_to(via or site.living()[len(app.events) % len(site.living())])
    app.orders[f"u{hz}"].insert(0, [{"conference": {"name": "sales", **options}}])
    call = await (await studio.phone(hz=hz, law=law)).call(f"sip:u{hz}@{VIRTUAL}")
    call.key = (await event(app, f"u{hz}", "conference_joined"))["call"]
    return call


async def open_studio(site, **options):
    app = Puppet()
    site.api = 'listen = "127.0.0.1:8443"'
    site.stop_timeout_s = 1  # The rooms outlast every stop.
    settings = f'{app.table}, {PATIENT}, hold = "hold.wav"'
    return app, await Studio(site).open(settings, SOUNDS, **options)


async def api(site, expression):
    """Evaluates a call of the Python library's Api. An error is its status."""
    program = f"""import callring, json
try: print(json.dumps(callring.Api("http://127.0.0.1:8443").{expression}))
except callring.ApiError as error: print(error.status)"""
    return json.loads(await Deployment(site, False).output(program))


async def failover(site):
    """A recorded room with a coach and a muted participant survives a restart and each kill."""
    app, studio = await open_studio(site)
    caller = await enter(studio, app, CALLER, record=True)
    agent = await enter(studio, app, AGENT, law=8)
    coach = await enter(studio, app, COACH, coach={"call": agent.key, "leg": "caller"})
    muted = await enter(studio, app, EXPERT)
    assert await api(site, f"control_conference('sales', 'mute', call='{muted.key}')") is None
    both = (CALLER, AGENT)
    expected = {caller: [AGENT], agent: [CALLER, COACH], coach: both, muted: both}
    await all_receive(expected)
    muted_at, host = len(caller.packets), await host_of(site, 4)

    async def kill(node):
        studio.kill(node)

    owners = {row["owner"] for row in await host.rows("calls")} - {host.name}
    owner = next(node for node in site.nodes if node.name in owners)
    await interrupt("owner killed", expected, partial(kill, owner))
    owner.start()
    await site.meet()
    assert await host_of(site, 4) is host

    await interrupt("restart", expected, partial(restart, site, host, 4))
    second = await host_of(site, 4)
    await stays(site, second, 4)

    await interrupt("host killed", expected, partial(kill, second))
    assert await host_of(site, 4) is host
    second.start()
    await site.meet()
    await host_of(site, 4)

    # The member that ranks first for the room returns, and does not get it back.
    await interrupt("first host killed", expected, partial(kill, host))
    first, host = host, await host_of(site, 4)
    first.start()
    await site.meet()
    await stays(site, host, 4)
    assert await host_of(site, 4) is host
    await interrupt("other member killed", expected, partial(kill, first))
    assert not any(call.count("INVITE") for call in expected), "an endpoint's SDP has changed"

    async def kill_engine():
        studio.busy().kill()

    await interrupt("engine killed", expected, kill_engine)
    await interrupt(
        "host killed, one of three left", expected, partial(kill, await host_of(site, 4))
    )
    assert COACH not in heard(caller) | heard(muted) and EXPERT not in heard(caller, muted_at)
    # The recording is silent while the room has no host, and its last second is checked below.
    least = len(muted.packets) + 50
    await until("the last host has mixed a second", lambda: len(muted.packets) >= least)
    # The speakers leave last, because the recording continues until the last exit.
    for call in reversed(expected):
        await call.end()
    name, wav = next(iter((await until("the recording", lambda: app.recordings)).values()))
    samples = memoryview(wav[44:]).cast("h")
    assert name == "sales" and COACH not in notes_in(samples[:24000])
    for part in (samples[:24000], samples[-8000:]):
        assert {*both} <= notes_in(part), "the first or the last host is missing"
    await site.rest()
    await no_streams(site)
    ids = {
        one["conference_id"] for all in app.events.values() for one in all if "conference_id" in one
    }
    ends = [one for user in app.events for one in events(app, user, "conference_ended")]
    # Calls that leave just after a move can each report the end (docs/guarantees.md).
    assert len(ids) == len(app.recordings) == 1 and ends, (ids, ends)
    for user in app.events:
        kinds = ("joined", "started", "left")
        assert [len(events(app, user, f"conference_{one}")) for one in kinds] == [1, 1, 1]
    await spools_are_empty(site)


async def options(site):
    """Music, tones, digits, hold, prompts, a bot, the size limit and the end."""
    (app, studio), bot = await open_studio(site), await Bot(8765, "").start()
    caller = await enter(studio, app, CALLER, start_on_entry=False, max=3)
    expert = await enter(studio, app, EXPERT, start_on_entry=False, music="notice.wav")
    await all_receive({caller: [HOLD], expert: [NOTICE]})
    agent = await enter(studio, app, AGENT, end_on_exit=True, tone=True)
    everybody, node = each_other(caller, expert, agent), site.nodes[0]
    await all_receive(everybody)
    await until("the tone has played", lambda: ENTRY in heard(agent))

    app.orders["late"] = [[{"conference": {"name": "sales"}}], [{"play": "notice.wav"}]]
    late = await place_call(studio, "late")
    assert (await event(app, "late", "conference_left"))["why"] == "full"
    await late.press(1)
    await late.gets(NOTICE)
    assert site.metric("app_conference_rejections_total") == site.metric("app_conferences") == 1

    change = {"name": "sales", "play": "notice.wav", "bot": {"url": bot.url}}
    app.orders[f"u{AGENT}"].append([{"conference": change}])
    start = len(caller.packets)
    await agent.press(7)
    await app.has(f"u{AGENT}", "7")
    await until("the prompt has played", lambda: NOTICE in heard(caller, start))
    assert not caller.pressed and not expert.pressed
    parameters = (await bot.receives("start"))["start"]["customParameters"]
    assert parameters["callring_conference"] == "sales"

    def bot_gets_all(number):
        frames = bot.messages("media", number)[-1:]
        return [chord(0, b64decode(one["media"]["payload"])) for one in frames] == [
            {CALLER, EXPERT, AGENT}
        ]

    await until("the bot receives all", partial(bot_gets_all, 0))
    await restart(site, await host_of(site, 3), 3)
    await until("the bot is resumed", partial(bot_gets_all, 1))
    assert "callring_resumed" in bot.messages("start", 1)[0]["start"]["customParameters"]
    assert not bot.messages("stop")
    for _ in range(60):
        bot.play(1, "")
    await receives(caller, AGENT, EXPERT, SPEECH)
    bot.send({"event": "clear"})
    bot.send(1000)
    assert (await event(app, f"u{AGENT}", "streamed"))["why"] == "closed"

    await node.command("conferences", "sales", "hold", expert.key)
    await all_receive({expert: [NOTICE], **each_other(caller, agent)})
    assert re.search(
        rf"{expert.key} +caller +menu +hold", await node.command("conferences", "sales")
    )
    await node.command("conferences", "sales", "unhold", expert.key)
    await all_receive(everybody)
    assert await api(site, "control_conference('sales', 'play', prompts='hold.wav')") is None
    await receives(caller, AGENT, EXPERT, HOLD)
    for request, expected in [
        ("get_conference('sales')['size']", 3),
        ("get_conference('other')", None),
        ("list_conferences()['conferences'][0]['started']", True),
        ("control_conference('sales', 'play', prompts=[])", 400),
        ("control_conference('sales', 'mute')", 400),
        (f"control_conference('other', 'mute', call='{expert.key}')", 404),
        (f"control_conference('sales', 'remove', call='{expert.key}')", None),
    ]:
        assert await api(site, request) == expected, request
    assert (await event(app, f"u{EXPERT}", "conference_left"))["why"] == "removed"
    await explains(site, expert.key, "removed from the room")
    await agent.end()
    assert (await event(app, f"u{CALLER}", "conference_left"))["why"] == "ended"
    await no_streams(site)
    assert not caller.count("BYE") and not await rooms(node)


async def recording_actions(site):
    """The CLI pauses and resumes a room's recording across a move, and each stop uploads a file."""
    app, studio = await open_studio(site)
    calls = [await enter(studio, app, hz) for hz in (CALLER, AGENT)]
    node = site.nodes[0]

    async def change(action):
        return await api(site, f"control_conference('sales', '{action}_recording')")

    async def state():
        (room,) = await rooms(node)
        return room["recorded"], room["recording_paused"]

    async def speak():
        least = len(calls[0].packets) + 50
        await until("the room has mixed a second", lambda: len(calls[0].packets) >= least)

    await all_receive(each_other(*calls))
    assert await change("pause") == 409
    await node.command("conferences", "sales", "start-recording")
    await speak()
    await node.command("conferences", "sales", "pause-recording")
    assert await state() == (True, True)

    expert = await enter(studio, app, EXPERT, record=True)
    await all_receive(each_other(*calls, expert))
    host = await host_of(site, 3)
    await restart(site, host, 3)
    await speak()
    await expert.end()
    await all_receive(each_other(*calls))
    await host_of(site, 2)
    assert await state() == (True, True)

    await node.command("conferences", "sales", "resume-recording")
    await speak()
    await node.command("conferences", "sales", "stop-recording")
    assert await state() == (False, False)
    _, wav = next(iter((await until("the first recording", lambda: app.recordings)).values()))
    samples = memoryview(wav[44:]).cast("h")
    parts = [notes_in(samples[at : at + 1600]) for at in range(0, len(samples) - 1600, 1600)]
    assert parts[0] == parts[-1] == {CALLER, AGENT} and set() in parts, parts
    assert EXPERT not in set().union(*parts)

    await node.command("conferences", "sales", "start-recording")
    await speak()
    await asyncio.gather(*(call.end() for call in calls))
    await until("the second recording", lambda: len(app.recordings) == 2)
    await spools_are_empty(site)


async def web_page(site):
    """The page shows a room's recording and its participants."""
    app, studio = await open_studio(site)
    agent = await enter(studio, app, AGENT, record=True)
    caller = await enter(studio, app, CALLER, muted=True)
    await enter(studio, app, COACH, coach={"call": agent.key, "leg": "caller"})
    node = site.nodes[0]
    await node.command("conferences", "sales", "hold", caller.key)

    page = Page(node)
    await page.shows("#verdict", ".")
    page.type("2")
    await page.shows("#rooms [data-column=Recording]", "^recording$")
    await page.shows("#rooms .participants tr", "^sip:.* → sip:.*muted, on hold")
    await page.shows(f"#rooms .participants [href$='{caller.key}']")
    await page.shows("#rooms [data-column=Coaches]", f"caller of {agent.key[:8]}")

    await node.command("conferences", "sales", "pause-recording")
    await page.shows("#rooms [data-column=Recording]", "^paused$")
    assert not page.faults, page.faults


async def without_code(site):
    """The dialled user names the room, and a PIN protects it."""
    studio = await Studio(site).open('conference = {}, pin = "42", hold = "hold.wav"', SOUNDS)

    async def dial(hz, room, digits):
        call = await (await studio.phone(hz=hz)).call(f"sip:{room}@{VIRTUAL}")
        for pin in digits:
            await receives(call, 1000)
            for digit in (*pin, 11):
                await call.press(digit)
        return call

    caller, other = await dial(CALLER, "a", [(4, 2)]), await dial(EXPERT, "b", [(4, 2)])
    agent = await dial(AGENT, "a", [(4, 2, 2), (4, 2)])
    await all_receive({other: [HOLD], **each_other(caller, agent)})
    stranger = await dial(COACH, "a", [(1,), (), (4,)])
    await stranger.hears("BYE")
    assert COACH not in heard(caller) and heard(stranger) == {1000}
    node = site.nodes[0]
    assert not re.search(r'pin = "42"', await node.command("config", "show", "--config", "n1.toml"))
    await node.command("conferences", "a", "end")
    await asyncio.gather(caller.hears("BYE"), agent.hears("BYE"))
    assert [one["name"] for one in await rooms(node)] == ["b"]


async def wrong_pins(site):
    """Parallel calls through all nodes share one caller's limit, and its peer stays usable."""
    studio = await Studio(site).open('conference = {}, pin = "42", hold = "hold.wav"', SOUNDS)

    async def dial(user, room):
        agent = await studio.phone()
        agent.user = user
        return agent.dial(f"sip:{room}@{VIRTUAL}")

    async def try_pin(user, *digits):
        call = await dial(user, "a")
        await call.does("INVITE")
        await until("the prompt plays", lambda: 1000 in heard(call))
        for digit in digits:
            await call.press(digit)
        return call

    def log():
        return "".join(written(node.name) for node in site.nodes)

    calls = []
    for node in site.nodes:
        site.move_to(node)
        calls += await asyncio.gather(*(try_pin("eve", 1, 11) for _ in range(4)))
    await until("two are refused", lambda: log().count('limit="caller"') == 2)
    await until("they are hung up", lambda: sum(call.count("BYE") for call in calls) >= 2)

    site.move_to(site.nodes[0])
    final = await (await dial("eve", "b")).ask("INVITE")
    assert final.status == 603, final.head
    await receives(await try_pin("ann", 4, 2, 11), HOLD)

    assert re.search(r'conference PIN source=[\d.:]+ peer="phones".* room=a from=sip:eve@', log())
    assert [node.metric("app_conference_wrong_pins_total") for node in site.nodes] == [4, 4, 4]
    assert site.metric("app_conference_pin_refusals_total") == 3


async def contact_centre(site):
    """examples/contact_centre.py, with kills during the three-way call."""
    deployment = Deployment(site, False)
    targets = "sip:agent@10.0.0.20", "sip:expert@10.0.0.21"
    await deployment.run((TOP / "examples/contact_centre.py").read_text(), *targets)
    studio = deployment.studio
    desk = await studio.phone(("10.0.0.20", 5060), hz=AGENT)
    lab = await studio.phone(("10.0.0.21", 5060), hz=EXPERT)
    caller, agent = await place_call(studio), await desk.call_for("agent")
    coach = await (await studio.phone(hz=COACH)).call(f"sip:supervisor@{VIRTUAL}")
    await all_receive({coach: [CALLER, AGENT], **each_other(caller, agent)})
    await coach.press(1)
    await receives(agent, CALLER, COACH)
    await agent.press(1)
    expert = await lab.call_for("expert")
    await all_receive({caller: [HOLD], agent: [EXPERT, COACH], expert: [AGENT]})
    await agent.press(2)
    expected = {**each_other(caller, agent, expert), agent: [CALLER, EXPERT, COACH]}
    await all_receive(expected)
    deployment.kill_application()
    studio.kill(await host_of(site, 4))
    await deployment.start_application()
    await all_receive(expected)
    assert COACH not in heard(caller) | heard(expert)
    await agent.end()
    await coach.press(2)
    await all_receive(each_other(caller, expert, coach))
    await caller.end()
    await asyncio.gather(expert.hears("BYE"), coach.hears("BYE"))
    await no_streams(site)
    assert not re.search("Traceback|refused", written("application")), written("application")


def block(node: Node, others: list[Node], incoming: str = "drop", outgoing: str = "drop") -> None:
    """Applies these verdicts to the packets between a node and the others."""
    members = ", ".join(other.address for other in others)
    run(f"""ip netns exec {node.name} nft 'add table ip cut
        add chain ip cut in {{ type filter hook input priority 0; }}
        add chain ip cut out {{ type filter hook output priority 0; }}
        add rule ip cut in ip saddr {{ {members} }} {incoming}
        add rule ip cut out ip daddr {{ {members} }} {outgoing}'""")


def unblock(node: Node) -> None:
    run(f"ip netns exec {node.name} nft delete table ip cut")


async def broken_link(site: Site, incoming: str, outgoing: str) -> None:
    """The link between the host and an owner fails, and that owner then adds a participant."""
    app, studio = await open_studio(site)
    agent = await enter(studio, app, AGENT)
    host = await host_of(site, 1)
    far = next(node for node in reversed(site.nodes) if node is not host)
    caller = await enter(studio, app, CALLER, via=far)
    await all_receive(each_other(agent, caller))

    block(host, [far], incoming, outgoing)
    expert = await enter(studio, app, EXPERT, via=far)
    await all_receive(each_other(agent, caller, expert))
    assert host.metric("app_conference_participants") == 3

    await far.command("conferences", "sales", "mute", caller.key)
    await receives(agent, EXPERT)
    assert site.metric("app_conferences") == 1


async def cut_off_host(site: Site) -> None:
    """A node that is cut off hosts a recorded room with a bot, and is retrying a webhook."""
    (app, studio), bot = await open_studio(site), await Bot(8765, "").start()
    agent = await enter(studio, app, AGENT, record=True, bot={"url": bot.url})
    lone = await host_of(site, 1)
    others = [node for node in site.nodes if node is not lone]
    caller = await enter(studio, app, CALLER, via=lone)
    await host_of(site, 2)

    app.is_away = True
    await caller.press(1)
    await until("the webhook has failed", lambda: lone.metric("service_errors_total"))
    block(lone, others)
    site.move_to(others[0])

    # Without the engine's response, a stream is abandoned only after 60 s.
    await until("the old host has no stream", lambda: not lone.metric("app_streams"), 40)
    await all_receive(each_other(agent, caller))

    # The engine reports the digit to the old owner too, which by now continues alone.
    async def is_alone() -> bool:
        return [member["state"] for member in await lone.rows("members") or []].count("down") == 2

    failures = lone.metric("service_errors_total")
    await until("the old host is alone", is_alone)
    await caller.press(2)
    least = site.metric("service_errors_total") + 3
    await until("the webhook is retried", lambda: site.metric("service_errors_total") >= least)
    assert lone.metric("service_errors_total") == failures, "the old owner has retried it"

    app.is_away = False
    await app.has(f"u{CALLER}", "12")
    await asyncio.gather(agent.end(), caller.end())
    await until("the recording", lambda: app.recordings)
    unblock(lone)
    await spools_are_empty(site)


async def partition(site):
    """The host loses the other members but not the engines, and later vanishes."""
    app, studio = await open_studio(site)
    calls = [await enter(studio, app, hz) for hz in (CALLER, AGENT, EXPERT)]
    expected, host = each_other(*calls), await host_of(site, 3)
    await all_receive(expected)
    others = [one for one in site.nodes if one is not host]
    block(host, others)

    async def is_down():
        return "down" in [one["state"] for one in await others[0].rows("members") or []]

    await until("the host is down for the others", is_down)
    unblock(host)
    await site.meet()
    healed = time.monotonic()
    await all_receive(expected)
    host = await host_of(site, 3)
    print(f"one room {time.monotonic() - healed:.2f} s after all members are alive")

    async def vanish():
        host.away()
        if site.holder is host:
            site.move_to(site.living()[0])

    await interrupt("host vanished", expected, vanish)
    assert not any(events(app, user, "conference_left") for user in app.events)


async def two_nodes(site):
    """One of two members continues the room of the other."""
    app, studio = await open_studio(site)
    await site.nodes[2].leave()
    calls = [await enter(studio, app, hz) for hz in (CALLER, AGENT, EXPERT)]
    host = await host_of(site, 3)

    async def kill():
        studio.kill(host)

    await interrupt("host killed", each_other(*calls), kill)


def recorded_notes(file):
    """Returns the notes in the last half second of a WAV file that is being written."""
    data = file.read_bytes().ljust(44, b"\1")
    channels, rate = struct.unpack_from("<HI", data, 22)
    size = channels * rate
    return len(data) > size + 44 and notes_in(
        memoryview(data[-size:]).cast("h")[::channels], rate
    ), len(data) / size


async def real_phones(site):
    """baresip, PJSIP and Chromium call through three nodes."""
    studio = await Studio(site).open('conference = { name = "all" }', SOUNDS)
    sound("pjsip-voice.wav", AGENT, 10)
    pjsip = Pjsip(2)
    await pjsip.start(site, PHONE_UNREGISTERED="1", PHONE_AUDIO="pjsip")
    baresip = await Softphone(1).start("soft", CALLER, port=5110)
    browser = await Browser().hums(site, EXPERT)
    for size, (node, phone) in enumerate(
        zip(site.nodes, (browser, baresip, pjsip), strict=True), 1
    ):
        site.move_to(node)
        if phone is pjsip:
            phone.order("call", f"sip:room@{VIRTUAL};transport=tcp")
        else:
            phone.call("room")
        await until(
            "it has entered", lambda size=size: site.metric("app_conference_participants") == size
        )

    async def file_has(files, *notes):
        before = max(recorded_notes(one)[1] for one in files())

        def has_notes():
            return any(
                found == {*notes} and at > before + 1 for found, at in map(recorded_notes, files())
            )

        await until(f"a phone receives {notes}", has_notes, every=0.2)

    async def check():
        before = len(written(browser.log))
        wanted = f"alice: notes {CALLER},{AGENT}."
        await asyncio.gather(
            file_has(lambda: baresip.dir.glob("*-dec.wav"), AGENT, EXPERT),
            file_has(lambda: [Path("pjsip-heard.wav")], CALLER, EXPERT),
            until(
                "the browser receives both", lambda: written(browser.log)[before:].count(wanted) > 5
            ),
        )

    await check()
    for is_host in (True, False):
        host = await host_of(site, 3)
        owners = {one["owner"] for one in await host.rows("calls")} - {host.name}
        victim = host if is_host else next(one for one in site.nodes if one.name in owners)
        studio.kill(victim)
        await check()
        victim.start()
        await site.meet()
    studio.busy().kill()
    await check()


SCENES = {
    "conference-failover": failover,
    "conference-options": options,
    "conference-recording-actions": recording_actions,
    "conference-page": web_page,
    "conference-without-code": without_code,
    "conference-wrong-pins": wrong_pins,
    "conference-example": contact_centre,
    "conference-partition": partition,
    "conference-broken-link": partial(broken_link, incoming="drop", outgoing="drop"),
    "conference-one-way-link": partial(broken_link, incoming="accept", outgoing="drop"),
    "conference-rejected-link": partial(broken_link, incoming="reject", outgoing="accept"),
    "conference-cut-off-host": cut_off_host,
    "conference-two-nodes": two_nodes,
    "conference-phones": real_phones,
}
