"""Applications with sound, as docs/media.md tells it. Times are printed; in `full-sound` they decide."""

import asyncio
import io
import re
import signal
import time
import wave
from functools import partial

from hosts import HERE, VIRTUAL, run, spawn, spooled, until, written
from studio import TOP, Browser, Puppet, Softphone, Studio, share

LONG = dict(a=(400, 200), b=(800, 200), hold=(300, 1), sorry=(900, 1))
A, B = [{"play": "a.wav"}], [{"play": "b.wav"}]
each = lambda works: asyncio.gather(*works)


def dial(*uris, **more):
    return [{"dial": {"to": uris, "as": "callee", "join": "caller", **more}}]


async def joined(studio, app, user, ours, theirs, then=()):
    """A caller hears a sound from a URL, presses 1, and is joined to the second target."""
    near, far = await studio.phone(hz=500, **ours), await studio.phone(hz=600, **theirs)
    far.objection = lambda request: request.uri.startswith("sip:busy") and (486,)
    app.orders[user] = [[{"play": f"http://{HERE}:9000/a.wav"}], [*dial(f"sip:busy@{far.place}", f"sip:far@{far.place}"), *then]]
    caller = await near.call(f"sip:{user}@{VIRTUAL}")
    await caller.gets(400)
    await caller.press(1)
    pressed_at = caller.sent
    callee = await far.call_for("far")
    await talk(caller, callee)
    # A new bridge withholds digits for 0.4 s after a menu choice.
    await until("a second of audio follows the key", lambda: caller.sent >= pressed_at + 50)
    return caller, callee


async def talk(caller, callee):
    await each([caller.gets(600), callee.gets(500)])


async def pair(studio, app, user, ours, theirs):
    caller, callee = await joined(studio, app, user, ours, theirs)
    assert ("m=video 0 " in caller.told) == ("more" in ours), caller.told
    await each([caller.press(2), callee.press(3)])
    await each([app.has(user, "12"), app.has(user, "3", "callee")])
    for one, key in (caller, 3), (callee, 2):
        await until("a key passes", lambda: not one.events or key in one.pressed.values())
        place = one.engine()
        assert "a=recvonly" in (await one.does("INVITE", "sendonly")).body
        await one.quiet()
        assert "a=sendrecv" in (await one.does("INVITE")).body and one.engine() == place
        await talk(caller, callee)
    app.secret.add(user)
    app.orders[user] = [B]  # it plays once keys are hidden
    await caller.press(4)
    await caller.gets(800)
    await caller.press(5)
    await caller.gets(600)
    await app.has(user, "1245")
    app.secret.remove(user)
    await caller.press(6)
    await app.has(user, "12456")
    await talk(caller, callee)

    async def passes():
        await caller.press(7)
        return not callee.events or 7 in callee.pressed.values()

    await until("keys pass again", passes)
    assert not {5, 6} & set(callee.pressed.values()), (user, callee.pressed)
    await app.has(user, "3", "callee")
    await caller.end()


async def softphones(studio, app, number, codec, media):
    """One calls the other."""
    account, user = ";mediaenc=srtp-mand" * (media == "srtp"), f"soft{number}"
    start = lambda at, hz: Softphone(at).start("soft", hz, port=5100 + 2 * at, codec=codec, account=account)
    caller, callee = await each([start(2 * number, 500), start(2 * number + 1, 600)])
    app.orders[user] = [A, dial(callee.uri, media=media)]
    caller.call(user)
    await caller.gets(400)
    caller.order("press", "1")
    await talk(caller, callee)
    return caller, callee


async def phones(site):
    app = Puppet()
    studio = await Studio(site).open(app.table, LONG)
    pairs = [
        (dict(events=126, more="m=video 9 RTP/AVP 31\r\n"), dict(law=8, events=96)),
        (dict(law=8, events=None), dict(shown="192.168.7.7")),
        (dict(events=96, shown="192.168.7.7"), dict(events=None)),
    ]
    await each(pair(studio, app, f"pair{at}", *both) for at, both in enumerate(pairs))
    refused = await (await studio.phone(law=4)).dial(f"sip:odd@{VIRTUAL}").ask("INVITE")
    assert refused.status == 488, refused.head
    talks = await each([softphones(studio, app, 0, "g722", "srtp"), softphones(studio, app, 1, "opus", "rtp")])
    for engine in studio.engines:
        engine.kill()
    studio.engines[0].start()
    await studio.shows("both calls are back", lambda rows: [row["calls"] for row in rows] == [2, 0] and rows[0]["state"] == "up")
    # Later engines need a new SDES key, which baresip 1.0 ignores. `sound-srtp` covers them.
    keeps_key = "Version: 10." in run("rtpengine --version 2>&1")
    for (caller, callee), has_audio in zip(talks, (keeps_key, True)):
        if has_audio:
            await talk(caller, callee)
        caller.order("hangup")
    await studio.empty()


async def moves(site):
    """A recorded call whose engine drains, drops it, and dies; what nobody knows is swept."""
    app = Puppet()
    studio = await Studio(site).open(app.table, LONG, sweep_s=1, named=True)
    caller, callee = await joined(studio, app, "tape", {}, dict(law=8), [{"record": {"name": "talk", "scope": "call"}}])
    first, origin = studio.busy(), lambda: re.search(r"o=(\S+ \S+) (\d+)", caller.told).groups()
    second, before = next(one for one in studio.engines if one is not first), origin()
    lost, foreign = "site-" + "7" * 32, "other-" + "7" * 32
    for name in lost, foreign:
        first.ask("offer", call_id=name, from_tag="a", sdp=caller.describe("sendrecv"))

    async def moved(times, to):
        await each([caller.hears("INVITE", times=times), callee.hears("INVITE", times=times + 1)])
        assert caller.engine()[0] == to.host and origin() == (before[0], str(int(before[1]) + times))
        for _ in range(3):
            await talk(caller, callee)

    assert "draining" in await site.nodes[1].command("media", "drain", f"{first.name}:2223")
    await moved(1, second)
    second.ask("delete", call_id=second.calls()[0], delete_delay=0)  # as its time-out does
    await moved(2, second)
    await until("the sweep", lambda: first.calls() == [foreign])
    first.ask("delete", call_id=foreign, delete_delay=0)
    assert " up " in await site.nodes[2].command("media", "undrain", f"{first.name}:2223")
    await until("no engine drains", lambda: site.nodes[0].metric("media_draining") == 0)
    second.kill()
    await moved(3, first)
    # The engine returns under its name at another address.
    second.host = "10.9.0.200"
    site.has(second.host)
    second.start(), second.publish(second.name)
    await studio.whole()
    first.kill()
    await moved(4, second)
    await caller.end()
    ((name, file),) = (await until("the recording", lambda: app.recordings)).values()
    data = memoryview(wave.open(io.BytesIO(file)).readframes(10**7)).cast("h")
    assert name == "talk" and min(share(data, hz) * len(data) / 160 for hz in (500, 600)) > 5 * 3
    await until("no file is left", lambda: not spooled())
    assert len(app.recordings) == 1
    await studio.empty()


async def waits(site, patience_s=4):
    """The application is gone for a while, and then for good."""
    app = Puppet()
    more = f', hold = "hold.wav", patience_s = {patience_s}, fallback = [{{ play = "sorry.wav" }}, {{ hangup = {{}} }}]'
    studio = await Studio(site).open(app.table + more, LONG)
    app.orders["waits"] = [A, B]
    caller = await (await studio.phone()).call(f"sip:waits@{VIRTUAL}")
    await caller.gets(400)
    app.is_away = True
    await caller.press(1)
    await until("hold", lambda: caller.notes()[-1] == 300)
    await asyncio.sleep(max(0, patience_s - 10))
    app.is_away = False
    await caller.gets(800)
    app.is_away = True
    await caller.press(2)
    await caller.hears("BYE")
    assert caller.notes() == [400, 300, 800, 300, 900], caller.notes()
    await studio.empty()


def report(what, seconds):
    seconds = sorted(seconds)
    p50, p99 = (1000 * seconds[int(len(seconds) * part)] for part in (0.5, 0.99))
    print(f"  {what}: p50 {p50:.0f} ms, p99 {p99:.0f} ms, of {len(seconds)}")


async def crowd(site, calls=8, rounds=1, dead_ms=30_000, sounds=LONG):
    """In each round the engine with all calls dies, then a member while keys are pressed. No sweep helps."""
    app = Puppet()
    studio = await Studio(site).open(app.table, sounds, dead_ms)
    phone, stops, gaps = await studio.phone(), [], []

    async def begin(user, pause):
        await asyncio.sleep(pause)
        app.orders[user] = [A, [], B]
        call = await phone.call(f"sip:{user}@{VIRTUAL}")
        await call.gets(400)
        return call

    async def goes_on(call, pause):
        await asyncio.sleep(pause)
        pressed = await call.press(1)
        await call.quiet()
        stops.append(max(0, call.packets[-1][0] - pressed))
        await call.press(2)
        await call.gets(800)

    async def types(call, keys):
        for key in keys:
            await call.press(key)

    for turn in range(rounds):
        dies, stays = studio.engines[turn % 2], studio.engines[1 - turn % 2]
        users = [f"u{turn}-{at}" for at in range(calls)]
        await site.holder.command("media", "drain", f"{stays.host}:2223")
        voices = await each(begin(user, at / 100) for at, user in enumerate(users))
        await site.holder.command("media", "undrain", f"{stays.host}:2223")
        assert len(dies.calls()) == calls
        death = time.monotonic()
        # Every other one dies as a host does, without a word.
        dies.process.send_signal(signal.SIGSTOP if turn % 2 else signal.SIGKILL)
        await each(one.hears("INVITE", stays.host) for one in voices)
        await each(one.gets(400) for one in voices)
        gaps += [next(at for at, source, _ in one.packets if source[0] == stays.host) - death for one in voices]
        dies.kill()
        await each(goes_on(one, at / 50) for at, one in enumerate(voices))
        await each(types(one, [3, 3]) for one in voices)
        node = site.holder
        studio.kill(node)
        await each(types(one, [3, 4, 4, 5]) for one in voices)
        await each(app.has(user, "12333445") for user in users)
        await each(one.end() for one in voices)
        await studio.empty()
        assert all(app.keys[user, "caller"] == "12333445" for user in users)
        if turn + 1 < rounds:
            node.start(), dies.start()
            await site.meet()
            await studio.whole()
    report("from a key to the last packet", stops)
    report("from an engine's death to sound", gaps)


async def example(site, *words):
    """Runs it as it is printed, beside each node."""
    processes = [spawn("example", *node.on_host, *words) for node in site.living()]
    for node in site.living():
        await until("it listens", lambda: ":9000" in run(" ".join(node.on_host) + " ss -ltn"))
    return processes


async def examples(site):
    """examples/callback.js and examples/menu.py with baresip and a browser. Under the last call its node,
    its application and its engine die."""
    site.has("10.0.0.20")
    sounds = {"menu": (400, 200), "hours": (800, 1), "busy-press-1": (300, 200), "we-call-you": (900, 0.5)}
    studio = await Studio(site).open('url = ["http://127.0.0.1:9000/"]', sounds)
    browser, soft, desk, running = await each([
        Browser().hums(site, 500),
        Softphone(1).start("soft", 500, port=5100),
        Softphone(2).start("desk", 600, "10.0.0.20", account="\n<sip:sales@10.0.0.20>;regint=0;answermode=auto"),
        example(site, "node", TOP / "examples/callback.js"),
    ])

    async def through(caller, hz, is_called=False):
        caller.call("menu")
        await caller.gets(hz)
        caller.order("press", "1")
        if is_called:
            await caller.says("rings")
            caller.order("answer")
        await talk(caller, desk)

    async def ends(caller):
        caller.order("hangup")
        await studio.empty()

    async def deploy():
        for process in running:
            process.kill(), process.wait()
        running[:] = await example(site, "python3", TOP / "examples/menu.py")

    for caller in soft, browser:
        await through(caller, 300, caller is browser)
        await ends(caller)
    await deploy()
    await through(soft, 400)
    await ends(soft)
    await through(browser, 400)
    for times, change in enumerate(["hold", "resume"], 1):
        browser.order(change)
        await browser.says("acks", times)
    await talk(browser, desk)
    assert "alice: hides its address" in written(browser.log)
    owner = next(call["owner"] for call in await site.holder.rows("calls") if call["state"] == "confirmed")
    assert owner == site.holder.name, "the member that dies has the browser's connection too"
    engine, offers, death = studio.busy(), browser.count("offered"), time.monotonic()
    studio.kill(site.holder)
    engine.kill()
    await deploy()
    await browser.says("offered", offers + 1)
    await each([browser.gets(600, 50), desk.gets(500, 50)])
    print(f"  both have heard 50 packets of the other's note {time.monotonic() - death:.1f} s after the three deaths")
    # The same engine has the same certificate.
    engine = next(one for one in studio.engines if one is not engine)
    offers = browser.count("offered")
    engine.ask("delete", call_id=engine.calls()[0], delete_delay=0)
    await browser.says("offered", offers + 1)
    await talk(browser, desk)
    await ends(browser)


SCENES = {f"sound-{scene.__name__}": scene for scene in (phones, moves, waits, crowd, examples)}
SCENES["full-sound-crowd"] = partial(crowd, calls=200, rounds=5, dead_ms=600, sounds=dict(a=(400, 30), b=(800, 30)))
SCENES["full-sound-waits"] = partial(waits, patience_s=20)
