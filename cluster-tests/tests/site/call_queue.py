"""Runs examples/call_queue.py, and kills the application, a node and an engine during its calls."""

import io
import json
import re
import wave
from functools import partial

from documented_apps import AGENT, CALLER, EXPERT, HOLD, Deployment, hear
from hosts import HERE, VIRTUAL, until, written
from studio import TOP, Puppet, share

SPEECH = {"number 1": (400, 1), "number 2": (800, 1), "A caller": (900, 3)}
AGENTS = {"ann": "10.0.0.20", "bob": "10.0.0.21"}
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


def is_busy_after_one_call(phone, request):
    """The second caller dials as soon as the first has an agent."""
    return is_busy(request) if phone.calls else None


async def call_queue(site, is_thorough):
    archive = Puppet()
    deployment = Deployment(site, is_thorough, SPEECH, f"http://{HERE}:9000/tape")
    agents = [f"sip:{name}@{host}" for name, host in AGENTS.items()]
    await deployment.run((TOP / "examples/call_queue.py").read_text(), *agents)
    studio = deployment.studio
    ann, bob = [
        await studio.phone((host, 5060), hz=hz)
        for host, hz in zip(AGENTS.values(), (AGENT, EXPERT), strict=True)
    ]
    ann.objection = bob.objection = is_busy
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

    # Only the first call rings, so that is the one that the agent gets.
    bob.answers = False
    bob.objection = partial(is_busy_after_one_call, bob)
    ringing = await bob.call_for("bob")
    ann.objection = partial(is_busy_after_one_call, ann)
    agent = await ann.call_for("ann")
    await ringing.hears("CANCEL")
    await hear((first, AGENT), (agent, CALLER))
    assert agent.notes()[0] == 900 and 900 not in first.notes()
    await until("the second caller moves up", lambda: SPEECH["number 1"][0] in second.notes())
    talking = partial(hear, (first, AGENT), (agent, CALLER), (second, HOLD))
    await deployment.survives(talking, first, agent, second)

    await first.end()
    await agent.hears("BYE")
    bob.answers = True
    del bob.objection
    await second.gets(EXPERT)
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


SCENES = {
    "docs-queue": partial(call_queue, is_thorough=False),
    "full-docs-queue": partial(call_queue, is_thorough=True),
}
