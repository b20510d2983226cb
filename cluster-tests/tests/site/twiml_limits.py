"""What a client of the REST API may dial, and the records of a call with many legs."""

import asyncio
import json
from pathlib import Path

from hosts import until
from twilio_app import ACCOUNT, BASE, CALL_KEY, Application, request
from twiml import LONG_PAUSE

AGENTS = range(500, 510)
ROUNDS = 7


async def rights(site):
    """Without `dial_to`, the application dials, and a client on the network does not."""
    app = await Application(site).open(dial_to=())
    client = app.connect(ACCOUNT, CALL_KEY)
    dial = f'<Dial action="{BASE}/denied">+1590</Dial>'
    twiml = f"<Response>{dial}</Response>"
    status, _ = await app.rest(client.calls.create, to="+1590", from_="+4930", twiml=twiml)
    assert status == 403

    async def start():
        caller = await app.call("<Dial>+1560</Dial>")
        await caller.gets(600)
        return app.sent("/voice")[-1].form["CallSid"]

    # The document dials only after a takeover.
    sid = await start()
    app.pages["/client"] = '<Gather action="/later" actionOnEmptyResult="true" timeout="0"/>'
    has_moved = asyncio.Event()

    async def later(_):
        await has_moved.wait()
        return dial

    app.pages["/later"] = later
    await app.rest(client.calls(sid).update, url=f"{BASE}/client")
    await app.gets("/later")
    await app.kill_owner(sid)
    has_moved.set()
    await app.gets("/denied", CallSid=sid, DialCallStatus="failed")

    # A signal cannot claim another origin, whatever the form of its update.
    form = [["Twiml", twiml]]
    for update in {"leg": "caller", "form": form, "is_from_network": False}, ["caller", form]:
        sid = await start()
        fields, body = {"Authorization": f"Bearer {CALL_KEY}"}, json.dumps({"twilio": update})
        assert (await request("POST", f"/v1/calls/{sid[2:]}/signal", fields, body)).status == 202
        await app.gets("/denied", CallSid=sid, DialCallStatus="failed")
    assert "590" not in app.trunk.called


async def hunt_group(site):
    """The handler is stuck and the storage is down while the call's owner dies."""
    app = await Application(site).open(", timeout_ms = 30000")
    obstacle = Path("storage/calls")
    obstacle.touch()
    has_moved = asyncio.Event()

    async def stuck(_):
        await has_moved.wait()
        return ""

    options = 'statusCallback="/leg" statusCallbackEvent="initiated ringing answered completed"'
    numbers = "".join(f"<Number {options}>+1{agent}</Number>" for agent in AGENTS)
    last = f'<Dial><Number statusCallback="/last">+1560</Number></Dial>{LONG_PAUSE}'
    app.pages["/leg"] = stuck
    app.trunk.answers = False
    caller = await app.call(f"<Dial>{numbers}</Dial>" * ROUNDS + last)
    for _ in range(ROUNDS):
        for leg in [await app.trunk.call_for(str(agent)) for agent in AGENTS]:
            app.trunk.reply(leg.heard[0], 486)
    callee = await app.trunk.call_for("560")
    callee.accept(callee.heard[0])
    app.trunk.answers = True
    await caller.gets(600)

    # The 71st leg and its recording are found by their SIDs.
    sid, calls = app.sent("/voice")[-1].form["CallSid"], app.client.calls
    (leg,) = await app.rest(calls.list, parent_call_sid=sid, status="in-progress")
    recording = await app.rest(calls(leg.sid).recordings.create)
    assert (await app.rest(app.client.recordings(recording.sid).fetch)).call_sid == leg.sid
    await app.rest(calls(leg.sid).update, status="completed")
    await callee.hears("BYE")
    await caller.end()

    await app.kill_owner(sid)
    has_moved.set()
    await app.gets("/status", CallSid=sid)
    ended = {one.form["CallSid"] for one in app.sent("/leg", CallStatus="busy")}
    assert len(ended) == ROUNDS * len(AGENTS)

    obstacle.unlink()
    await site.rest()
    stored = {one.sid for one in await app.rest(calls.list)}
    assert stored == {sid, leg.sid, *ended}
    await until("the recording is listed", lambda: app.rest(calls(leg.sid).recordings.list))


SCENES = {"twiml-rights": rights, "twiml-hunt-group": hunt_group}
