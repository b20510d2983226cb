"""A server behind the cluster fails during a call (docs/pbx.md)."""

import asyncio
import json
import time
from functools import partial
from pathlib import Path

from agent import Agent
from asterisk import Asterisk
from asterisk_calls import pbx_recipe
from hosts import HERE, until
from recovery import Endpoints
from studio import TOP, Engine, Voice, sound

PAGE = (TOP / "docs/pbx.md").read_text().split("\n### Resuming an IVR\n")[1]
SERVERS = "10.9.0.30", "10.9.0.31"
WELCOME, ACCOUNT, HOLD = 500, 900, 700


async def start_cluster(site, relay=False, balance="order"):
    site.registers = False
    more = f', hold = "{Path("hold.wav").absolute()}"' * relay
    targets = [f"sip:100@{one}" for one in SERVERS]
    site.route_list = f'{{ to = {targets}, on_lost = "redial", balance = "{balance}"{more} }}'
    site.tables = f"""[cdr]\nfile = "NODE.cdr"\n[[peer]]\nname = "phones"\nsources = ["{HERE}"]
        [[peer]]\nname = "farm"\nsources = {[*SERVERS]}\naddress = {[*SERVERS]}
        options_interval_s = 1\n"""
    if relay:
        sound("hold.wav", HOLD, 2)
        at = Engine(site, "10.9.0.201").host
        site.tables += f'[[media]]\nng = "{at}:2223"\nng_tcp = "{at}:2224"\ndead_ms = 30000'
    return await site.cluster([], virtual=False)


async def agent(address, hz=0):
    one = await Agent("alice").listen(address)
    one.new_call = partial(Voice, hz=hz)
    return one


async def wait_servers(site, field, expected):
    async def agrees(node):
        rows = json.loads(await node.command("peers", "servers", "--json") or "[]")
        return [row[field] for row in rows] == expected

    for node in site.living():
        await until(f"{node.name} lists {field} as {expected}", partial(agrees, node))


async def ivr(site, relay):
    """The documented dialplan resumes its step after Asterisk and the call's owner are killed."""
    dialplan = PAGE.split("```ini\n")[1].split("```")[0].replace("/srv/ivr", str(Path.cwd()))
    pjsip = pbx_recipe([f"10.9.0.{number}" for number in (1, 2, 3)])
    first, second = [
        await Asterisk(f"pbx{at}", dialplan).start(site, address, pjsip)
        for at, address in enumerate(SERVERS)
    ]
    owner, *_ = await start_cluster(site, relay)
    call = await (await agent((HERE, 5070), HOLD)).call(f"sip:100@{owner.address}")
    await call.gets(WELCOME)
    await call.press(1)
    await call.gets(ACCOUNT)
    first.process.kill()
    owner.kill()
    await until("the second server has the call", lambda: second.received("ACK"))
    await call.gets(ACCOUNT)
    await until("the caller has a live target", lambda: owner.address not in call.target)
    assert len(await second.channels()) == 1
    await call.end()
    await second.wait_idle()


async def maintenance(site):
    """A relayed call is moved by a drain, and returns when its new server's port closes."""
    site.has(*SERVERS)
    first, second = (
        await agent((SERVERS[0], 5060), WELCOME),
        await agent((SERVERS[1], 5060), ACCOUNT),
    )
    owner, other, third = await start_cluster(site, relay=True)
    call = await (await agent((HERE, 5070))).call(f"sip:100@{owner.address}")
    old = await first.call_for("100")
    await call.gets(WELCOME)
    await wait_servers(site, "calls", [1, 0])

    second.answers = False
    assert not await other.command("peers", "drain", "10.9.0.99")
    assert await other.command("peers", "drain", SERVERS[0], "--move")
    new = await second.call_for("100")
    await call.gets(HOLD)
    new.accept(new.heard[0])
    await call.gets(ACCOUNT)
    await old.hears("BYE")
    await wait_servers(site, "draining", [True, False])
    assert await third.command("peers", "undrain", SERVERS[0])
    await wait_servers(site, "draining", [False, False])

    second.socket.close()
    new.humming.cancel()
    [invite, *_] = (await first.call_for("100")).heard
    await call.gets(WELCOME)
    assert invite["X-Callring-Resumed"] == "2" and not call.heard
    assert "redial 2" in await other.command("why", invite["X-Callring-Call"])
    # The server shares this event loop, and must keep responding to its probes.
    assert await asyncio.to_thread(site.metric, 'redials_total{stage="connected"}') == 2
    await call.end()
    cdr = json.loads(await until("a CDR", Path(f"{owner.name}.cdr").read_text))
    assert [leg["destination"] for leg in cdr["lost_legs"]] == [f"{one}:5060" for one in SERVERS]
    assert (cdr["destination"], cdr["ended_by"]) == (f"{SERVERS[0]}:5060", "caller"), cdr


async def crowd(site, count=1000):
    """Prints when the calls of a killed server are connected again. This is a benchmark."""
    site.shards = 1
    site.has(*SERVERS)
    first, second = [await Endpoints((one, 5060)).start() for one in SERVERS]
    owner, *_ = await start_cluster(site, balance="round_robin")
    callers = await Endpoints((HERE, 5070)).start()
    calls = {f"c{at}": (owner.address, 5060) for at in range(2 * count)}
    await callers.transact_all("INVITE", calls)
    await wait_servers(site, "calls", [count, count])
    start = time.monotonic()
    first.transport.close()
    await until("the callers have new SDP", lambda: len(callers.refreshes) >= count)
    times = [at - start for at, _ in callers.refreshes.values()]
    print(f"  {count} calls: the first after {min(times):.2f} s, the last after {max(times):.2f} s")
    await wait_servers(site, "calls", [0, 2 * count])
    assert len(callers.refreshes) == count and not callers.ended and not second.ended


SCENES = {
    "redial-maintenance": maintenance,
    "redial-asterisk-direct": partial(ivr, relay=False),
    "redial-asterisk-relay": partial(ivr, relay=True),
    "full-redial": crowd,
}
