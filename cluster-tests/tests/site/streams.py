"""Audio streams between calls and bots (docs/agents.md)."""

import asyncio
import hmac
import json
import signal
import time
from base64 import b64decode, b64encode
from functools import partial
from pathlib import Path

from hosts import HERE, PASSWORD, VIRTUAL, certificate, run, secret, spawn, until, written
from studio import ROW, TOP, Browser, Puppet, Softphone, Studio, hum, note_of, share

HOLD, SPEECH, DESK = 1000, 900, 800
SOUNDS = {"hold": (HOLD, 5)}
PATIENT = "timeout_ms = 30000, patience_s = 120"


class Bot:
    def __init__(self, port, path="echo"):
        self.port, self.url, self.starts = port, f"ws://{HERE}:{port}/{path}", 0

    async def start(self, *more):
        self.starts += 1
        self.log, script = f"bot{self.port}-{self.starts}", Path(__file__).parent / "stream_bot.py"
        self.process = spawn(self.log, "/usr/bin/python3", script, HERE, str(self.port), *more)
        await until("the bot listens", lambda: "listening" in written(self.log))
        return self

    def messages(self, event="", number=None):
        lines = [one for one in written(self.log).split("\n")[:-1] if one.startswith("[")]
        found = [json.loads(one) for one in lines if f'"event": "{event}' in one]
        return [message for at, message in found if number in (None, at)]

    async def receives(self, event, number=None):
        return (await until(f"{self.log} gets {event}", lambda: self.messages(event, number)))[-1]

    def send(self, message):
        self.process.stdin.write(f"{json.dumps(message)}\n".encode())
        self.process.stdin.flush()

    def play(self, seconds, mark):
        payload = b64encode(hum(0, SPEECH) * 50 * seconds).decode()
        self.send({"event": "media", "media": {"payload": payload}})
        self.send({"event": "mark", "mark": {"name": mark}})

    async def gets(self, hz, track="inbound"):
        def frames():
            return [
                one["media"] for one in self.messages("media") if one["media"]["track"] == track
            ]

        def has_tone():
            latest = frames()[before:][-ROW:]
            return [note_of(0, b64decode(one["payload"])) for one in latest] == [hz] * ROW

        before = len(frames())
        await until(f"{self.log} gets {hz} Hz on {track}", has_tone, every=0.2)


async def start_agent(site, urls, settings=PATIENT):
    app = f'stream = {urls}, hold = "hold.wav", allow_plain = true, {settings}'
    return await Studio(site).open(app, SOUNDS)


async def place_call(studio, user="+4930123", **manner):
    return await (await studio.phone(hz=400, **manner)).call(f"sip:{user}@{VIRTUAL}")


async def echoes(call):
    """Uses another tone each time, so that old audio cannot pass."""
    call.hz = 300 + (call.hz - 200) % 500
    await call.gets(call.hz)


async def listed(site):
    """Returns the row of the only call once it has a replica, and the host of its stream."""

    async def find():
        for row in await site.living()[-1].rows("calls") or []:
            streams, nodes = row.get("streams", []), {one.name: one for one in site.living()}
            is_safe = row["owner"] in nodes and nodes.keys() & row["replicas"]
            if is_safe and [one["state"] for one in streams] == ["connected"]:
                return row, nodes[streams[0]["member"]]

    return await until("the stream is listed", find)


async def shows(site, text, *command):
    async def has_text():
        return text in await site.living()[-1].command(*command)

    await until(f"`{command[0]}` shows {text}", has_text)


async def explains(site, key, text):
    await shows(site, text, "why", key)


async def no_streams(site):
    await until("no stream is left", lambda: site.metric("app_streams") == 0)


async def protocol(site):
    """Every message and signature, over TLS and with a PCMA caller."""
    certificate("bot", "bot.example.com")
    secret("token", "Bearer 123")
    site.records.append(f"host-record=bot.example.com,{HERE}")
    bot, url = await Bot(8765).start("bot"), "wss://bot.example.com:8765/ws?a=1"
    site.tables = '[[http]]\nurl = "wss://bot.example.com:8765"\nauthorization_file = "token"\n'
    studio = await start_agent(site, [url], f'{PATIENT}, ca = "bot.pem", stream_parameters.n = 7')
    call = await place_call(studio, law=8)
    await bot.gets(400)
    row, host = await listed(site)
    headers, connected, start, *_ = bot.messages()
    assert headers["authorization"] == "Bearer 123"
    sign = partial(hmac.digest, PASSWORD.encode())
    assert b64decode(headers["x-twilio-signature"]) == sign(url.encode(), "sha1")
    signed = f"{headers['webhook-timestamp']}.{url}".encode()
    assert headers["callring-signature"].endswith(sign(signed, "sha256").hex())
    assert connected == {"event": "connected", "protocol": "Call", "version": "1.0.0"}
    ids = {"callSid": "CA" + row["key"], "accountSid": start["start"]["accountSid"]}
    assert start["start"] == {
        **ids,
        "streamSid": start["streamSid"],
        "tracks": ["inbound"],
        "mediaFormat": {"encoding": "audio/x-mulaw", "sampleRate": 8000, "channels": 1},
        "customParameters": {
            "from_number": "bob",
            "to_number": "+4930123",
            "callring_leg": "caller",
            "n": "7",
        },
    }
    await call.press(5)
    assert (await bot.receives("dtmf"))["dtmf"] == {"track": "inbound_track", "digit": "5"}
    bot.play(90, "cleared")
    await call.gets(SPEECH)
    assert not bot.messages("mark")
    bot.send({"event": "clear"})
    assert (await bot.receives("mark"))["mark"] == {"name": "cleared"}
    await call.gets(0)
    bot.send({"event": "media", "media": {"payload": 1}})
    await explains(site, row["key"], "/ws was ignored: media.payload: expected a string")
    assert f"connected at {host.name}" in await host.command("calls")
    await call.end()
    assert (await bot.receives("closed"))["code"] == 1000
    numbered = bot.messages()[2:-1]
    assert numbered[-1]["stop"] == ids and len(bot.messages("dtmf")) == 1
    assert [one["sequenceNumber"] for one in numbered] == [
        str(at + 1) for at in range(len(numbered))
    ]

    # A normal close ends the call after the queued audio.
    call = await place_call(studio)
    await bot.receives("media", 1)
    bot.play(1, "goodbye")
    bot.send(1000)
    await call.hears("BYE")
    assert SPEECH in call.notes()
    await no_streams(site)
    await studio.empty()
    host.kill()
    spawn(
        "preflight", *host.on_host, site.binary, "preflight", "--config", f"{host.name}.toml"
    ).wait()
    assert "8765/ws accepts a WebSocket" in written("preflight")


async def failover(site):
    """The bot, the engine, the owner and the host fail in turn."""
    first, second = await Bot(8765).start(), Bot(8766)
    studio = await start_agent(site, [first.url, second.url])
    call = await place_call(studio)
    await echoes(call)
    first.process.kill()
    await call.gets(HOLD)
    await second.start()
    await echoes(call)
    old, new = [(await one.receives("start"))["start"] for one in (first, second)]
    assert old["callSid"] == new["callSid"] and old["streamSid"] != new["streamSid"]
    assert new["customParameters"] == {**old["customParameters"], "callring_resumed": "1"}
    await first.start()
    # RTP for a dead engine can exhaust its host's ICMP rate.
    run("""nft 'add table ip quiet; add chain ip quiet out { type filter hook output priority 0; }
        add rule ip quiet out icmp type destination-unreachable drop'""")
    studio.busy().kill()
    await echoes(call)
    assert "timed out" not in written(site.holder.name)

    # A stop hands the call over, but waits for the stream.
    row, host = await listed(site)
    await explains(site, row["key"], "after the loss of its bot")
    host.process.terminate()
    await until("the host waits", lambda: "waiting for the audio streams" in written(host.name))
    assert not await host.command("drain", "--timeout", "1")
    await shows(site, "and 1 audio stream left", "status")
    await echoes(call)
    row, current = await listed(site)
    assert current is host and row["owner"] != host.name and len(second.messages("start")) == 1

    # The first host is no longer the owner, and the second one is.
    for number in (1, 2):
        _, host = await listed(site)
        studio.kill(host)
        start = await second.receives("start", number)
        assert start["start"]["customParameters"]["callring_resumed"] == "1"
        await echoes(call)
        await explains(site, row["key"], "after the loss of its node")
        host.start()
        await site.meet()

    # A host that was only paused drops its stream without ending the conversation.
    _, host = await listed(site)
    site.move_to(next(one for one in site.living() if one is not host))
    host.freeze()
    await second.receives("start", 3)
    host.process.send_signal(signal.SIGCONT)
    assert (await second.receives("closed", 2))["code"] == 1001
    await echoes(call)
    assert not second.messages("stop") and not first.messages() and not call.count("BYE")
    second.send(1000)
    await call.hears("BYE")
    await no_streams(site)


async def partition(site, is_owner, path):
    """The host is cut off from the cluster and handles a request, so both sides serve the call."""
    bot = await Bot(8765, path).start()
    studio = await start_agent(site, [bot.url])
    call = await place_call(studio)
    await echoes(call)
    _, host = await listed(site)
    if not is_owner:
        await host.command("drain", "--timeout", "1")
        await until("the call is handed over", lambda: host.metric("calls_owned") == 0)
    takeovers = host.metric("takeovers_total")
    host.isolate()
    await bot.receives("start", 1)
    await echoes(call)

    async def is_alone():
        return [one["state"] for one in await host.rows("members") or []].count("down") == 2

    await until("the host is alone", is_alone)
    await echoes(call)
    assert host.metric("takeovers_total") == takeovers and len(bot.messages("start")) == 2
    await call.does("INVITE")
    await echoes(call)
    host.reconnect()
    await site.meet()
    await until("one stream is left", lambda: site.metric("app_streams") == 1)
    await listed(site)
    await echoes(call)
    assert not call.count("BYE") and not bot.messages("stop")
    bot.send(1000)
    await call.hears("BYE")
    await no_streams(site)


async def full(site):
    """Without a fallback, a call for which no node has capacity is not answered."""
    bot = await Bot(8765).start()
    studio = await start_agent(site, [bot.url], "max_streams = 1, patience_s = 4")
    calls = []
    for _ in site.nodes:
        calls.append(await place_call(studio))
        await echoes(calls[-1])
    assert (await (await studio.phone()).dial(f"sip:agent@{VIRTUAL}").ask("INVITE")).status == 503
    studio.kill(site.nodes[-1])
    await asyncio.gather(*map(echoes, calls))
    bot.process.kill()
    await asyncio.gather(*(one.hears("BYE") for one in calls))


async def vanished_host(site):
    """The host of 100 streams vanishes after their calls have been idle for a while."""
    spawn("bot", site.binary, "demo", "--echo-bot", f"{HERE}:8765")
    studio = await start_agent(site, [f"ws://{HERE}:8765/"])
    calls = [await place_call(studio) for _ in range(100)]
    await asyncio.gather(*map(echoes, calls))
    await asyncio.sleep(40)
    host = site.holder
    assert host.metric("app_streams") == len(calls)
    vanished = time.monotonic()
    host.away()
    await asyncio.gather(*map(echoes, calls))
    print(f"host vanished: all echoes are confirmed after {time.monotonic() - vanished:.2f} s")
    assert site.metric("app_stream_connections_total") == len(calls)


async def limits(site):
    """Full nodes, an oversized message, a frozen bot, and the fallback."""
    first, second = await Bot(8765).start(), await Bot(8766).start()
    fallback = f'fallback = [{{ dial.to = "sip:desk@{HERE}:5070" }}]'
    settings = f"max_streams = 1, patience_s = 4, timeout_ms = 3000, {fallback}"
    studio = await start_agent(site, [first.url, second.url], settings)
    await studio.phone((HERE, 5070), hz=DESK)
    calls = []
    for _ in site.nodes:
        calls.append(await place_call(studio))
        await echoes(calls[-1])
    assert [one.metric("app_streams") for one in site.nodes] == [1, 1, 1]
    await (await place_call(studio)).gets(DESK)
    first.send("x" * 2**20)
    await explains(site, (await second.receives("start"))["start"]["callSid"], "than 1 MiB")
    first.process.send_signal(signal.SIGSTOP)
    await asyncio.gather(*map(echoes, calls))
    assert len(second.messages("start")) == 3
    for bot in (first, second):
        bot.process.kill()
    await asyncio.gather(*(one.gets(DESK) for one in calls))
    assert site.metric("app_streams_failed_total") == 4
    await no_streams(site)


async def commands(site):
    """A recorded bot hands the caller to a person, and another bot listens to both."""
    app, bot, listener = Puppet(), await Bot(8765, "").start(), await Bot(8766, "").start()
    studio = await Studio(site).open(f"{app.table}, {PATIENT}", SOUNDS)
    await studio.phone((HERE, 5070), hz=DESK, events=97)
    app.orders["a"] = [
        [{"stream": {"url": bot.url}}],
        [{"record": {}}, {"play": "hold.wav"}],
        [],
        [{"stop": {"what": "record"}}, {"dial": {"to": f"sip:desk@{HERE}:5070", "join": "caller"}}],
        [{"stream": {"url": listener.url, "listen": "both"}}],
        [{"hold": {}}],
        [{"join": ["caller", "callee"]}],
        [{"stop": {"what": "stream"}}],
    ]
    call = await place_call(studio, "a")
    await bot.gets(400)
    bot.play(90, "")
    for digit, hz in ((1, HOLD), (2, SPEECH)):
        await call.press(digit)
        await call.gets(hz)
    end = len(call.packets) + 50
    await until("a second is recorded", lambda: len(call.packets) > end)
    await call.press(3)
    await call.gets(DESK)
    await bot.receives("stop")
    ((_, wav),) = (await until("the recording", lambda: app.recordings)).values()
    last_second = memoryview(wav[44:]).cast("h")[-8000:]
    assert all(share(last_second, hz) > 0.1 for hz in (400, SPEECH))

    async def all_have_audio():
        await asyncio.gather(listener.gets(400), listener.gets(DESK, "outbound"), call.gets(DESK))

    await call.press(4)
    await all_have_audio()
    await call.press(5)
    await asyncio.gather(listener.gets(0, "outbound"), listener.gets(400))
    await call.press(6)
    await all_have_audio()
    await call.does("INVITE")
    await all_have_audio()
    studio.kill((await listed(site))[1])
    await listener.receives("start", 1)
    await all_have_audio()
    assert not call.count("INVITE"), "the engine has lost the call"
    studio.busy().kill()
    await call.hears("INVITE")
    await all_have_audio()
    await call.press(7)
    await listener.receives("stop", 1)
    await call.gets(DESK)
    await app.has("a", "1234567")
    await call.end()
    await until("the call is over", lambda: app.events["a"][-1]["event"] == "over")
    assert [one["why"] for one in app.events["a"] if one["event"] == "streamed"] == [
        "joined",
        "stopped",
    ]
    await studio.empty()


async def pipecat(site, make_phone):
    """The documented bot returns a real phone's tone after each kill."""
    page = (TOP / "docs/agents.md").read_text()
    Path("bot.py").write_text(page.split("```python\n")[1].split("```")[0])
    uvicorn = [
        site.libraries / "pipecat/bin/python",
        "-u",
        "-m",
        "uvicorn",
        "bot:app",
        "--host",
        HERE,
    ]
    bots = {port: spawn(port, *uvicorn, "--port", port) for port in ("8765", "8766")}
    await until("pipecat listens", lambda: all("running on" in written(one) for one in bots), 180)
    studio = await start_agent(site, [f"ws://{HERE}:{port}/ws" for port in bots])
    phone = await make_phone(site)
    phone.call("agent")
    await phone.gets(500)
    _, host = await listed(site)
    kills = {
        "bot": bots["8765"].kill,
        "node": partial(studio.kill, host),
        "engine": studio.busy().kill,
    }
    for name, kill in kills.items():
        killed = time.monotonic()
        kill()
        await asyncio.sleep(0.3)  # The phone's jitter buffer still has earlier audio.
        await phone.gets(500)
        print(f"{name} killed: the echo is confirmed after {time.monotonic() - killed:.2f} s")
        await phone.gets(500, packets=100)
    assert written("8766").count("load the conversation") == 2
    phone.order("hangup")
    await no_streams(site)


SCENES = {
    "stream-protocol": protocol,
    "stream-failover": failover,
    "stream-partition-owner": partial(partition, is_owner=True, path="echo?replace"),
    "stream-partition-host": partial(partition, is_owner=False, path="echo"),
    "stream-full": full,
    "stream-vanished": vanished_host,
    "stream-limits": limits,
    "stream-commands": commands,
    "stream-pipecat-baresip": partial(
        pipecat, make_phone=lambda _: Softphone(1).start("soft", 500, port=5100)
    ),
    "stream-pipecat-chromium": partial(pipecat, make_phone=lambda site: Browser().hums(site, 500)),
}
