"""How long calls take: beside a flood of handshakes (C19 in README.md), and to phones whose member
has just died. Phones are scripts. Times are printed; they decide nothing."""

import asyncio
import sys
import time
from pathlib import Path

from agent import ALLOW, Agent, beside
from crowds import crowd, each, kept, talk
from hosts import FAR, HERE, VIRTUAL, run, spawn, until, written

USERS = [f"u{number}" for number in range(100)]


def tell(what, times):
    at = lambda share: f"{1000 * sorted(times)[int(share * (len(times) - 1))]:.0f} ms"
    print(f"  {what}: p50 {at(0.5)}, p99 {at(0.99)} of {len(times)}")


async def paced(work, things, rate):
    begun, tasks = time.monotonic(), []
    for at, thing in enumerate(things):
        await asyncio.sleep(begun + at / rate - time.monotonic())
        tasks.append(beside(work(thing)))
    return await asyncio.gather(*tasks)


async def c19(site, rate=2000, dripping=5000, sources=1):
    phones, far = await crowd(site, 50, ["tls"])
    calls = await each(lambda phone: talk(phone, far), phones)
    dies, *others = site.nodes
    doors, before = [node.address for node in others], others[0].kilobytes()
    caller = await Agent("u0", doors=lambda: doors).listen((HERE, 5999))
    run(f"""ip route add local 10.66.0.0/24 dev lo
        for host in n2 n3; do ip -n $host route add 10.66.0.0/24 via {HERE}; done""")

    def flood(seconds):
        words = [Path(__file__).with_name("flood.py"), seconds, rate, dripping, sources, *doors]
        process = spawn("flood", sys.executable, *map(str, words))
        return until("the flood is over", lambda: process.poll() == 0)

    async def call(_):
        begun = time.monotonic()
        near = await caller.call("sip:far@example.com")
        took = time.monotonic() - begun
        await near.does("BYE")
        return took

    calm, flooded = [], []
    for _ in range(4):  # by turns, so that what else the machine does meets both
        calm += await paced(call, range(250), 40)
        over = flood(8)
        await asyncio.sleep(1.5)
        flooded += await paced(call, range(250), 40)
        await over
        await asyncio.sleep(1)
    tell("calls over UDP", calm)
    tell("beside the flood", flooded)
    over = flood(40)
    await asyncio.sleep(25)
    dies.kill()
    begun, then = time.monotonic(), others[0].kilobytes()
    await until("all are back", lambda: all(one.registered.is_set() and one.door in doors for one in phones), 15)
    print(f"  back after {time.monotonic() - begun:.1f} s")
    await each(kept, calls)
    await over
    print(f"  {sum(map(int, written('flood').split())) / (4 * 8 + 40):.0f} ClientHellos a second")
    print(f"  at a member {then - before} kB more after 25 s of them, {others[0].kilobytes() - before} kB after 40 s")


async def c19_spread(site):
    """From so many sources that each ClientHello is answered."""
    await c19(site, 500, 0, 249)


class Callee(Agent):
    """A way to a phone, with its `reg-id` if it has several. Notes when it last began to register, and when it rang."""

    def __init__(self, user, by, doors, way=None):
        super().__init__(user, by, doors)
        self.way, self.rang = way, None

    def about(self):
        if not self.way:
            return super().about()
        instance = f'+sip.instance="<urn:uuid:00000000-0000-1000-8000-{self.user[1:]:0>12}>"'
        return [f"{super().about()[0]};{instance};reg-id={self.way}", "Supported: outbound", ALLOW]

    def send(self, data, to):
        if data.startswith(b"REGISTER") and b"Authorization" not in data:
            self.asked = time.monotonic()
        super().send(data, to)

    def objection(self, request):
        if request.method == "INVITE":
            self.rang = self.rang or time.monotonic()


async def call_all(far, phones):
    """Each is called, all within two seconds. When."""

    async def call(phone):
        begun = time.monotonic()
        await (await far.call(f"sip:{phone.user}@example.com")).does("BYE")
        return begun

    return await paced(call, phones, len(phones) / 2)


async def second(site):
    n1, n2, n3 = await site.cluster([*USERS, "far"], virtual=False)
    far = await Agent("far", doors=lambda: [n2.address, n3.address]).listen(FAR)
    lost = [Callee(user, "tls", lambda: [n1.address], 1) for user in USERS]
    phones = [Callee(user, "tls", lambda: [n2.address], 2) for user in USERS]
    for some in lost[::2], phones, lost[1::2]:  # the older way of some, the younger one of others
        await each(Agent.register, some)
    n1.away()
    begun = await call_all(far, phones)
    tell("from the INVITE", [phone.rang - at for phone, at in zip(phones, begun)])


async def moved(site, by="tls"):
    n1, n2, _ = await site.cluster([*USERS, "far"])
    far = await Agent("far", doors=lambda: [VIRTUAL]).listen(FAR)
    phones = [Callee(user, by, far.doors) for user in USERS]
    for at, phone in enumerate(phones):
        if by == "udp":
            await phone.listen((HERE, 6000 + at))
        await (phone.binding().does("REGISTER") if by == "udp" else phone.register())
    n1.away()
    site.move_to(n2)
    begun = await call_all(far, phones)
    tell("from the INVITE", [phone.rang - at for phone, at in zip(phones, begun)])


async def moved_udp(site):
    await moved(site, "udp")


async def back(site):
    n1, n2, n3 = await site.cluster([*USERS, "far"], virtual=False)
    far = await Agent("far", doors=lambda: [n2.address, n3.address]).listen(FAR)
    phones = await each(Agent.register, [Callee(user, "tls", lambda: [n1.address]) for user in USERS])
    n1.kill()
    calls = beside(call_all(far, phones))
    await asyncio.sleep(3)
    for phone in phones:  # before its member is given up, and after
        phone.doors = far.doors
        await asyncio.sleep(0.06)
    await calls
    tell("from its REGISTER", [phone.rang - phone.asked for phone in phones])


SCENES = {f"{one.__name__}-script": one for one in (c19, c19_spread)}
SCENES.update({f"ring-{one.__name__}-script": one for one in (second, moved, moved_udp, back)})
