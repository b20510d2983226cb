"""Workers by script, which answer when they are told to."""

import asyncio
import json
import time
from functools import partial

from agent import beside
from hosts import secret, until

from .stage import ANSWER, TOKEN, Server, press, soon, start, uri

UPGRADE = ["Connection: Upgrade", "Upgrade: websocket", "Sec-WebSocket-Version: 13",
           "Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==", "Sec-WebSocket-Protocol: callring.1"]


class Worker(Server):
    """Where `step` gives None, it does not answer."""

    async def join(self, node, **hello):
        status, _, reader, self.writer = await node.open("GET", f"/v1/workers/a?token={TOKEN}", token="", fields=UPGRADE)
        assert status == 101
        self.closed = beside(self.read(reader))
        await self.offer(**hello)
        return self

    async def offer(self, **hello):
        """Returns when its member knows."""
        mark = str(time.monotonic())
        self.say(hello)
        self.say({"call": "", "id": mark})
        await self.hears(stale=mark)

    def say(self, message):
        data = json.dumps(message).encode().ljust(126)
        self.writer.write(b"\x81\xfe" + len(data).to_bytes(2, "big") + bytes(4) + data)

    def answer(self, event, answer):
        self.say({"call": event["call"], "id": event["id"], **answer})

    def asked(self):
        return [event for event in self.events if "event" in event]

    async def read(self, reader):
        try:
            while True:
                kind, size = await reader.readexactly(2)
                data = await reader.readexactly(size if size < 126 else int.from_bytes(await reader.readexactly(2), "big"))
                if kind == 0x88:
                    return data[2:].decode()
                if kind == 0x89:
                    self.writer.write(b"\x8a\x80" + bytes(4))
                    continue
                self.events.append(event := {**json.loads(data), "at": time.monotonic()})
                if "event" in event and (answer := self.step(event)) is not None:
                    self.answer(event, answer)
        except (OSError, EOFError):
            return "broken"


def mute():
    return Worker(lambda _: None)


async def ten(site, bound):
    """One hangs, one dies. All are at two of three members, and calls at all three."""
    phone, *nodes = await start(site, 3, "timeout_ms = 3000")
    good = await asyncio.gather(*(Worker().join(nodes[at % 2], slots=0) for at in range(8)))
    calls = asyncio.gather(*(phone.call(uri()) for _ in range(20)))
    await until("calls wait for the first worker", lambda: phone.rings >= 20)
    hangs, dies = await asyncio.gather(*(mute().join(node, slots=10) for node in nodes[:2]))
    await until("their slots are taken", lambda: len(hangs.asked()) == len(dies.asked()) == 10)
    await asyncio.gather(*(one.offer(slots=4) for one in good))
    dies.writer.close()
    closed = time.monotonic()
    await calls
    again = {event["id"]: event["at"] for one in good for event in one.asked()}
    after_close = max(again[event["id"]] - closed for event in dies.asked())
    after_time = max(again[event["id"]] - event["at"] - 3 for event in hangs.asked())
    print(f"questions went on {after_close * 1e3:.0f} ms after the close, {after_time * 1e3:.0f} ms after the time-out")
    assert max(after_close, after_time) < bound
    late = hangs.asked()[0]
    hangs.answer(late, {"do": [{"hangup": {}}]})
    await hangs.hears(stale=late["id"], call=late["call"])
    await asyncio.gather(*(call.does("BYE") for call in calls.result()))
    await site.rest()


async def manners(site):
    """Slots, errors, versions, draining, a member's death, a token's end."""
    phone, *nodes = await start(site, 3, "timeout_ms = 30000\npatience_s = 600")
    call = beside(phone.call(uri()))
    owner = (await until("a call", lambda: nodes[0].rows("calls")))[0]["owner"]
    here, there, third = sorted(nodes, key=lambda node: node.name != owner)
    new = await mute().join(there, slots=1, versions=["2"])
    new.answer(await new.hears(n=1), {"error": "oops"})
    question = await new.hears(n=1, **{"try": 1})
    await new.offer(slots=0)
    new.answer(question, {**ANSWER, "version": "2"})
    call, old = await call, await Worker().join(here, slots=1, versions=["1"])
    await press(call, 5)
    await here.has("app_waiting", 1)
    doomed = await mute().join(third, slots=1)
    await doomed.hears(n=2, state_version="2")
    assert not old.asked() and not new.had(n=2)
    await new.offer(slots=1)
    third.kill()
    assert (await new.hears(n=2))["at"] - doomed.asked()[0]["at"] < 20, "no time-out is waited for"
    old.say(["nonsense"])
    assert "expected" in await soon(old.closed)
    secret("tokens", f"all {TOKEN} a read")
    assert await there.command("reload") and "token" in await soon(new.closed)


# 2.5 s: no further time-out is waited for. How fast it is, the full scene says.
SCENES = {"app-workers-ten": partial(ten, bound=2.5), "app-workers-manners": manners, "full-app-workers": partial(ten, bound=0.05)}
