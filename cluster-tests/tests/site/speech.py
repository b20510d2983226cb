"""Speech recognition and transcription (docs/agents.md)."""

import asyncio
import json
import re
import sys
from array import array
from functools import partial
from pathlib import Path

import development
from captures import capturing, ended, fetched
from conferences import event, events
from documented_apps import Deployment
from hosts import HERE, run, secret, spawn, spooled, until, written
from leg_audio import Centre, phone_gets, room
from prompts import samples_of
from speakers import (
    CALL_BACK,
    HOURS,
    KEY,
    MESSAGE,
    NOISE_LEVEL,
    SALES,
    YES,
    Recogniser,
    Speaker,
    SpeakingSoftphone,
    text_of,
    with_noise,
)
from streams import PATIENT, listed, no_streams, shows
from studio import ROW, TOP, Puppet, Studio, samples
from twilio_app import ROOT, Application, basic, request, sdk
from twiml import LONG_PAUSE

EXAMPLE = TOP / "examples/voice_menu.py"
MENU, KEYPAD, OPEN, RECORDING, DESK, GOODBYE = 400, 500, 600, 700, 800, 900
PLAY_MENU = {"play": "menu.wav"}
PATIENT_RECOGNISER = f"{Recogniser.SETTINGS}, stt_timeout_ms = 120000"


def collect(**arguments):
    return {"collect": {"speech": True, "max": 1, "first_s": 3600, **arguments}}


def loud_packets(call):
    return sum(max(samples_of(call, packet[2])) > 2000 for packet in call.packets)


def engine_ports():
    return len(re.findall(r"(?m)^UNCONN +\d+ +\d+ +10\.9\.0\.20[12]:", run("ss -lun")))


async def counts(site, outcome, least):
    name = f'app_speech_requests_total{{app="menu",outcome="{outcome}"}}'

    async def read():
        # In this thread, it would delay the callers' audio.
        total = await asyncio.to_thread(site.metric, name)
        return total >= least and total

    return await until(f"{name} is {least}", read)


async def listens(site, key=None):
    """Waits until a node receives the audio of this call, or of the only one."""

    async def is_listed():
        rows = [row for row in await site.holder.rows("calls") or [] if key in (None, row["key"])]
        return any(one["state"] == "connected" for row in rows for one in row.get("streams", []))

    await until("the call collects speech", is_listed)


class Script(Puppet):
    """Executes signals, and responds to a call and to each of its inputs with the next `orders`."""

    def answer(self, event):
        user = event["state"].get("user") or re.match("sip:([^@]*)", event["uri"])[1]
        self.events[user].append(event)
        is_due = event["event"] in ("incoming", "digits", "speech") and self.orders[user]
        commands = self.orders[user].pop(0) if is_due else event.get("body")
        # As many applications do, it keeps the transcript in its state.
        state = {"user": user, "text": event.get("text") or event["state"].get("text")}
        return json.dumps({"state": state, "do": commands}).encode()


class Ivr(Centre):
    """A cluster with two engines, that application and a recogniser."""

    async def open(self, site, settings=PATIENT_RECOGNISER):
        self.site, self.app, self.recogniser = site, Script(), await Recogniser().start(site)
        table = f"{self.app.table}, {PATIENT}, {settings}"
        self.studio = await Studio(site).open(table, {"menu": (MENU, 200)})
        return self

    async def call(self, user, *commands, **manner):
        self.app.orders[user].append([{"answer": {}}, *commands])
        call = await Speaker.dial(user, **manner)
        call.key = (await event(self.app, user, "incoming"))["call"]
        call.user, call.inputs_checked = user, 0
        return call

    async def collect(self, call, *commands, **arguments):
        await self.do(call.user, *commands, collect(**arguments))
        # The next event shows that the node has applied that response.
        await self.do(call.user)
        await listens(self.site, call.key)
        if PLAY_MENU in commands:
            await call.gets(MENU)

    async def gets(self, call, **fields):
        """Waits for the result of the call's next `collect`, which must have these fields."""

        def unchecked():
            all_events = self.app.events[call.user]
            inputs = [event for event in all_events if event["event"] in ("digits", "speech")]
            return inputs[call.inputs_checked :]

        result, *_ = await until(f"{call.user} gets {fields}", unchecked)
        call.inputs_checked += 1
        assert {name: result.get(name) for name in fields} == fields, (fields, result)
        return result

    async def understands(self, call, phrase):
        await call.speak(phrase)
        await self.gets(call, text=text_of(phrase), confidence=None)

    async def close(self, *calls):
        await asyncio.gather(*(call.end() for call in calls))
        await no_streams(self.site)
        await self.studio.empty()


async def menu(site):
    """baresip speaks to the example. With noise, the node and the engine die in an utterance."""
    recogniser = await Recogniser().start(site)
    prompts = {"Say": (MENU, 200), "nine": (OPEN, 200), "speak": (RECORDING, 2)}
    prompts |= {"keypad": (KEYPAD, 200), "Goodbye": (GOODBYE, 1)}
    deployment = Deployment(site, False, prompts, archive=None)
    await deployment.run(EXAMPLE.read_text(), more=f", {PATIENT_RECOGNISER}")
    phone = await SpeakingSoftphone(1).start("caller", 0, port=5110)
    studio = deployment.studio

    phone.call("menu")
    await asyncio.gather(phone.gets(MENU), listens(site))
    await phone.speak(HOURS)
    await phone.gets(OPEN)
    phone.order("hangup")
    await studio.empty()
    for file in phone.dir.glob("*-dec.wav"):
        file.unlink()

    phone.noise = NOISE_LEVEL
    phone.call("menu")
    await phone.gets(MENU)
    for victim in ("node", "engine"):
        _, host = await listed(site)
        # The utterance outlasts the failover. Any part of it would select the wrong branch.
        await phone.speak(HOURS, times=50)
        await phone_gets(phone)
        if victim == "node":
            await until("the call has a replica", partial(host.command, "safe-to-stop"))
            studio.kill(host)
        else:
            (engine := studio.busy()).kill()
            (spare,) = set(studio.engines) - {engine}
            await phone.logs(
                f"c=IN IP4 {spare.host}", phone.output().count(f"c=IN IP4 {spare.host}") + 1
            )
        await listed(site)
        await phone.speak(HOURS)
        await phone.gets(MENU)
        assert len(recogniser.requests()) == 1, (victim, recogniser.requests())

    await phone.speak(MESSAGE)
    await until("it records", spooled)
    await phone.speak(CALL_BACK)
    phone.order("hangup")
    await until("the message is printed", lambda: "message:" in written("application"))
    assert text_of(CALL_BACK) in written("application"), written("application")
    await no_streams(site)
    await studio.empty()


async def barge_in(ivr):
    call = await ivr.call("barge", law=8)
    await ivr.collect(call, PLAY_MENU, language="en-US", hints=["sales", "café"])
    ivr.recogniser.behave("hang")
    sent = await ivr.recogniser.receives(call.speak(SALES))
    await call.gets(0)
    ivr.recogniser.behave(None)
    await ivr.gets(call, text=text_of(SALES))
    audio = array("h", Path(sent.pop("file")).read_bytes()[44:])
    assert sent.items() >= {"model": "whisper-1", "language": "en", "prompt": "sales, café"}.items()
    # The audio begins before the unvoiced "s", and ends after the "t".
    assert max(audio[:320]) < 50 and max(audio[-320:]) < 50

    await ivr.collect(call, PLAY_MENU, barge_in=False)
    await call.speak(YES)
    await call.pause(1)
    await call.gets(MENU)
    await ivr.do(call.user, {"stop": {"what": "play"}})
    await call.gets(0)
    await ivr.understands(call, HOURS)
    return call


async def other_sounds(ivr):
    """DTMF, ringback and loud noise neither stop the prompt nor reach the recogniser."""
    sounds = []
    for tones in ((697, 1209), (852, 1477), (425,), (440, 480)):
        sounds += samples(4000, *tones) + [0] * 1600
    sounds += with_noise([0] * 12_000, 2 * NOISE_LEVEL)

    call = await ivr.call("tones")
    await ivr.collect(call, PLAY_MENU, digits=False, hints=["tones"])
    await call.press(1)
    await call.send(sounds)
    await call.pause(1)
    await call.gets(MENU)
    await ivr.understands(call, HOURS)
    assert [sent.get("prompt") for sent in ivr.recogniser.requests()].count("tones") == 1
    return call


async def fast_digits(ivr, user, **manner):
    """No digit is lost or doubled while collects with and without speech follow each other."""
    call = await ivr.call(user, **manner)
    await ivr.collect(call, PLAY_MENU, max=3, next_s=60)
    ivr.app.orders[user] += [[collect(max=3, next_s=60, speech=on)] for on in (True, False, True)]
    groups = "112", "234", "556", "789"
    for digit in "".join(groups):
        await call.press(int(digit))
    for digits in groups:
        await ivr.gets(call, digits=digits, why="full")
    return call


async def beside_other_audio(ivr):
    """The recording, the bridged leg and the room get the speech too."""
    call = await ivr.call("beside")
    await ivr.collect(call, {"record": {}})
    await ivr.understands(call, YES)
    await ivr.do(call.user, {"stop": {"what": "record"}})
    ((_, recorded),) = await ivr.uploads(1)
    assert max(recorded) > 2000

    phone = await ivr.studio.phone(hz=DESK)
    await ivr.do(call.user, {"dial": {"to": f"sip:desk@{phone.place}", "join": "caller"}})
    desk = await phone.call_for("desk")
    for phrase in (HOURS, SALES):
        if phrase == SALES:
            await ivr.do(call.user, room(), {**room(), "leg": "callee"})
            await event(ivr.app, call.user, "conference_started")
        await ivr.collect(call)
        await call.gets(DESK)
        before = loud_packets(desk)
        await ivr.understands(call, phrase)
        await call.gets(DESK)
        assert loud_packets(desk) > before + ROW
    await desk.end()
    return call


async def inputs(site):
    ivr = await Ivr().open(site)
    await ivr.close(await barge_in(ivr))
    calls = await asyncio.gather(
        other_sounds(ivr),
        fast_digits(ivr, "events"),
        fast_digits(ivr, "inband", events=0),
        beside_other_audio(ivr),
    )
    await ivr.close(*calls)
    assert len(ivr.recogniser.requests()) == await counts(site, "text", 6) == 6


async def turns(site):
    """A conversation of 30 turns accumulates neither ports nor tags in the engine."""
    ivr = await Ivr().open(site)
    ivr.recogniser.behave([200, {"text": "Yes.", "confidence": 0.75}])
    call = await ivr.call("talker", PLAY_MENU)
    await call.gets(MENU)
    before, engine = engine_ports(), ivr.studio.busy()
    for turn in range(30):
        await ivr.collect(call, pause_s=0.2)
        assert 0 < before <= engine_ports() <= before + 6, (turn, before, engine_ports())
        # With about 70 tags, this response would exceed a datagram.
        tags = engine.ask("query", call_id=engine.calls()[0])["tags"]
        assert len(tags) < 20, (turn, list(tags))
        await call.speak(YES)
        await ivr.gets(call, text="Yes.", confidence=0.75)
    await ivr.close(call)


async def blank_utterances(ivr, call):
    """The stopped prompt is repeated, and the third utterance without words is no input."""
    await ivr.collect(call, PLAY_MENU)
    for count, text in enumerate((" [BLANK_AUDIO]\n", "(coughs)", ""), 1):
        ivr.recogniser.behave("hang")
        await ivr.recogniser.receives(call.speak(YES))
        await call.gets(0)
        ivr.recogniser.behave([200, {"text": text}])
        assert await counts(ivr.site, "blank", count) == count
        if count == 1:
            await call.gets(MENU)
            await ivr.do(call.user, {"stop": {"what": "play"}})
            await call.gets(0)
    await ivr.gets(call, digits="", why="time")


async def failures(site):
    """The recogniser returns no words, hangs, returns nonsense and dies."""
    ivr = await Ivr().open(site)
    call, recogniser = await ivr.call("first"), ivr.recogniser
    await blank_utterances(ivr, call)

    # The first request is open until after the other call's request and both digits.
    recogniser.behave("hang")
    other = await ivr.call("second")
    for caller in (call, other):
        await ivr.collect(caller, PLAY_MENU)
        await recogniser.receives(caller.speak(YES))
    for caller in (other, call):
        await caller.press(5)
        await ivr.gets(caller, digits="5", why="full")

    for fail in (partial(recogniser.behave, [200, {"words": []}]), recogniser.kill):
        fail()
        await ivr.collect(call)
        await call.speak(YES)
        error = (await ivr.gets(call, digits="", why="failed"))["error"]
    assert "refused" in error, error
    await counts(site, "failed", 2)
    await shows(site, "speech", "status")
    await shows(site, "refused", "why", call.key)

    await ivr.collect(call)
    await call.press(6)
    await ivr.gets(call, digits="6")
    await recogniser.start(site)
    await ivr.collect(call)
    await ivr.understands(call, HOURS)
    await ivr.close(call, other)


async def leave_message(call):
    await until("it records", lambda: spooled("call-*"))
    await call.speak(CALL_BACK)
    await call.pause(0.3)
    await call.end()


async def transcription(site):
    """A transcription survives an error and its owner's death. No log or capture has a text."""
    site.own = {f"n{number}": ', log_level = "trace"' for number in (1, 2, 3)}
    ivr = await Ivr().open(site)
    app, recogniser = ivr.app, ivr.recogniser
    record = {"record": {"name": "message", "transcribe": True, "language": "en-GB"}}

    async def is_transcribed(user):
        await event(app, user, "over")
        (result,) = events(app, user, "transcribed")
        assert (result["name"], result["text"]) == ("message", text_of(CALL_BACK)), result
        assert result["last"] and not result.keys() & {"leg", "error"}, result

    capture = await capturing(site, site.holder)
    call = await ivr.call("captured")
    await ivr.collect(call)
    await ivr.understands(call, SALES)
    await ivr.do(call.user, record)
    recogniser.behave([503, {}])
    assert (await recogniser.receives(leave_message(call)))["language"] == "en"
    recogniser.behave(None)
    await is_transcribed(call.user)
    await fetched(capture)
    private = "department", "tomorrow", KEY
    assert "INVITE" in await ended(capture, *private)

    await until("the first recording is deleted", lambda: not spooled())
    recogniser.behave("hang")
    call = await ivr.call("killed", record)
    await recogniser.receives(leave_message(call))
    await until("the call has a replica", partial(site.holder.command, "safe-to-stop"))
    before = len(recogniser.requests())
    owner = site.holder
    ivr.studio.kill(owner)
    await until("the successor repeats the request", lambda: recogniser.requests()[before:])
    recogniser.behave(None)
    await is_transcribed(call.user)

    assert len(app.recordings) == 2
    # The owner may have a copy, which is deleted when it returns.
    owner.start()
    await site.meet()
    await until("no file is left", lambda: not spooled())
    logs = "".join(written(node.name) for node in site.nodes)
    assert "TRACE" in logs and not [word for word in private if word in logs]


async def servers(site):
    """Models, voices, keys and the time limit, in calls and in the preflight check."""
    ivr = await Ivr().open(
        site,
        f'{Recogniser.SETTINGS}, stt_model = "sphinx", stt_language = "de", stt_timeout_ms = 4000, '
        f'tts_url = "{Recogniser.BASE}/speech", tts_model = "tts-1", tts_key_file = "speech.key", '
        'tts_voices = { "Polly.Matthew" = "onyx", de = "nova" }',
    )
    call, server = await ivr.call("voices"), ivr.recogniser
    for options, voice in (
        ({"voice": "Polly.Matthew"}, "onyx"),
        ({"voice": "alice", "language": "de-AT"}, "nova"),
        ({"voice": "echo"}, "echo"),
        ({}, "alloy"),
    ):
        text = f"I am {voice}."
        sent = await server.receives(ivr.do(call.user, {"say": text, **options}), "input")
        assert sent.items() >= {"model": "tts-1", "input": text, "voice": voice}.items(), sent
    assert (await event(ivr.app, call.user, "played"))["why"] == "end"
    await until("speech is received", lambda: loud_packets(call) > ROW)

    server.behave("hang")
    await ivr.collect(call)
    sent = await server.receives(call.speak(YES))
    assert (sent["model"], sent["language"]) == ("sphinx", "de"), sent
    assert "4000 ms" in (await ivr.gets(call, why="failed"))["error"]

    server.behave([200, {"text": ""}])
    secret("speech.key", "expired")
    await ivr.collect(call)
    await call.speak(YES)
    assert "401" in (await ivr.gets(call, why="failed"))["error"]
    await ivr.close(call)

    (node := site.holder).kill()
    for key in ("expired", KEY):
        secret("speech.key", key)
        spawn(key, *node.on_host, site.binary, "preflight", "--config", f"{node.name}.toml").wait()
        for path in ("/audio/transcriptions", "/audio/speech"):
            lines = "".join(line for line in written(key).splitlines() if path in line)
            assert lines and ("401" in lines) == (key != KEY), written(key)
    assert (len(server.requests()), len(server.requests("input"))) == (2, 5)


async def dev_command(site, url, *options, patience=60):
    """Runs the example as docs/agents.md does."""
    Path("tmp").mkdir()
    spawn("example", sys.executable, "-B", EXAMPLE, PYTHONPATH=TOP / "clients/python")
    options = "http://127.0.0.1:9000/", "--stt-url", url, *options
    process = await development.start(site, "dev", *options)
    call = await Speaker.dial("dev", HERE)
    await until("the menu plays", lambda: loud_packets(call) > 2 * ROW)
    await call.speak(MESSAGE)
    await until("the speech is printed", lambda: "→ speech" in written("dev"), patience)
    assert re.search("(?i)→ speech .*message", written("dev")), written("dev")

    await until("it records", lambda: list(Path("tmp").rglob("call-*")))
    await call.speak(CALL_BACK)
    await call.pause(0.3)
    await call.end()
    await until("the message is printed", lambda: "message:" in written("example"), patience)
    assert "tomorrow" in written("example").lower(), written("example")
    await development.stop(process)


async def dev_with_pocketsphinx(site):
    await Recogniser().start(site)
    key = "--set", 'stt_key_file = "speech.key"'
    await dev_command(site, f"{Recogniser.BASE}/transcriptions", *key)


async def dev_with_whisper(site):
    whisper = site.libraries / "whisper"
    assert (whisper / "tiny.bin").exists(), f"run: cluster-tests/fetch-whisper.sh {whisper}"
    # A context of 10 s instead of 30 s saves most of the time.
    options = "--port 9200 --threads 1 --audio-ctx 512 --no-timestamps".split()
    spawn("whisper", whisper / "bin/whisper-server", "--model", whisper / "tiny.bin", *options)
    await until("whisper.cpp listens", lambda: ":9200" in run("ss -ltn"))
    limit = "--set", "stt_timeout_ms = 120000"
    await dev_command(site, "http://127.0.0.1:9200/inference", *limit, patience=180)


def gather(site, action, hz, **attributes):
    response = sdk(site, "twiml.voice_response").VoiceResponse()
    defaults = {"input": "dtmf speech", "num_digits": 1, "timeout": 600, "speech_timeout": "auto"}
    response.gather(action=action, **defaults | attributes).say(f"{hz} 5", loop=0)
    return response


def voicemail(site):
    response = sdk(site, "twiml.voice_response").VoiceResponse()
    response.record(action="/taken", play_beep=False, timeout=0, transcribe_callback="/text")
    return response


async def transcription_resource(app, form):
    sid, transcriptions = form["TranscriptionSid"], app.client.transcriptions
    assert form["TranscriptionUrl"].endswith(f"/Transcriptions/{sid}"), form
    found = await app.rest(transcriptions(sid).fetch)
    assert (found.status, found.recording_sid) == ("completed", form["RecordingSid"])
    path = f"{ROOT}/Transcriptions/{sid}.txt"
    text = (await request("GET", path, basic())).body.decode()
    assert text == found.transcription_text == text_of(CALL_BACK), text
    assert (await request("GET", path, basic("wrong"))).status == 401

    lists = transcriptions.list, app.client.recordings(form["RecordingSid"]).transcriptions.list
    for read in lists:
        assert [item.sid for item in await app.rest(read)] == [sid]
    assert await app.rest(transcriptions(sid).delete) is True
    assert await app.rest(transcriptions(sid).fetch) == (404, 20404)
    assert [await app.rest(read) for read in lists] == [[], []]


async def twiml(site):
    """`Gather` takes speech, a digit, and a digit after a failure. `Record` is transcribed."""
    site.own = {f"n{number}": ', log_level = "trace"' for number in (1, 2, 3)}
    recogniser = await Recogniser().start(site)
    app = await Application(site).open(f", {PATIENT_RECOGNISER}")
    hints = "sales, $OOV_CLASS_DIGIT_SEQUENCE, hours"
    app.pages["/voice"] = gather(site, "/spoken", MENU, input="speech", hints=hints, method="GET")
    app.pages["/spoken"] = gather(site, "/pressed", KEYPAD)
    app.pages["/pressed"] = gather(site, "/retried", OPEN)
    app.pages["/retried"], app.pages["/taken"] = voicemail(site), LONG_PAUSE

    call = await Speaker.dial("+4930123")
    await asyncio.gather(call.gets(MENU), listens(site))
    sent = await recogniser.receives(call.speak(SALES))
    assert (sent["language"], sent["prompt"]) == ("en", "sales, hours"), sent
    assert "Confidence" not in await app.gets("/spoken", SpeechResult=text_of(SALES))
    await call.gets(KEYPAD)
    await call.press(1)
    await app.gets("/pressed", Digits="1", SpeechResult="")

    recogniser.behave("hang")
    await asyncio.gather(call.gets(OPEN), listens(site))
    await recogniser.receives(call.speak(YES))
    await call.gets(0)
    recogniser.behave([500, {}])
    await call.gets(OPEN)
    recogniser.behave(None)
    await call.press(2)
    sid = (await app.gets("/retried", Digits="2"))["CallSid"]

    await leave_message(call)
    form = await app.gets("/text", CallSid=sid, TranscriptionStatus="completed")
    assert form["TranscriptionText"] == text_of(CALL_BACK), form
    await app.gets("/taken", RecordingSid=form["RecordingSid"], RecordingUrl=form["RecordingUrl"])
    await transcription_resource(app, form)
    await site.rest()
    assert not any(re.search("department|tomorrow", written(node.name)) for node in site.nodes)


async def twiml_without_recogniser(site):
    app = await Application(site).open()
    app.pages.update({"/voice": gather(site, "/pressed", MENU), "/pressed": voicemail(site)})
    call = await Speaker.dial("+4930123")
    await call.gets(MENU)
    await call.press(1)
    await leave_message(call)
    form = await app.gets("/text", TranscriptionStatus="failed")
    found = await app.rest(app.client.transcriptions(form["TranscriptionSid"]).fetch)
    assert found.status == "failed" and not found.transcription_text
    await site.rest()


SCENES = {
    "speech-menu": menu,
    "speech-inputs": inputs,
    "speech-turns": turns,
    "speech-failures": failures,
    "speech-transcription": transcription,
    "speech-servers": servers,
    "speech-development": dev_with_pocketsphinx,
    "speech-twiml": twiml,
    "speech-twiml-absent": twiml_without_recogniser,
    "full-speech-whisper": dev_with_whisper,
}
