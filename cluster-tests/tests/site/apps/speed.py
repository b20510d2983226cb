"""What an application adds, and what a slow one costs. Figures are printed; they mean something for an
optimised build on a quiet machine."""

import asyncio
import os
import time
from collections import Counter
from functools import partial
from pathlib import Path

from agent import beside

from .stage import ANSWER, SECRET, TOKEN, URL, Server, program, start, uri


async def answered_ms(phone, user):
    begun = time.monotonic()
    call = await phone.call(uri(user))
    took = time.monotonic() - begun
    await call.does("BYE")
    await asyncio.sleep(0.005)  # its last events are not the next one's business
    return took * 1e3


def quantiles(times):
    return [sorted(times)[int(len(times) * share)] for share in (0.5, 0.99)]


def busy_s(node):
    return sum(map(int, Path(f"/proc/{node.process.pid}/stat").read_text().split()[13:15])) / os.sysconf("SC_CLK_TCK")


async def speed(site, members, by):
    phone, *nodes = await start(site, members, URL * (by == "http"))
    if by == "relay":  # calls at the first member, workers at the others
        phone.doors = lambda: [nodes[0].ip]
    for words in [(9000, SECRET)] if by == "http" else [(node.workers, TOKEN) for node in nodes[by == "relay":]]:
        program("keys.js", *words)
    pairs = [[await answered_ms(phone, user) for user in ("answer", "a")] for _ in range(1200)][200:]
    own, remote = map(quantiles, zip(*pairs))
    print(f"{members} member(s), by {by}: the 200 comes {remote[0] - own[0]:.2f} ms (p50), {remote[1] - own[1]:.2f} ms (p99) "
          f"later than that of `answer` ({own[0]:.2f}, {own[1]:.2f})")

    async def so_far():
        return sum([await node.count("app_events_total", "answered") for node in nodes]), sum(map(busy_s, nodes))

    await asyncio.gather(*(phone.call(uri("spin")) for _ in range(100)))
    before, _, after = await so_far(), await asyncio.sleep(5), await so_far()
    events, busy = (new - old for new, old in zip(after, before))
    print(f"  {events / 5:.0f} timer events a second; {events / busy:.0f} for each second of CPU of all members together")


async def slow(site, rate, seconds, max_asked):
    """Each answer takes a second."""
    phone, node = await start(site, 1, f'{URL}max_asked = {max_asked}\n[app.b]\nurl = "http://127.0.0.1:9001/"')
    app = await Server(lambda event: asyncio.sleep(1, ANSWER if event["n"] == 1 else {})).listen()
    await Server().listen(9001)

    async def caller():
        call = phone.dial(uri())
        status = (await call.ask("INVITE")).status
        return (await call.does("BYE")).status if status == 200 else status

    calls, others, memory, begun = [], [], [], time.monotonic()
    for number in range(rate * seconds):
        await asyncio.sleep(begun + number / rate - time.monotonic())
        calls.append(beside(caller()))
        if number % (rate // 10) == 0:
            others.append(beside(answered_ms(phone, "b")))
            memory.append(node.kilobytes() / 1024)
    statuses, others = Counter(await asyncio.gather(*calls)), quantiles(await asyncio.gather(*others))
    # Transactions are remembered for 32 s.
    settled, last = max(memory[:450]), max(memory)
    print(f"{rate} calls a second for {seconds} s: {dict(statuses)}; {settled:.0f} MB within 45 s, {last:.0f} MB at most; "
          f"another application's 200 after {others[0]:.1f} ms (p50), {others[1]:.1f} ms (p99)")
    assert set(statuses) == {200, 503} and last < 1.25 * settled and others[0] < 500
    times = [event["at"] for event in app.events]
    assert all(later - one > 0.99 for one, later in zip(times, times[max_asked:])), "more than max_asked at once"


SCENES = {
    "app-slow": partial(slow, rate=50, seconds=1, max_asked=8),
    "full-app-slow": partial(slow, rate=500, seconds=90, max_asked=256),
    "full-app-speed-relay-3": partial(speed, members=3, by="relay"),
    **{f"full-app-speed-{by}-{members}": partial(speed, members=members, by=by) for by in ("http", "worker") for members in (1, 3)},
}
