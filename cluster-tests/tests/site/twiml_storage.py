"""Recordings and ended calls in a bucket of SeaweedFS, and across an upgrade."""

import asyncio
import json
import random
import signal
import subprocess
import urllib.request
import wave
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path

from conferences import all_receive, each_other
from hosts import HERE, secret, spawn, until, written
from studio import share
from twilio_app import ACCOUNT, BASE, PASSWORD, ROOT, Application, basic, request, say
from twiml import LONG_PAUSE, download

KEY_ID, SECRET_KEY = "KEYOFTHETEST", "secret-of-the-test"
# The bucket is named in the host, as AWS shows it.
HOST = "calls.s3.example.com"
CURRENT = "Twilio.CURRENT"
# The parts of SeaweedFS meet at sockets in /tmp that are named after their ports, so servers with
# the same ports mix even in different network namespaces.
PORT = random.randrange(20_000, 22_700, 4)


async def start_server(site):
    identity = {"name": "node", "credentials": [{"accessKey": KEY_ID, "secretKey": SECRET_KEY}]}
    identities = [{**identity, "actions": ["Admin", "Read", "Write", "List"]}]
    Path("s3.json").write_text(json.dumps({"identities": identities}))
    secret("s3.key", f"{KEY_ID} {SECRET_KEY}\n")
    Path("objects").mkdir()
    site.records.append(f"host-record={HOST},{HERE}")

    options = f"-ip={HERE} -dir=objects -s3 -s3.config=s3.json -s3.domainName=s3.example.com"
    options += " -master.telemetry=false -master.volumeSizeLimitMB=64 -volume.max=30"
    for offset, part in enumerate(["s3", "master", "volume", "filer"]):
        options += f" -{part}.port={PORT + offset}"
    weed = str(site.libraries / "seaweedfs/bin/weed")
    server = spawn("weed", weed, "server", *options.split(), "-volume.minFreeSpace=1MiB")
    await until("SeaweedFS listens", lambda: "Start Seaweed S3 API" in written("weed"), 120)
    return server


async def preflight(site, key):
    node = site.nodes[0]
    Path("other.toml").write_text(Path("n1.toml").read_text().replace("s3.key", key))
    words = *node.on_host, site.binary, "preflight", "--config", "other.toml"
    done = await asyncio.to_thread(subprocess.run, words, capture_output=True, text=True)
    return done.stdout + done.stderr


async def packets(call, count):
    least = call.sent + count
    await until("time passes", lambda: call.sent >= least)


async def recorded_by_rest(app):
    """One recording has only the caller, and leaves out a pause. Another has both channels."""
    caller = await app.call("<Dial>+1560</Dial>")
    await caller.gets(600)
    sid = app.sent("/voice")[-1].form["CallSid"]
    recordings, callback = app.client.calls(sid).recordings, f"{BASE}/stored"
    both, own = [
        await app.rest(recordings.create, recording_status_callback=callback, **options)
        for options in ({"recording_channels": "dual"}, {"recording_track": "inbound"})
    ]
    assert (await app.rest(app.client.recordings(both.sid).fetch)).status == "in-progress"
    await packets(caller, 50)

    paused = await app.rest(recordings(CURRENT).update, status="paused", pause_behavior="skip")
    statuses = {one.sid: one.status for one in await app.rest(recordings.list)}
    assert paused.sid == own.sid and statuses == {own.sid: "paused", both.sid: "in-progress"}
    await packets(caller, 10)
    caller.hz = 800
    await app.kill_owner(sid)
    caller.hz = 400
    await packets(caller, 25)
    await app.rest(recordings(own.sid).update, status="in-progress")
    await packets(caller, 50)
    await app.rest(recordings(own.sid).update, status="stopped")

    stored = await app.gets("/stored", RecordingSid=own.sid, RecordingTrack="inbound")
    (samples,) = await download(stored["RecordingUrl"])
    assert share(samples, 400) > 0.8 and share(samples, 800) + share(samples, 600) < 0.02
    await caller.end()
    assert {listed.sid for listed in await app.rest(recordings.list)} == {own.sid, both.sid}
    stored = await app.gets("/stored", RecordingSid=both.sid, RecordingChannels="2")
    return sid, f"{ROOT}/Recordings/{both.sid}"


async def downloads(path):
    whole = await request("GET", path)
    head = await request("HEAD", f"{path}.wav")
    assert (head.body, int(head.headers["Content-Length"])) == (b"", len(whole.body))
    part = await request("GET", path, {"Range": "bytes=40000-40009"})
    assert (part.status, part.body) == (206, whole.body[40_000:40_010])
    assert (await request("GET", path, {"Range": f"bytes={len(whole.body)}-"})).status == 416

    first, second = await asyncio.gather(*(request("GET", f"{path}.mp3") for _ in range(2)))
    assert first.headers["Content-Type"] == "audio/mpeg" and first.body == second.body
    Path("call.mp3").write_bytes(first.body)
    subprocess.run(["lame", "--silent", "--decode", "call.mp3", "call.wav"], check=True)
    with wave.open("call.wav") as file:
        rate, samples = file.getframerate(), memoryview(file.readframes(10**9)).cast("h")
    assert abs(len(samples) / rate - len(whole.body) / 16_000) < 0.4
    assert (
        share(samples[: 2 * rate : 2], 400, rate)
        > 0.5
        < share(samples[1 : 2 * rate : 2], 600, rate)
    )


async def multipart_upload(path):
    """The MP3 file of a long recording has more than one part. SeaweedFS's own API replaces the
    audio of a stereo recording with twelve minutes of silence."""
    sid, seconds = path.rpartition("/")[2], 720
    with wave.open("long.wav", "w") as file:
        file.setparams((2, 2, 8000, 0, "NONE", ""))
        file.writeframes(bytes(32_000 * seconds))
    url = f"http://{HERE}:{PORT + 3}/buckets/calls/shop/recordings/{sid[:18]}/{sid}"
    for change in (
        urllib.request.Request(f"{url}.wav", Path("long.wav").read_bytes(), method="PUT"),
        urllib.request.Request(f"{url}.mp3", method="DELETE"),
    ):
        await asyncio.to_thread(urllib.request.urlopen, change)

    async def encoded():
        response = await request("GET", f"{path}.mp3")
        return response.status == 200 and response.body

    mp3 = await until("the MP3 file is stored", encoded)
    assert len(mp3) > 5 << 20 and abs(len(mp3) / 8000 - seconds) < 0.4
    # Each frame of 36 ms begins with a sync word, also after the end of the first part.
    assert set(mp3[::288]) == {0xFF}


async def outage(app, server):
    """While the server hangs, only the recording waits."""
    server.send_signal(signal.SIGSTOP)
    record = '<Record maxLength="1" action="/next" recordingStatusCallback="/late"/>'
    app.pages["/next"] = f'<Dial><Number statusCallback="/leg">+1561</Number></Dial>{LONG_PAUSE}'
    caller = await app.call(record)
    callee = await app.trunk.call_for("561")
    await caller.gets(600)
    sid = app.sent("/voice")[-1].form["CallSid"]
    (leg,) = await app.rest(app.client.calls.list, parent_call_sid=sid, status="in-progress")
    await app.rest(app.client.calls(leg.sid).update, status="completed")
    await callee.hears("BYE")
    await app.gets("/leg", CallStatus="completed")
    await caller.end()
    await app.gets("/status", CallSid=sid)

    failed = await request("GET", f"{ROOT}/Recordings.json", basic())
    assert failed.status == 503 and b"example.com" not in failed.body and not app.sent("/late")
    server.send_signal(signal.SIGCONT)
    await app.gets("/late", RecordingStatus="completed")
    return sid


async def lists(site, app, parents):
    calls, now, hour = app.client.calls, datetime.now(UTC), timedelta(hours=1)
    await site.rest()

    async def has_all():
        return len(await app.rest(calls.list, status="completed")) == 4

    await until("all legs are stored", has_all)
    ended = await app.rest(calls.list, start_time_after=now - hour, end_time_before=now + hour)
    assert [one.date_created for one in ended] == sorted(one.date_created for one in ended)[::-1]
    assert {one.parent_call_sid for one in ended} == {None, *parents}
    assert len(await app.rest(calls.list, parent_call_sid=parents[0])) == 1
    assert await app.rest(calls.list, start_time_before=now - hour) == []

    # A call that begins and a recording that is deleted shift no page.
    page = await app.rest(calls.page, page_size=3)
    await app.call(say(800, 9))
    rest = await app.rest(page.next_page)
    assert [one.sid for one in (*page, *rest)] == [one.sid for one in ended]

    def delete_all():
        recordings = app.client.recordings.stream(page_size=1, date_created_after=now - hour)
        return [one.account_sid for one in recordings if one.delete()]

    assert await app.rest(delete_all) == [ACCOUNT] * 3
    assert await app.rest(app.client.recordings.list) == []
    assert await app.rest(calls(parents[0]).delete) is True
    assert parents[0] not in [call.sid for call in await app.rest(calls.list)]


async def bucket(site):
    server = await start_server(site)
    storage = f"http://{HOST}:{PORT}/shop"
    app = await Application(site).open(', storage_key_file = "s3.key"', storage)

    async def works():
        return "written, listed and deleted" in await preflight(site, "s3.key")

    await until("the bucket works", works, 120, every=1)
    secret("wrong.key", f"{KEY_ID} wrong")
    assert "SignatureDoesNotMatch" in await preflight(site, "wrong.key")

    first, path = await recorded_by_rest(app)
    await downloads(path)
    await multipart_upload(path)
    second = await outage(app, server)
    await lists(site, app, [first, second])


async def voicemail(app):
    """Records a message, and returns the URL of its audio."""
    count = len(app.sent("/stored"))
    caller = await app.call('<Record maxLength="1" action="/x" recordingStatusCallback="/stored"/>')
    await caller.hears("BYE")
    return (await app.gets("/stored", count + 1))["RecordingUrl"]


async def upgrade(site):
    """Calls and the REST API work while each node of the last release is replaced. What that
    release has stored is listed afterwards."""
    site.binary, current = site.released(), site.binary
    app = await Application(site).open()
    urls = [await voicemail(app)]
    room = '<Dial><Conference beep="false" statusCallback="/room" statusCallbackEvent="mute">'
    speakers = [await app.call(f"{room}a</Conference></Dial>", hz) for hz in (400, 500)]
    await all_receive(each_other(*speakers))
    speaker = app.sent("/voice")[-1].form["CallSid"]
    (conference,) = await app.rest(app.client.conferences.list)
    waiting = await app.call(f'<Gather numDigits="1">{say(800, 5)}</Gather>{LONG_PAUSE}')
    sid = app.sent("/voice")[-1].form["CallSid"]

    site.binary = current
    for number, node in enumerate(site.nodes):
        await until("all calls have replicas", partial(node.command, "safe-to-stop"))
        app.studio.kill(node)
        await all_receive(each_other(*speakers))
        node.start()
        await site.meet()

        site.move_to(node)
        client, hz = app.connect(ACCOUNT, PASSWORD), (700, 900, 600)[number]
        app.pages["/moved"] = say(hz, 5) + LONG_PAUSE
        await app.rest(client.calls(sid).update, url=f"{BASE}/moved")
        await waiting.gets(hz)
        participant = client.conferences(conference.sid).participants(speaker)
        for muted in True, False:
            await app.rest(participant.update, muted=muted)
        await app.gets("/room", number + 1, StatusCallbackEvent="participant-unmute")
        urls.append(await voicemail(app))

    async def lists_all():
        recordings, calls = [
            await app.rest(kind.list) for kind in (client.recordings, client.calls)
        ]
        return len(recordings) == len(urls) and len(calls) == len(urls) + 3

    await until("the index has all resources", lists_all, 120, every=1)
    for url in urls:
        (samples,) = await download(url)
        assert share(samples, 400) > 0.5
    await asyncio.gather(*(call.end() for call in (*speakers, waiting)))
    await app.gets("/status", CallSid=sid, CallStatus="completed")


SCENES = {"twiml-bucket": bucket, "twiml-upgrade": upgrade}
