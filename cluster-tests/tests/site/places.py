"""Where new calls begin, as docs/topology.md tells it."""

import asyncio
from collections import Counter

from agent import Agent
from crowds import each
from hosts import FAR, HERE, until
from reloads import reload

PEER = f'[[peer]]\nname = "pbx"\nsources = ["{HERE}"]\n'


class Caller:
    async def at(self, site, door):
        self.door, self.numbers = door, iter(range(10**9))
        self.near = await Agent("near", doors=lambda: [door.address]).listen((HERE, 5100))
        self.far = await Agent("far", doors=self.near.doors).listen(FAR)
        return self

    async def owners(self, count, *fields):
        """Who owns so many new calls."""
        name = f"far{next(self.numbers)}x"
        for _ in range(count):
            assert (await self.near.dial(f"sip:{name}@example.com").ask("INVITE", proof=fields)).status == 200

        async def listed():
            rows = [row["owner"] for row in await self.door.rows("calls") or [] if name in row["to"]]
            return len(rows) == count and Counter(rows)

        return await until("they are listed", listed)

    async def intake(self, name):
        return {row["name"]: row["intake"] for row in await self.door.rows("members") or []}.get(name)


async def routes(site):
    """A member without the label passes calls on; those of one conference begin together; the callee is told the source."""
    site.tables, site.own = PEER, {name: ', labels = ["mixer"]' for name in ("n2", "n3")}
    site.routed = ', label = "mixer", affinity = "X-Conference", headers = { add = ["X-Source: ${source}"] }'
    site.limits = 'scanners = ["Friendly-Scanner"]'
    n1, n2, n3 = await site.cluster(["alice"], virtual=False)
    caller = await Caller().at(site, n1)
    assert "labels of n2: mixer" in await n1.command("members")
    assert set(await caller.owners(25)) == {"n2", "n3"}
    assert (await caller.far.call_for("far0x")).heard[0]["X-Source"] == HERE
    together = await caller.owners(5, "X-Conference: 7")
    for door in n2, n3:
        caller.near.doors = lambda: [door.address]
        together += await caller.owners(5, "X-Conference: 7")
    assert len(together) == 1, together

    site.has("10.9.0.66")
    caller.near.doors = lambda: [n1.address]
    stranger, agent = await Agent("scan", doors=caller.near.doors).listen(("10.9.0.66", 5060)), ["User-Agent: friendly-scanner 1"]
    scan = asyncio.ensure_future(stranger.dial("sip:100@example.com").ask("OPTIONS", proof=agent))
    await stranger.dial("sip:100@example.com").ask("OPTIONS")
    await caller.near.dial("sip:100@example.com").ask("OPTIONS", proof=agent)
    await until("the scan is counted", lambda: "why=\"scanner\"" in open("n1.log").read())
    assert not scan.done()

    await n2.leave(), await n3.leave()
    await site.meet()
    assert (await caller.near.dial("sip:far@example.com").ask("INVITE")).status == 503


async def members(site):
    """Behind an edge: one that stands by, one that is young, one that fails."""
    site.tables, site.own = PEER, {"n3": ", ramp_up_s = 3600", "n4": ", standby = true"}
    edge, n2, n3, n4 = await site.cluster(["alice"], ["edge"] + ["member"] * 3, virtual=False)
    caller = await Caller().at(site, edge)
    said = await edge.command("members")
    assert "alive,10%" in said and "alive,standby" in said, said
    owners = await caller.owners(60)
    assert owners["n3"] < 20 and "n4" not in owners, owners

    async def is_spared():
        await each(lambda _: caller.near.dial("sip:far@example.com").ask("INVITE"), range(20))
        return await caller.intake("n2") == 5

    caller.far.objection = lambda request: (500, [])
    for _ in range(10):
        assert not await is_spared(), "that is the callee's fault"
        await asyncio.sleep(0.2)
    caller.far.objection = lambda request: None
    await reload(n2, ("limits = { ", "limits = { calls = 1"))
    await until("n2 is spared", is_spared)
    await n2.leave(), await n3.leave()
    await site.meet()
    assert await caller.owners(5) == {"n4": 5}


SCENES = {f"place-{one.__name__}": one for one in (routes, members)}
