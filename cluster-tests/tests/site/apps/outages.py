"""Applications and members die, or are replaced, under calls."""

import asyncio
import itertools
import random
import time
from functools import partial

from agent import Agent, beside
from hosts import until

from .stage import ANSWER, SECRET, TOKEN, URL, Server, all_told, kill, listens, press, program, start, uri


async def crowd(phone, calls, keys, story):
    """Calls begin, 100 a second, and press keys; the last one when `story` is over."""
    story, waits = beside(story), []

    async def caller(number):
        await asyncio.sleep(number / 100)
        begun = time.monotonic()
        call, pressed = await phone.call(uri()), random.choices("0123456789", k=keys)
        waits.append(time.monotonic() - begun)
        for left, key in zip(range(keys, 0, -1), pressed):
            await (story if left == 1 else asyncio.sleep(0))
            await asyncio.sleep(random.uniform(0, 1 + calls / 250))
            await press(call, key)
        await call.does("BYE")
        return call.name, "".join(pressed)

    states = await all_told(dict(await asyncio.gather(*map(caller, range(calls)))))
    print(f"{calls} calls, {calls * keys} keys: each told once, in order; the longest wait for a 200: {max(waits):.2f} s")
    return states


async def killed(site, calls, keys, deaths):
    phone, *nodes = await start(site, 3, URL)

    async def programs_die():
        for file in itertools.cycle(["keys.py", "keys.js"]):
            process, second = program(file, 9000, SECRET), beside(asyncio.sleep(1))
            await listens(9000)
            await asyncio.gather(second, asyncio.sleep(0.5))  # a busy machine takes that second to start it
            kill(process)

    async def members_die():
        for turn, node in zip(range(deaths, 0, -1), itertools.cycle(nodes)):
            await asyncio.sleep(2)
            await until("all calls have their copies", lambda: node.command("safe-to-stop"))
            node.kill()
            if turn > 1:
                await asyncio.sleep(3)
                node.start()
                await site.meet()

    beside(programs_die())
    await crowd(phone, calls, keys, members_die())
    await site.rest()


async def rolled(site, calls, keys, by_workers):
    urls = 'url = ["http://127.0.0.1:9002/", "http://127.0.0.1:9001/"]\nsecret_file = "secret"'
    phone, *nodes = await start(site, 3, "" if by_workers else urls)

    async def deploy(file, *versions):
        node, port = nodes[versions[0]], 9000 + versions[0]
        process = program(file, *((node.workers, TOKEN) if by_workers else (port, SECRET)), *versions)
        await (node.has("app_workers", 1) if by_workers else listens(port))
        return process

    async def some_have(version):
        async def listed():
            return "key" in await nodes[0].command("calls", "--json", "--app-version", version)

        await until(f"calls of version {version}", listed)

    async def roll(old):
        await some_have("1")
        new = await deploy("keys.js", 2, 1)
        await asyncio.sleep(1 + calls / 200)
        kill(new)  # for a while only the old one is there, which can't read what this has written
        await asyncio.sleep(0.5)
        await deploy("keys.js", 2, 1)
        kill(old)

    states = await crowd(phone, calls, keys, roll(await deploy("keys.py", 1)))
    assert any("12" in state["by"] for state in states) and not any("21" in state["by"] for state in states)
    for node in nodes if by_workers else []:
        assert not await node.count("app_tries_total", "failed"), "a worker was asked what it can't read"


async def gone(site, seconds):
    """Callers hear ringing, and what they do meanwhile is told. For good: the fallback, or 503."""
    never = 'url = "http://127.0.0.1:9/"\npatience_s = 1\n'
    tables = f"{URL}patience_s = 60\n[app.b]\n{never}fallback = [{{ reject = {{ status = 486 }} }}]\n[app.c]\n{never}"
    phone, _ = await start(site, 1, tables)
    process = program("keys.py", 9000, SECRET)
    leaves = await phone.call(uri())
    kill(process)
    outage, phone.rings = beside(asyncio.sleep(seconds)), 0
    waits = beside(phone.call(uri()))
    for key in "123":
        await press(leaves, key)
    await leaves.does("BYE")
    await until("it rings", lambda: phone.rings)
    busy, refused = await asyncio.gather(*(phone.dial(uri(app)).ask("INVITE") for app in "bc"))
    assert (busy.status, refused.status) == (486, 503) and refused["Retry-After"]
    await outage
    program("keys.py", 9000, SECRET)
    await (await waits).does("BYE")
    await all_told({leaves.name: "123", waits.result().name: ""})


async def callback(site, calls):
    """Timers of calls without a leg are due after their owner's death."""
    def step(event):
        back = event["state"] or event["to"] + "00"  # the phone's address
        return {"state": back, "do": {
            "incoming": [{"answer": {}}],
            "left": [{"timer": {"back": 3}}] * (event.get("leg") == "caller"),
            "timer": [{"dial": {"to": [back]}}],
            "answered": [{"hangup": {}}],
        }.get(event["event"], [])}

    phone, *nodes = await start(site, 3, URL)
    app = await Server(step).listen()
    callers = [await phone.call(uri(f"u{number}")) for number in range(calls)]
    owner = (await nodes[0].rows("calls"))[0]["owner"]
    await asyncio.gather(*(call.does("BYE") for call in callers))
    await until("all have left", lambda: len(app.had(event="left")) >= calls)
    next(node for node in nodes if node.name == owner).kill()
    await until("all are over", lambda: len({event["call"] for event in app.had(event="over")}) == calls)
    await site.rest()
    assert (len(phone.called), len(phone.calls)) == (calls, 2 * calls)


async def unanswered(site):
    """The owner dies while `incoming` is asked: the heir asks the same."""
    phone, first, *_ = await start(site, 3, f"{URL}timeout_ms = 30000")
    never = asyncio.Future()
    app = await Server(lambda _: never).listen()
    doors, phone.doors = phone.doors, lambda: [first.ip]
    call = beside(phone.call(uri()))
    await app.hears(event="incoming")
    assert await first.count("app_requests_in_flight") == 1
    first.kill()
    app.step, phone.doors = lambda _: ANSWER, doors
    await call
    assert len({event["id"] for event in app.events}) == 1


async def examples(site):
    """Both as they are printed; without an engine their sounds fail, and all else goes on."""
    site.has("10.0.0.20")
    phone, _ = await start(site, 1, URL)
    desk = await Agent("desk").listen(("10.0.0.20", 5060))
    for file, called in ("examples/menu.py", "sales"), ("examples/callback.js", "desk"):
        process, call = program(file), phone.dial(uri())
        call.ours = "<sip:me@127.0.0.100>;tag=t"
        await call.does("INVITE")
        await press(call, 1)
        far = await desk.call_for(called)
        if called == "desk":
            call = await phone.call_for("me")
            await call.hears("ACK")
        await far.hears("ACK")
        await call.does("BYE")
        await far.hears("BYE")
        await site.rest()
        kill(process)


SCENES = {
    "app-examples": examples,
    "app-killed": partial(killed, calls=20, keys=6, deaths=1),
    "app-killed-owner": unanswered,
    "app-rolled-urls": partial(rolled, calls=20, keys=6, by_workers=False),
    "app-rolled-workers": partial(rolled, calls=20, keys=6, by_workers=True),
    "app-gone": partial(gone, seconds=0),
    "app-callback": partial(callback, calls=6),
    "full-app-killed": partial(killed, calls=1000, keys=10, deaths=0),
    "full-app-killed-members": partial(killed, calls=1000, keys=10, deaths=4),
    "full-app-rolled-urls": partial(rolled, calls=1000, keys=10, by_workers=False),
    "full-app-rolled-workers": partial(rolled, calls=1000, keys=10, by_workers=True),
    "full-app-gone": partial(gone, seconds=10),
    "full-app-callback": partial(callback, calls=200),
}
