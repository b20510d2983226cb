"""A queue without code announces a position, overflows and lets its agent transfer a caller. The
web page shows it meanwhile (docs/queues.md)."""

import asyncio

from consultation import SpeechServer
from hosts import HERE, VIRTUAL, until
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


SCENES = {"queue-without-code": queue_without_code}
