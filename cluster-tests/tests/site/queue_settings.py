"""A queue without code announces a position, overflows and lets its agent transfer a caller. The
web page shows it meanwhile. A reload changes it while callers wait (docs/queues.md)."""

import asyncio
import json
from urllib.parse import quote

from consultation import SpeechServer
from hosts import HERE, VIRTUAL, until
from reloads import reload
from screens import MARKUP, Page
from studio import Studio, Voice

MUSIC, CALLER, AGENT, DESK, SPEECH = 300, 400, 600, 800, 900
ANN = f"sip:ann@{HERE}:5070"

SETTINGS = (
    f"tts_url = 'http://{HERE}:9100/', allow_plain = true, dial_to = ['@{HERE}:50[78]0$'], "
    f"queue = {{ name = '{MARKUP}', agents = ['{ANN}'], max = 1, music = 'music.wav', "
    f"announce_s = 5, overflow = 'sip:desk@{HERE}:5080' }}"
)


async def call_queue(studio: Studio) -> Voice:
    return await (await studio.phone(hz=CALLER)).call(f"sip:menu@{VIRTUAL}")


async def queue_without_code(site) -> None:
    speech = SpeechServer()
    speech.is_open.set()
    await asyncio.start_server(speech.serve, HERE, 9100)
    studio = await Studio(site).open(SETTINGS, {"music": (MUSIC, 10), "speech": (SPEECH, 1)})
    agents = await studio.phone((HERE, 5070), hz=AGENT)
    office = await studio.phone((HERE, 5080), hz=DESK)
    node = site.nodes[0]
    await until("the agent has paused", lambda: node.command("queues", "pause", MARKUP, ANN))

    caller = await call_queue(studio)
    await until("the position is announced twice", lambda: caller.notes().count(SPEECH) >= 2)
    await caller.gets(MUSIC)
    assert speech.requests[0]["text"] == "You are number 1 in the queue.", speech.requests

    refused = await call_queue(studio)
    await office.call_for("desk")
    await refused.gets(DESK)
    await refused.end()

    page = Page(node)
    await page.shows("#verdict", ".")
    page.type("5")
    await page.shows("#queue-list [data-column=Queue]", "^<img src=x")
    await page.shows("#queue-list [data-column=Refused]", "^1$")
    await page.shows("#queue-list [data-column=State]", "^paused$")
    await page.shows("#queue-list [data-column=Position]", "^1$")

    await node.command("queues", "login", MARKUP, ANN)
    agent = await agents.call_for("ann")
    await asyncio.gather(caller.gets(AGENT), agent.gets(CALLER))
    await page.shows("#queue-list [data-column=State]", "^talking$")
    assert not page.faults, page.faults

    final = await agent.ask("REFER", proof=[f"Refer-To: <sip:expert@{HERE}:5080>"])
    assert final.status == 202, final.head
    await agent.hears("NOTIFY", "200 OK")
    await agent.end()
    expert = await office.call_for("expert")
    await asyncio.gather(caller.gets(DESK), expert.gets(CALLER))
    await caller.end()
    await expert.hears("BYE")
    await site.rest()
    await studio.empty()


async def transfer_attended(agent: Voice, target: str) -> None:
    await agent.does("INVITE", "sendonly")
    consultation = await agent.agent.call(target)
    tag = consultation.theirs.partition(";tag=")[2]
    replaces = quote(f"{consultation.name};to-tag={tag};from-tag=t")
    final = await agent.ask("REFER", proof=[f"Refer-To: <{target}?Replaces={replaces}>"])
    assert final.status == 202, final.head
    await agent.hears("NOTIFY", "200 OK")
    await agent.end()


async def reloaded_queue(site) -> None:
    """The reloads rename the queue and give it an agent, and then remove that agent."""
    site.route_list = f"""{{ match.uri = "^sip:menu@", app = "menu" }},
        {{ app = "b2bua", to = ["sip:expert@{HERE}:5080"], media = "relay" }}"""
    table = "name = 'old', agents = []"
    settings = f"dial_to = ['@{HERE}:50[78]0$'], queue = {{ {table}, music = 'music.wav' }}"
    studio = await Studio(site).open(settings, {"music": (MUSIC, 10)})
    agents = await studio.phone((HERE, 5070), hz=AGENT)
    office = await studio.phone((HERE, 5080), hz=DESK)

    async def has_callers(count: int) -> bool:
        listed = json.loads(await site.holder.command("queues", "--json") or '{"queues": []}')
        return sum(queue["size"] for queue in listed["queues"]) == count

    async def change(old: str, new: str) -> None:
        for node in site.nodes:
            assert await reload(node, (old, new))

    first = await call_queue(studio)
    await until("a caller waits", lambda: has_callers(1))
    second = await call_queue(studio)
    await until("two callers wait", lambda: has_callers(2))
    await change(table, f"name = 'new', agents = ['{ANN}']")
    agent = await agents.call_for("ann")
    await first.gets(AGENT)
    third = await call_queue(studio)

    await transfer_attended(agent, f"sip:expert@{VIRTUAL}")
    expert = await office.call_for("expert")
    await asyncio.gather(first.gets(DESK), expert.gets(CALLER))
    agent = await agents.call_for("ann")
    await second.gets(AGENT)

    await change(f"['{ANN}']", f"['sip:eve@{HERE}:5080']")
    await office.call_for("eve")
    await asyncio.gather(second.gets(AGENT), third.gets(DESK))
    for caller in first, second, third:
        await caller.end()
    await agent.hears("BYE")
    await site.rest()
    await studio.empty()


SCENES = {"queue-without-code": queue_without_code, "queue-reload": reloaded_queue}
