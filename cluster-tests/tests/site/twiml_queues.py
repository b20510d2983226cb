"""Queues of an application that was written for Twilio, with their REST resources."""

import asyncio

from twilio_app import ACCOUNT, BASE, SIGNAL_KEY, Application, say, sdk
from twiml import LONG_PAUSE


async def queues(site):
    """Four callers wait, and the owner of the first is killed."""
    app = await Application(site).open(f', upstream_url = "{BASE}"')
    voice = sdk(site, "twiml.voice_response")
    app.pages.update({"/wait": say(800), "/soon": say(900), "/left": LONG_PAUSE})
    app.pages["/moved"] = LONG_PAUSE

    queues = app.client.queues
    created = await app.rest(queues.create, friendly_name="sales desk", max_size=2000)
    queue = queues(created.sid)
    assert await app.rest(queues.create, friendly_name="sales desk") == (400, 22003)
    assert await app.rest(queues.create, friendly_name="a", max_size=5001) == (400, 20001)
    assert await app.rest(queue.update, friendly_name="other") == (400, 20001)
    assert await app.rest(queue.members("Front").fetch) == (404, 20404)
    other = await app.rest(queues.create, friendly_name="other")
    listed = await app.rest(queues.list, page_size=1)
    assert {one.friendly_name: one.max_size for one in listed} == {
        "sales desk": 2000,
        "other": 1000,
    }
    assert await app.rest(queues(other.sid).delete) is True
    assert await app.rest(queues(other.sid).fetch) == (404, 20404)

    enqueue = voice.VoiceResponse()
    enqueue.enqueue("sales desk", wait_url="/wait", action="/left")
    callers, sids = [], []
    for position in "1234":
        callers.append(await app.call(enqueue))
        form = await app.gets("/wait", QueuePosition=position, CurrentQueueSize=position)
        assert (form["QueueSid"], form["MaxQueueSize"]) == (created.sid, "2000")
        sids.append(form["CallSid"])
    assert (await app.rest(queue.update, max_size=4)).current_size == 4
    await app.call(enqueue)
    await app.gets("/left", QueueResult="queue-full")
    assert await app.rest(queue.delete) == (400, 20009)

    await app.kill_owner(sids[0])
    members = await app.rest(queue.members.list, page_size=3)
    assert [(one.position, one.call_sid) for one in members] == list(enumerate(sids, 1))
    assert (await app.rest(queue.members(sids[2]).fetch)).position == 3
    assert (await app.rest(queue.fetch)).max_size == 4

    dial = voice.VoiceResponse()
    dial.dial(action="/dialled").queue("sales desk", url="/soon")
    agent = await app.call(dial, hz=700)
    await app.gets("/soon", CallSid=sids[0])
    await asyncio.gather(agent.gets(400), callers[0].gets(700))
    assert await app.rest(queue.members(sids[0]).fetch) == (404, 20404)
    await agent.end()
    await app.gets("/left", CallSid=sids[0], QueueResult="bridged", QueueSid=created.sid)
    await app.gets("/dialled", DequeueResult="bridged", DequeuedCallSid=sids[0])

    # The new document can dial, so a token needs the right `call`.
    moved = f"{BASE}/moved"
    front = app.connect(ACCOUNT, SIGNAL_KEY).queues(created.sid).members("Front")
    assert await app.rest(front.update, url=moved) == (401, 20003)
    front = queue.members("Front")
    taken = await asyncio.gather(*(app.rest(front.update, url=moved) for _ in range(2)))
    assert {one.call_sid for one in taken} == set(sids[1:3])
    await app.rest(queue.members(sids[3]).update, url=moved)
    for sid in sids[1:]:
        await app.gets("/moved", CallSid=sid)
        await app.gets("/left", CallSid=sid, QueueResult="redirected")
    assert await app.rest(front.update, url=moved) == (404, 20404)
    assert not any("Queues" in one.path for one in app.requests)


SCENES = {"twiml-queues": queues}
