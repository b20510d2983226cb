"""A configured queue serves its callers in order, with baresip as the agents' phones, while nodes
and a phone are killed (docs/queues.md)."""

import asyncio
import json
import re
from functools import partial

from hosts import HERE, PASSWORD, PATIENCE, VIRTUAL, until, written
from studio import Softphone, Studio, sound

MUSIC, COLLEAGUE = 300, 1000
AGENTS = {"ann": 700, "bob": 800, "cat": 900}


class AgentPhone(Softphone):
    """It registers at the cluster, and answers every call, also a second one."""

    async def start(self, hz):
        self.hz, self.uri = hz, f"sip:{self.user}@example.com"
        self.dir.mkdir()
        sound(self.dir / "voice.wav", hz, 600)
        await self.run(
            f'<{self.uri}>;outbound="sip:{VIRTUAL}";auth_pass={PASSWORD};answermode=auto',
            ("g711", "aubridge", "sndfile"),
            audio_source=f"aufile,{self.dir}/voice.wav",
            ausrc_srate=8000,
            ausrc_channels=1,
            audio_player="aubridge,none",
            snd_path=self.dir,
            rtp_ports="30000-32000",
        )
        await self.says("registered")
        return self

    def callers(self):
        """Returns the user of each call that has rung here."""
        heads = re.findall(r"(?ms)^INVITE sip:.*?\n\n", written(self.log))
        calls = {}
        for head in heads:
            user = re.search(r"From: .*sip:(\w+)@", head)[1]
            calls.setdefault(re.search("Call-ID: (.*)", head)[1], user)
        return list(calls.values())


class SupportLine:
    """The cluster and its phones, with the state that the queue must have."""

    def __init__(self, site):
        self.site, self.waiting, self.talking = site, [], {}

    async def open(self):
        self.site.route_list = """{ match.uri = "^sip:menu@", app = "menu" },
            { app = "b2bua", to = ["registered"], media = "relay" }"""
        targets = json.dumps([f"registered:{user}@example.com" for user in AGENTS])
        settings = f'queue = {{ agents = {targets}, music = "music.wav" }}'
        self.studio = await Studio(self.site).open(settings, {"music": (MUSIC, 10)}, users=AGENTS)
        self.agents = [
            await AgentPhone(number, user).start(hz)
            for number, (user, hz) in enumerate(AGENTS.items())
        ]
        self.served = {agent: [] for agent in self.agents}
        return self

    async def dial(self, user, uri, hz):
        call = (await self.studio.phone(hz=hz)).dial(uri)
        call.user, call.ours = user, f"<sip:{user}@{HERE}>;tag=t"
        await call.does("INVITE")
        return call

    async def queued_keys(self):
        shown = await self.site.living()[-1].command("queues", "show", "menu", "--json")
        return [caller["call"] for caller in json.loads(shown)["callers"]] if shown else None

    async def has_its_order(self, patience=PATIENCE):
        expected = [caller.key for caller in self.waiting]

        async def is_so():
            return await self.queued_keys() == expected

        await until(f"the queue has {[one.user for one in self.waiting]}", is_so, patience, 0.2)

    async def has_busy_agents(self, *agents):
        """Waits until these agents talk, and the others are available."""
        expected = ["talking" if agent in agents else "available" for agent in self.agents]

        async def is_so():
            shown = await self.site.holder.command("queues", "show", "menu", "--json")
            return shown and [one["state"] for one in json.loads(shown)["agents"]] == expected

        await until(f"the agents are {expected}", is_so, every=0.2)

    async def add_caller(self, number):
        caller = await self.dial(f"caller{number}", f"sip:menu@{VIRTUAL}", 400 + number % 3 * 100)
        rows = await self.site.holder.rows("calls")
        [caller.key] = [row["key"] for row in rows if f"sip:{caller.user}@" in row["from"]]
        self.waiting.append(caller)
        return caller

    async def talks(self, agent, caller):
        """Waits for audio in both directions. No agent may have rung for any other call."""
        self.talking[agent] = caller
        self.served[agent].append(caller.user)
        await until(f"{agent.user} rings", lambda: len(agent.callers()) >= len(self.served[agent]))
        for one in self.agents:
            assert one.callers() == self.served[one], (one.user, one.callers(), self.served[one])
        await asyncio.gather(caller.gets(agent.hz), agent.gets(caller.hz))

    async def serve_next(self):
        """Ends the oldest conversation. Its agent must get the first caller."""
        agent = next(iter(self.talking))
        await self.talking.pop(agent).end()
        if self.waiting:
            await self.talks(agent, self.waiting.pop(0))
            await self.has_its_order()

    async def restart(self, node):
        node.start()
        await self.site.meet()
        await self.studio.whole()
        await until("the calls are replicated", lambda: self.site.holder.command("safe-to-stop"))

    async def lose_phone(self):
        """Kills the phone of a conversation. Its caller must return to the front."""
        agent, caller = self.talking.popitem()
        agent.kill()
        self.waiting.insert(0, caller)
        await self.has_its_order(2 * PATIENCE)
        await caller.gets(MUSIC)


async def support_line(site, callers, is_thorough):
    line = await SupportLine(site).open()
    *idle, busy = line.agents
    await line.talks(busy, await line.dial("colleague", busy.uri, COLLEAGUE))

    for number in range(callers):
        caller = await line.add_caller(number)
        if idle:
            [agent] = await until("an agent rings", lambda: [one for one in idle if one.callers()])
            idle.remove(agent)
            await line.talks(agent, line.waiting.pop())
        else:
            await caller.gets(MUSIC)
        await line.has_its_order()

    await line.serve_next()
    for node in site.nodes if is_thorough else site.nodes[:1]:
        line.studio.kill(node)
        await line.serve_next()
        if is_thorough:
            await line.restart(node)
            await line.has_its_order()

    if is_thorough:
        await line.lose_phone()
    while line.talking:
        await line.serve_next()
    await site.rest()
    await line.studio.empty()


async def hold_and_transfer(site):
    """An agent holds its caller, and then passes it to a colleague, who is an agent too."""
    line = await SupportLine(site).open()
    await line.has_busy_agents()
    caller = await line.add_caller(0)
    [agent] = await until("an agent rings", lambda: [one for one in line.agents if one.callers()])
    await line.talks(agent, caller)

    agent.order("hold")
    await agent.logs("a=recvonly")
    await line.has_busy_agents(agent)
    agent.order("resume")
    # After a hold, baresip no longer writes what it receives to its file.
    await caller.gets(agent.hz)

    colleague = next(one for one in line.agents if one is not agent)
    agent.order("transfer", colleague.uri)
    await line.talks(colleague, caller)
    await line.has_busy_agents(colleague)

    await caller.end()
    await line.has_busy_agents()
    await site.rest()
    await line.studio.empty()


SCENES = {
    "queue-transfer": hold_and_transfer,
    "queue-agents": partial(support_line, callers=5, is_thorough=False),
    "full-queue-agents": partial(support_line, callers=10, is_thorough=True),
}
