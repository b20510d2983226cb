"""Queues of webhook applications. One is examples/call_queue.py, during whose calls the
application, a node and an engine are killed."""

import io
import json
import re
import wave
from functools import partial

from documented_apps import AGENT, CALLER, HOLD, Deployment, hear
from hosts import HERE, VIRTUAL, until, written
from studio import TOP, Puppet, Studio, share

SPEECH = {"number 1": (400, 1), "number 2": (800, 1)}
SECOND_CALLER = 1000


def channels(wav):
    with wave.open(io.BytesIO(wav)) as audio:
        assert audio.getnchannels() == 2
        samples = memoryview(audio.readframes(10**7)).cast("h")
    return samples[::2], samples[1::2]


def seconds(parts, channel, hz):
    tracks = [channels(wav)[channel] for wav in parts]
    return sum(share(track, hz) * len(track) / 8000 for track in tracks)


def is_busy(request):
    return (486,) if request.method == "INVITE" and ";tag=" not in request["To"] else None


async def call_queue(site, is_thorough):
    archive = Puppet()
    deployment = Deployment(site, is_thorough, SPEECH, f"http://{HERE}:9000/tape")
    await deployment.run((TOP / "examples/call_queue.py").read_text(), "sip:ann@10.0.0.20")
    studio = deployment.studio
    ann = await studio.phone(("10.0.0.20", 5060), hz=AGENT)
    ann.objection = is_busy
    callers = []
    for hz, position in ((CALLER, "number 1"), (SECOND_CALLER, "number 2")):
        callers.append(await (await studio.phone(hz=hz)).call(f"sip:queue@{VIRTUAL}"))
        tone = SPEECH[position][0]
        await until(f"a caller is {position}", lambda tone=tone: tone in callers[-1].notes())
    first, second = callers
    listed = "import callring, json; print(json.dumps(callring.Api(%r).list_calls()))"
    listed = json.loads(await deployment.output(listed % "http://127.0.0.1:8443"))
    assert len(listed["calls"]) == 2 and not listed["more"], listed
    await deployment.survives(partial(hear, (first, HOLD), (second, HOLD)), first, second)
    assert SPEECH["number 1"][0] not in second.notes()

    del ann.objection
    agent = await ann.call_for("ann")
    await hear((first, AGENT), (agent, CALLER))
    await until("the second caller moves up", lambda: SPEECH["number 1"][0] in second.notes())
    talking = partial(hear, (first, AGENT), (agent, CALLER), (second, HOLD))
    await deployment.survives(talking, first, agent, second)

    assert len(ann.calls) == 1, "an agent that talks is not rung"
    await first.end()
    await agent.hears("BYE")
    await second.gets(AGENT)
    await second.end()
    await deployment.rest()
    await studio.empty()
    key = listed["calls"][0]["call"], listed["calls"][1]["call"]
    parts = [
        [wav for id, (_, wav) in archive.recordings.items() if id.startswith(one)] for one in key
    ]
    parts = max(parts, key=lambda wavs: seconds(wavs, 0, CALLER))
    assert seconds(parts, 0, CALLER) > 0.3 and seconds(parts, 1, AGENT) > 0.3
    assert seconds(parts, 0, AGENT) + seconds(parts, 1, CALLER) < 0.1
    assert not re.search("Traceback|refused", written("application")), written("application")


async def recorded_call(site):
    """A recorded caller waits for an agent, who holds it, parks it and takes it back."""
    app = Puppet()
    studio = await Studio(site).open(app.table, {"music": (HOLD, 10)})
    ann = await studio.phone((HERE, 5070), hz=AGENT)
    ann.objection = is_busy
    support = {"name": "support", "agents": f"sip:ann@{HERE}:5070", "music": "music.wav"}
    app.orders["menu"] = [
        [{"record": {"channels": 2}}, {"enqueue": support}],
        [{"enqueue": {"name": "parked", "music": "music.wav"}, "leg": "caller"}],
        [{"dial": {"to": "queue:parked", "join": "agent"}}],
    ]
    caller = await (await studio.phone(hz=CALLER)).call(f"sip:menu@{VIRTUAL}")
    await caller.gets(HOLD)

    del ann.objection
    agent = await ann.call_for("ann")
    await hear((caller, AGENT), (agent, CALLER))
    await agent.does("INVITE", "sendonly")
    await agent.does("INVITE")
    await hear((caller, AGENT), (agent, CALLER))

    await agent.press(1)
    await caller.gets(HOLD)
    await agent.press(2)
    await hear((caller, AGENT), (agent, CALLER))

    await agent.end()
    await caller.hears("BYE")
    await until("the recording is uploaded", lambda: app.recordings)
    parts = [wav for _, wav in app.recordings.values()]
    assert len(parts) == 1
    assert seconds(parts, 0, CALLER) > 0.5 and seconds(parts, 1, AGENT) > 0.3
    assert seconds(parts, 1, HOLD) + seconds(parts, 1, CALLER) < 0.1
    await site.rest()
    await studio.empty()


SCENES = {
    "queue-recorded": recorded_call,
    "docs-queue": partial(call_queue, is_thorough=False),
    "full-docs-queue": partial(call_queue, is_thorough=True),
}
