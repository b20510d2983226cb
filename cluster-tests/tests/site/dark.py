"""All members are down at once, as docs/persistence.md tells it. Times are printed; they decide nothing."""

import asyncio
import os
import random
import socket
import time
from contextlib import suppress
from functools import partial

from agent import Agent
from crowds import each
from hosts import FAR, HERE, run, spawn, until, written

DISK, REDIS = 'disk = "NODE.store"', f'redis = "redis://:sesame@{HERE}/3"'
SO_RCVBUFFORCE = 33
WAITS = '\nack = "disk"'


def hurry(agent):
    """Thousands of phones are asked at this one socket, of which asyncio reads one datagram a turn."""
    twin = agent.socket.get_extra_info("socket").dup()
    with suppress(PermissionError):
        twin.setsockopt(socket.SOL_SOCKET, SO_RCVBUFFORCE, 8 << 20)

    def drain():
        with suppress(BlockingIOError):
            for _ in range(500):
                agent.datagram_received(*twin.recvfrom(65536, socket.MSG_DONTWAIT))

    asyncio.get_running_loop().add_reader(twin, drain)


class Night:
    """Members that join a caller to the far end; both speak UDP to whichever lives."""

    def __init__(self, site):
        self.site, self.numbers = site, iter(range(10**9))

    async def begin(self, count, store, wait_s=5):
        site, doors = self.site, lambda: [node.address for node in self.site.living()]
        site.tables = f'[replication]\ncopies = 2\nstore_wait_s = {wait_s}\n{store}\n[[peer]]\nname = "all"\nsources = ["{HERE}"]'
        await site.cluster(["alice"], ["member"] * count, virtual=False)
        self.near, self.far = await Agent("near", doors=doors).listen((HERE, 5100)), await Agent("far", doors=doors).listen(FAR)
        hurry(self.near), hurry(self.far)
        return self

    async def call(self, _=None):
        user = f"far{next(self.numbers)}"
        return await self.near.call(f"sip:{user}@example.com"), await self.far.call_for(user)

    def cut(self):
        for node in self.site.living():
            node.process.kill()
        for node in self.site.living():
            node.kill()

    async def dawn(self, nodes):
        for node in random.sample(nodes, len(nodes)):
            node.start()
            await asyncio.sleep(random.random() / 2)
        await self.site.meet()

    async def goes_on(self, ends):
        near, far = ends
        before = far.count("INFO")
        status = (await near.ask("INFO")).status
        if (outcome := (status, far.count("INFO") - before)) != (200, 1):
            print(f"  {time.strftime('%X')} call {near.name}: status and INFOs passed on {outcome}; BYEs", near.count("BYE"), far.count("BYE"))
        return outcome == (200, 1)


def has_ended(ends):
    return all(end.count("BYE") for end in ends)


async def cut(site, members=3, count=30, rounds=1, store=DISK):
    """In each round one member is late. A phone that has hung up in the dark leaves nobody alone."""
    site.under = ["nice"] * (count > 1000)  # all phones are one process, and no node's competitor
    night = await Night(site).begin(members, store)
    phone = await Agent("alice", doors=night.near.doors).listen((HERE, 5101))
    await phone.binding().does("REGISTER")
    calls = await each(night.call, range(count), 100)
    for _ in range(rounds):
        (gone, left), (over, _) = await night.call(), await night.call()
        await over.does("BYE")
        if "ack" not in store:
            await asyncio.sleep(1)  # what is promised
        night.cut()
        del night.near.calls[gone.name]
        late, *others = random.sample(site.nodes, members)
        begun = time.monotonic()
        await night.dawn(others)
        assert (await over.ask("INFO")).status == 481  # it is 503 once the tombstone is purged
        went = await each(night.goes_on, calls, 100)
        kept, failed = sum(went), [ends for ends, goes in zip(calls, went) if not goes]
        print(f"  {kept} of {count} went on, within {time.monotonic() - begun:.1f} s")
        assert len(failed) <= count // 1000
        await left.hears("BYE", patience=120)
        await (await night.near.call("sip:alice@example.com")).does("BYE")
        await night.dawn([late])
        await until("copies are whole", lambda: late.command("safe-to-stop"), 120)
        assert (await over.ask("INFO")).status == 481
        for ends in failed:  # its only record may have been the late member's
            await until("nobody is left alone in a call", lambda: has_ended(ends) or night.goes_on(ends), every=1)
            if has_ended(ends):
                calls[calls.index(ends)] = await night.call()
    await each(lambda ends: ends[0].does("BYE"), calls, 100)
    await each(lambda ends: ends[1].hears("BYE"), calls, 100)
    await site.rest()


async def past(site):
    """Who was dead before the cut brings no call back that has ended since; a damaged file keeps nobody from starting."""
    night = await Night(site).begin(3, DISK + WAITS)
    n1, n2, n3 = site.nodes
    ended, stands = await each(night.call, range(20)), await each(night.call, range(20))
    n1.kill()
    await each(lambda ends: ends[0].does("BYE"), ended)
    await site.meet()
    await until("copies are whole", lambda: n2.command("safe-to-stop"))
    for node in n2, n3:
        await until("it is given up", lambda: given_up(node))
    await night.call()  # its 200 has waited for all that was to be written
    night.cut()
    with open("n3.store/records", "r+b") as file:
        file.seek(os.path.getsize(file.name) // 2)
        file.write(bytes(4096))
    await night.dawn(site.nodes)
    assert "is damaged" in written("n3") and os.path.exists("n3.store/records.unreadable.1")
    assert all(await each(night.goes_on, stands))
    assert {(await near.ask("INFO")).status for near, _ in ended} == {481}

    # One that restarts among the living has no use for its records either.
    n2.kill()
    await night.dawn([n2])
    assert all(await each(night.goes_on, stands))


async def alone(site):
    """A call that never had a copy."""
    night = await Night(site).begin(1, DISK + WAITS)
    call = await night.call()
    night.cut()
    await night.dawn(site.nodes)
    assert await night.goes_on(call)


async def given_up(node):
    return any(row["name"] == "n1" and row["state"] == "down" for row in await node.rows("members") or [])


def start_redis():
    return spawn("redis", "redis-server", "--bind", HERE, "--save", "", "--requirepass", "sesame")


async def redis(site):
    """Redis dies under calls, and comes back empty."""
    fields = lambda node: int(run(f"redis-cli --no-auth-warning -h {HERE} -a sesame -n 3 hlen callring:site:{node.name}"))
    server = start_redis()
    night = await Night(site).begin(3, REDIS)
    calls = await each(night.call, range(15))
    server.kill(), server.wait()
    calls += await each(night.call, range(15))
    await until("all have noticed", lambda: all("can't be stored" in written(node.name) for node in site.nodes))
    assert all(node.metric("store_failures_total") for node in site.nodes)
    server = start_redis()
    await until("all go on", lambda: all("stored again" in written(node.name) for node in site.nodes))
    # Two copies of each call, and three fields of each member's own.
    await until("Redis has all again", lambda: sum(map(fields, site.nodes)) >= 2 * len(calls) + 3 * 3)
    night.cut()
    await night.dawn(site.nodes)
    assert all(await each(night.goes_on, calls))


async def price(site, store):
    """What the store adds to the 200."""
    if "redis" in store:
        start_redis()
    night, times = await Night(site).begin(3, store), []
    for _ in range(500):
        begun = time.monotonic()
        call = await night.near.call("sip:far@example.com")
        times.append(1000 * (time.monotonic() - begun))
        await call.does("BYE")
    times.sort()
    print(f"  {store.split()[:1]}, waits: {'ack' in store}: p50 {times[250]:.1f} ms, p99 {times[495]:.1f} ms")


SCENES = {"dark-cut": cut, "dark-waits": partial(cut, store=DISK + WAITS), "dark-past": past, "dark-redis": redis}
SCENES["dark-alone"] = alone
SCENES["full-dark-cut"] = partial(cut, members=5, count=10_000, rounds=int(os.environ.get("ROUNDS", 20)))
for name, store in dict(none="", disk=DISK, synced=DISK + WAITS, redis=REDIS, asked=REDIS + WAITS).items():
    SCENES[f"full-dark-price-{name}"] = partial(price, store=store)
