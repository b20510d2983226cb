"""A slow speech server and a private consultation, in one recorded call."""

import asyncio
import json
import re
from pathlib import Path

from call_queue import channels, seconds
from hosts import HERE, VIRTUAL, spooled, until
from leg_audio import seconds_of
from studio import Puppet, Studio

HOLD, CALLER, AGENT, EXPERT, SPEECH = 300, 400, 600, 800, 900


class SpeechServer:
    """Responds only once `is_open` is set."""

    def __init__(self):
        self.requests, self.is_open = [], asyncio.Event()

    async def serve(self, reader, writer):
        head = (await reader.readuntil(b"\r\n\r\n")).decode()
        length = int(re.search(r"(?i)content-length: (\d+)", head)[1])
        self.requests.append(json.loads(await reader.readexactly(length)))
        await self.is_open.wait()
        audio = Path("sounds/speech.wav").read_bytes()
        writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n%b" % (len(audio), audio))
        writer.close()


async def consultation(site):
    app, speech = Puppet(), SpeechServer()
    await asyncio.start_server(speech.serve, HERE, 9100)
    settings = f'{app.table}, hold = "hold.wav", tts_url = "http://{HERE}:9100/"'
    studio = await Studio(site).open(settings, {"hold": (HOLD, 1), "speech": (SPEECH, 1)})
    agents = await studio.phone((HERE, 5070), hz=AGENT)
    await studio.phone((HERE, 5080), hz=EXPERT, events=97)

    def record(leg):
        return {"record": {"name": leg, "channels": 2}, "leg": leg}

    def dial(name, port, partner):
        return {"dial": {"to": f"sip:{name}@{HERE}:{port}", "as": name, "join": partner}}

    app.orders["a"] = [
        [{"hold": {}}, record("caller")],
        [{"say": ["one", "two"], "voice": "v", "language": "de"}],
        [dial("agent", 5070, "caller")],
        [{"hold": {}}, record("agent"), dial("expert", 5080, "agent")],
        [{"say": "three"}],
    ]
    call = await (await studio.phone(hz=CALLER)).call(f"sip:a@{VIRTUAL}")
    await call.gets(HOLD)
    await call.press(1)
    await until("the first part is requested", lambda: speech.requests)
    await call.does("INVITE")
    await call.press(2)
    agent = await agents.call_for("agent")
    await asyncio.gather(call.gets(AGENT), agent.gets(CALLER))
    # The second part must not delay the first.
    parts = [{"text": text, "voice": "v", "language": "de"} for text in ("one", "two")]
    assert speech.requests == parts[:1], speech.requests
    speech.is_open.set()
    await until("the second part is requested", lambda: speech.requests == parts)
    await call.press(3)
    await asyncio.gather(call.gets(HOLD), agent.gets(EXPERT))
    await call.press(4)
    await until("the music follows the speech", lambda: call.notes()[-2:] == [SPEECH, HOLD])
    await asyncio.gather(call.end(), agent.end())
    await until("both recordings arrive", lambda: len(app.recordings) == 2)
    wavs = {name: [wav] for name, wav in app.recordings.values()}
    for name, own, heard, other in (
        ("caller", CALLER, AGENT, EXPERT),
        ("agent", AGENT, EXPERT, CALLER),
    ):
        assert seconds(wavs[name], 0, own) > 0.5 and seconds(wavs[name], 1, heard) > 0.15
        for track in channels(*wavs[name]):
            # A frame in which another tone starts or stops has a little of this one too.
            loud, faint = seconds_of(track, other, 0.3), seconds_of(track, other)
            assert not loud and faint <= 0.1, f"{name} has {loud} s and {faint} s of {other} Hz"
    await until("the spools are empty", lambda: not spooled())
    await studio.empty()


SCENES = {"sound-consultation": consultation}
