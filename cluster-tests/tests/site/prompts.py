"""What a node sends to a caller and what it does with a recording: prompts in each format, speech,
DTMF, and their failures. `full-sound-pacing` is the benchmark of packet spacing."""

import asyncio
import re
import shutil
import statistics
import subprocess
import wave
from itertools import groupby, pairwise
from pathlib import Path

from hosts import HERE, VIRTUAL, run, spawn, spooled, spooled_bytes, until, written
from studio import LEVELS, TOP, Puppet, Softphone, Studio, share

MP3 = TOP / "src/media/src/prompt/testdata/600-hz-44100-stereo.mp3"
KEYS = {(697, 1209): "1", (770, 1336): "5", (941, 1477): "#"}


def spacings_ms(call):
    return [1000 * (b[0] - a[0]) for a, b in pairwise(call.packets)]


def samples_of(call, payload):
    return [LEVELS[call.law].get(byte, 0) for byte in payload]


def in_band_digits(call):
    def digit(payload):
        samples = samples_of(call, payload)
        found = (
            key for tones, key in KEYS.items() if all(share(samples, hz) > 0.2 for hz in tones)
        )
        return next(found, "")

    return "".join(key for key, _ in groupby(digit(one[2]) for one in call.packets))


async def call_with(studio, app, user, *commands, **manner):
    app.orders[user] = [list(commands)]
    return await (await studio.phone(**manner)).call(f"sip:{user}@{VIRTUAL}")


async def formats(studio, app):
    """WAV and MP3 are played at their pitch, evenly, and the engine is given no URL."""
    Path("sounds/music.mp3").write_bytes(MP3.read_bytes() * 8)
    for user, name, hz in (
        ("wav", "a.wav", 400),
        ("again", "a.wav", 400),
        ("mp3", "music.mp3", 600),
    ):
        call = await call_with(studio, app, user, {"play": name})
        await call.gets(hz)
        await until("two seconds of audio", lambda call=call: len(call.packets) > 100)
        # In a burst, packets are 10 ms apart. A busy machine does not change the median.
        assert statistics.median(spacings_ms(call)) > 15, spacings_ms(call)
        await call.end()
    logs = "".join(written(engine.host) for engine in studio.engines)
    assert "play media" in logs
    assert "http://" not in logs


async def speech(site, studio, app):
    """examples/speech.py is asked once for a text that two calls use."""
    spawn("speech", *site.holder.on_host, "python3", TOP / "examples/speech.py")
    sockets = " ".join(site.holder.on_host) + " ss -ltn"
    await until("the speech server listens", lambda: ":9100" in run(sockets))
    for user in ("first", "second"):
        call = await call_with(studio, app, user, {"say": '--help [[is]] "only" text, café'})

        def loud_packets(call=call):
            return sum(max(samples_of(call, one[2])) > 2000 for one in call.packets)

        await until("speech is received", lambda: loud_packets() > 40)
        await call.end()
    assert written("speech").count('"POST / HTTP/1.1" 200') == 1, written("speech")


async def digits(studio, app, user, **manner):
    """Digits arrive as events or as tones, and the line works afterwards."""
    call = await call_with(studio, app, user, {"play": ["dtmf:155#", "a.wav"]}, **manner)
    await call.gets(400)
    if call.events:
        assert list(call.pressed.values()) == [1, 5, 5, 11], (user, call.pressed)
    else:
        assert in_band_digits(call) == "155#", (user, in_band_digits(call))
    await call.press(3)
    await app.has(user, "3")
    await call.end()


async def before_join(site, studio, app):
    """A callee waits for a prompt from the same response, with a warning, unless it is cut."""
    for user, options in (("waits", {}), ("cut", {"cut_prompt": True})):
        far = await studio.phone(hz=600)
        dial = {"dial": {"to": f"sip:far@{far.place}", "join": "caller", **options}}
        call = await call_with(studio, app, user, {"play": ["a.wav"] * 4}, dial)
        if options:
            await call.gets(600)
        else:
            await until(
                "a warning is logged",
                lambda: any("a callee has waited" in written(node.name) for node in site.nodes),
            )
        await call.end()


async def prompts(site):
    app = Puppet()
    table = app.table + ', tts_url = "http://127.0.0.1:9100/"'
    studio = await Studio(site).open(table, {"a": (400, 20)})
    for engine in studio.engines:
        engine.kill()
        engine.start("--log-level-control=7")
    await studio.shows("the engines are up", lambda rows: all(row["state"] == "up" for row in rows))
    await studio.whole()
    await formats(studio, app)
    await speech(site, studio, app)
    await before_join(site, studio, app)
    app.orders["soft"] = [[{"dtmf": "12#"}]]
    softphone = await Softphone(1).start("soft", 0, port=5100)
    softphone.call("soft")
    await until("baresip sees the last digit end", lambda: "'#' (end=1)" in written(softphone.log))
    await digits(studio, app, "events", hz=500)
    await digits(studio, app, "alaw", law=8, events=96)
    await digits(studio, app, "tones", events=None)


class SmallUploads(Puppet):
    """Rejects every recording with 413."""

    def __init__(self):
        super().__init__()
        self.uploads = []
        self.table = self.table.replace(":9000/tape", ":9001/")

    async def reject(self, reader, writer):
        head = (await reader.readuntil(b"\r\n\r\n")).decode()
        await reader.readexactly(int(re.search(r"(?i)content-length: (\d+)", head)[1]))
        self.uploads.append(head)
        writer.write(b"HTTP/1.1 413 Too Large\r\nContent-Length: 9\r\n\r\nmax 1 kB.")
        writer.close()


async def errors(site):
    """Preflight, the log, `why`, `status` and a metric name a bad prompt and a rejected upload."""
    app = SmallUploads()
    await asyncio.start_server(app.reject, HERE, 9001)
    more = ', hold = "missing.wav", fallback = [{ play = ["a.wav", "sorry.wav"] }]'
    studio = await Studio(site).open(app.table + more, {"a": (400, 20)})
    node = site.holder
    shutil.copy(TOP / "README.md", "sounds/text.wav")
    command = [*node.on_host, site.binary, "preflight", "--config", f"{node.name}.toml"]
    result = await asyncio.to_thread(subprocess.run, command, capture_output=True, text=True)
    assert result.returncode != 0
    for problem in ("`hold` .* missing.wav", "`fallback` .* sorry.wav", "text.wav: expected a WAV"):
        assert re.search(problem, result.stdout), (problem, result.stdout)

    commands = ({"play": "text.wav"}, {"record": {"silence_s": 1}})
    call = await call_with(studio, app, "bad", *commands, hz=500)
    await until("two seconds are recorded", lambda: spooled_bytes() > 100 * 321)
    call.hz = 0
    await until("the recording ends", lambda: app.events["bad"][-1]["event"] == "recorded")
    assert app.events["bad"][-1]["why"] == "silence", app.events["bad"]
    await until("the copies are replaced", lambda: not spooled("call-*"))
    (saved,) = spooled()
    with wave.open(str(saved)) as file:
        assert share(memoryview(file.readframes(8000)).cast("h"), 500) > 0.3
    key = app.events["bad"][0]["call"]
    reports = [written(node.name), await node.command("why", key)]
    reports.append(run(" ".join(node.on_host) + f" {site.binary} status || true"))
    for report in reports:
        text = " ".join(report.split())
        for part in ("text.wav: expected a WAV", "413", "max 1 kB.", saved.name):
            assert part in text, (part, report)
    for service in ("prompt", "recording"):
        assert node.metric(f'service_errors_total{{service="{service}"}}') == 1
    await call.end()
    await studio.empty()
    assert len(app.uploads) == 1
    assert "callring-recording-last: true" in app.uploads[0].lower()
    await mistakes(studio, app, node)


async def mistakes(studio, app, node):
    """`why` names a replaced prompt, and a spool that cannot be written."""
    run(
        "rm -r callring-recordings-*; touch "
        + " ".join(f"callring-recordings-0-n{n}" for n in "123")
    )
    await call_with(studio, app, "lost", {"play": "a.wav"}, {"dtmf": "1"}, {"record": {}})
    await until("the recording fails", lambda: app.events["lost"][-1].get("why") == "failed")
    text = " ".join((await node.command("why", app.events["lost"][0]["call"])).split())
    for part in ("a prompt is replaced", "cannot record: cannot write to"):
        assert part in text, (part, text)
    assert node.metric('service_errors_total{service="recording"}') >= 2


class Loudspeaker(Softphone):
    """baresip with its loudspeaker wired to its microphone, so that it saves what it plays."""

    async def run(self, *arguments, **settings):
        settings.update(audio_source="aubridge,none", audio_alert="aubridge,alert")
        await super().run(*arguments, jitter_buffer_delay="5-10", **settings)

    def played(self):
        """Returns, for each 20 ms from the first sound to the last, whether it had sound."""
        (file,) = self.dir.glob("*-enc.wav")
        data = file.read_bytes()[44:]
        samples = memoryview(data[: len(data) // 320 * 320]).cast("h")
        frames = (max(samples[at : at + 160]) > 2000 for at in range(0, len(samples), 160))
        return "".join("#" if frame else "." for frame in frames).strip(".")


async def pacing(site, calls=100, seconds=20):
    """Measures the spacing of the packets at the receiving sockets, and what baresip plays."""
    app = Puppet()
    studio = await Studio(site).open(app.table, {"a": (400, seconds)})
    await site.holder.command("media", "drain", f"{studio.engines[1].host}:2223")
    softphone = await Loudspeaker(1).start("soft", 0, port=5100)
    app.orders["soft"] = [[{"play": "a.wav"}]]
    softphone.call("soft")
    voices = [await call_with(studio, app, f"u{at}", {"play": "a.wav"}) for at in range(calls)]
    for voice in voices:
        await until("the prompt ends", lambda voice=voice: len(voice.packets) >= 50 * seconds)
    spacings = sorted(ms for voice in voices for ms in spacings_ms(voice))
    p50, p99 = (spacings[int(len(spacings) * part)] for part in (0.5, 0.99))
    print(f"  spacing of {len(spacings)} packets: p50 {p50:.1f} ms, p99 {p99:.1f} ms")
    played = softphone.played()
    print(f"  baresip played {played.count('#') / 50} of {seconds} s, {played.count('#.')} gaps")


SCENES = {"sound-prompts": prompts, "sound-errors": errors, "full-sound-pacing": pacing}
