"""Conversations in text and machine detection (docs/agents.md and docs/applications.md)."""

import asyncio
import json
import re
import sys
from functools import partial

from conferences import event, events
from hosts import HERE, run, spawn, until, written
from speakers import CALL_BACK, HOURS, SALES, YES, Recogniser, Speaker, spoken, text_of
from speech import PATIENT_RECOGNISER, Ivr, loud_packets
from streams import Bot, listed, no_streams
from studio import ROW, TOP, samples
from twilio_app import BASE, Application, say
from twiml import LONG_PAUSE

SYNTHESISER = f'tts_url = "{Recogniser.BASE}/speech", tts_model = "tts-1", '
SYNTHESISER += 'tts_key_file = "speech.key"'
LONG_ANSWER = "We are open on every day of the week, from the morning until late at night. " * 8


class TextBot(Bot):
    def messages(self, kind="", number=None):
        lines = [one for one in written(self.log).split("\n")[:-1] if one.startswith("[")]
        found = map(json.loads, lines)
        return [one for at, one in found if one.get("type") == kind and number in (None, at)]

    def say(self, text):
        for word in text.split(" "):
            self.send({"type": "text", "token": f"{word} ", "last": False})
        self.send({"type": "text", "token": "", "last": True})


async def hears_speech(call):
    before = loud_packets(call)
    await until("the caller gets speech", lambda: loud_packets(call) > before + 2 * ROW)


async def has_played(bot, text):
    def is_played():
        return any(text in one["value"] for one in bot.messages("info"))

    await until(f"{text} has been played", is_played)


async def interruption(bot, call):
    """The caller interrupts a long answer, of which the bot is sent the beginning."""
    bot.say(LONG_ANSWER)
    await hears_speech(call)
    await call.speak(CALL_BACK)
    heard = (await bot.receives("interrupt"))["utteranceUntilInterrupt"]
    assert heard and LONG_ANSWER.startswith(heard) and len(heard) < len(LONG_ANSWER) / 2, heard
    await until("the bot gets both utterances", lambda: len(bot.messages("prompt")) == 2)
    before = loud_packets(call)
    await call.pause(1)
    assert loud_packets(call) == before, "the speech continues"


async def conversation(site):
    ivr = await Ivr().open(site, f"{PATIENT_RECOGNISER}, {SYNTHESISER}")
    bot, server = await TextBot(8766).start(), ivr.recogniser
    arguments = {"url": bot.url, "greeting": "Welcome.", "parameters": {"customer": "17"}}
    arguments |= {"language": "en-US", "events": ["tokens-played"]}
    call = await ivr.call("talker", {"conversation": arguments})

    setup = await bot.receives("setup")
    assert (setup["to"], setup["customParameters"]) == ("talker", {"customer": "17"}), setup
    await has_played(bot, "Welcome.")
    assert loud_packets(call) > ROW
    await call.speak(HOURS)
    assert (await bot.receives("prompt"))["voicePrompt"] == text_of(HOURS)
    await interruption(bot, call)

    await call.press(5)
    assert (await bot.receives("dtmf"))["digit"] == "5"
    bot.send({"type": "sendDigits", "digits": "12"})
    await until("the caller gets the digits", lambda: list(call.pressed.values()) == [1, 2])
    bot.send({"type": "language", "transcriptionLanguage": "de-DE"})
    bot.send({"type": "shout"})
    assert "64107" in (await bot.receives("error"))["description"]

    # The signal's event shows that the call has a later state than the change of language.
    await ivr.do(call.user)
    _, host = await listed(site)
    await until("the call has a replica", partial(host.command, "safe-to-stop"))
    ivr.studio.kill(host)
    resumed = await bot.receives("setup", 1)
    assert resumed["customParameters"] == {"customer": "17", "callring_resumed": "1"}, resumed
    assert resumed["sessionId"] == setup["sessionId"]
    await call.pause(2)
    assert (await server.receives(call.speak(YES)))["language"] == "de"
    assert (await bot.receives("prompt", 1))["voicePrompt"] == text_of(YES)
    assert not bot.messages("info", 1), "the greeting is repeated"

    before = loud_packets(call)
    bot.say("One moment, please.")
    bot.send({"type": "end", "handoffData": "sales"})
    end = await event(ivr.app, call.user, "streamed")
    assert (end["why"], end["handoff"]) == ("closed", "sales"), end
    assert loud_packets(call) > before + 2 * ROW
    await ivr.close(call)


async def long_greeting(site):
    """Each request to the server has one sentence, but for a short rest."""
    ivr = await Ivr().open(site, f"{PATIENT_RECOGNISER}, {SYNTHESISER}")
    sentences = [f"For department number {number}, please press {number}." for number in range(4)]
    call = await ivr.call("listener", {"say": " ".join(sentences)})
    await hears_speech(call)
    assert (await event(ivr.app, call.user, "played"))["why"] == "end"
    requested = [one["input"] for one in ivr.recogniser.requests("input")]
    assert requested == [*sentences[:2], " ".join(sentences[2:])], requested
    assert len(events(ivr.app, call.user, "played")) == 1
    await ivr.close(call)


def relay(bot, attributes=""):
    noun = f'<ConversationRelay url="{bot.url}" {attributes}><Parameter name="a" value="1"/>'
    return f'<Connect action="/handover">{noun}</ConversationRelay></Connect>'


async def twiml_relay(site, app):
    bot = await TextBot(8766).start()
    app.pages["/voice"] = relay(bot, 'welcomeGreeting="400 1" events="tokens-played"')
    app.pages["/handover"] = say(800, 20)
    call = await Speaker.dial("+4930123")
    setup = await bot.receives("setup")
    assert setup["callSid"] == (await app.gets("/voice"))["CallSid"]
    assert (setup["to"], setup["customParameters"]) == ("+4930123", {"a": "1"}), setup
    await call.gets(400)
    await has_played(bot, "400 1")

    await call.speak(SALES)
    prompt = await bot.receives("prompt")
    assert prompt == {
        "type": "prompt",
        "voicePrompt": text_of(SALES),
        "lang": "en-US",
        "last": True,
    }
    bot.send({"type": "end", "handoffData": "sales"})
    await app.gets("/handover", HandoffData="sales", SessionId=setup["sessionId"])
    await call.gets(800)
    await call.end()
    await no_streams(site)


async def bot_that_hangs_up(site, app):
    """Like pipecat up to 0.0.85, the bot hangs up through the API when its WebSocket ends."""
    bot = await Bot(8765).start()
    call = await app.call(f'<Connect><Stream url="{bot.url}"/></Connect>')
    sid = (await bot.receives("start"))["start"]["callSid"]
    hang_up = partial(app.rest, app.client.calls(sid).update, status="completed")
    await call.gets(400)

    _, host = await listed(site)
    await until("the call has a replica", partial(host.command, "safe-to-stop"))
    app.studio.kill(host)
    await bot.receives("closed", 0)
    # The client's connection may have led to the killed node.
    app.client.http_client.session.close()
    assert await hang_up() == (400, 21220)
    await bot.receives("start", 1)
    call.hz = 500
    await call.gets(500)
    assert any("hang-up through the REST API is refused" in written(one.name) for one in site.nodes)

    async def is_accepted():
        return await hang_up() != (400, 21220)

    await until("a later hang-up is accepted", is_accepted)
    await until("the caller gets a BYE", lambda: call.count("BYE"))


async def twiml(site):
    await Recogniser().start(site)
    app = await Application(site).open(f", {PATIENT_RECOGNISER}")
    await twiml_relay(site, app)
    await bot_that_hangs_up(site, app)


async def answer_with(app, number, audio, **options):
    """Places a call whose callee sends this audio. Returns its SID and the callee."""
    order = {"to": f"+1{number}", "from_": "+4940", "url": f"{BASE}/answered", **options}
    created = await app.rest(app.client.calls.create, **order)
    callee = await app.trunk.call_for(number)
    await callee.send(audio)
    return created.sid, callee


async def detection(site):
    person = [0] * 4000 + spoken(YES)
    greeting = (spoken(CALL_BACK) + [0] * 1200) * 4
    beep = [0] * 4000 + samples(3200, 1000)
    app = await Application(site).open()
    app.trunk.new_call = Speaker
    app.pages["/answered"] = say(800, 2) + LONG_PAUSE

    async def detects(number, audio, mode, expected):
        sid, callee = await answer_with(app, number, audio, machine_detection=mode)
        await app.gets("/answered", CallSid=sid, AnsweredBy=expected)
        assert (await app.rest(app.client.calls(sid).fetch)).answered_by == expected
        await callee.end()

    async def detects_beside_the_document():
        options = {"async_amd": "true", "async_amd_status_callback": f"{BASE}/detected"}
        sid, callee = await answer_with(app, "514", [], machine_detection="Enable", **options)
        await callee.gets(800)
        await callee.send(greeting)
        form = await app.gets("/detected", CallSid=sid)
        assert form["AnsweredBy"] in ("machine_start", "unknown"), form
        await callee.end()

    await asyncio.gather(
        detects("510", person, "Enable", "human"),
        detects("511", greeting, "Enable", "machine_start"),
        detects("512", greeting + beep, "DetectMessageEnd", "machine_end_beep"),
        detects("513", samples(16_000, 2100), "Enable", "fax"),
        detects_beside_the_document(),
    )

    # The owner dies during a greeting, and its successor still waits for the beep.
    sid, callee = await answer_with(app, "515", greeting, machine_detection="DetectMessageEnd")

    async def keep_speaking():
        while True:
            await callee.send(greeting)

    speaking = asyncio.create_task(keep_speaking())
    await app.kill_owner(sid)
    await listed(site)
    assert not app.sent("/answered", CallSid=sid)
    speaking.cancel()
    callee.queued.clear()
    await callee.send(beep)
    await app.gets("/answered", CallSid=sid, AnsweredBy="machine_end_beep")
    await callee.end()
    await no_streams(site)


async def relay_with_whisper(site):
    whisper = site.libraries / "whisper"
    assert (whisper / "tiny.bin").exists(), f"run: cluster-tests/fetch-whisper.sh {whisper}"
    options = f"--host {HERE} --port 9200 --threads 1 --audio-ctx 512".split()
    spawn("whisper", whisper / "bin/whisper-server", "--model", whisper / "tiny.bin", *options)
    await until("whisper.cpp listens", lambda: ":9200" in run("ss -ltn"))
    spoken(CALL_BACK)

    app = Application(site)
    app.synthesiser = "http://127.0.0.1:9100/"
    await app.open(f', stt_url = "http://{HERE}:9200/inference", stt_timeout_ms = 120000')
    for node in site.nodes:
        spawn(f"espeak-{node.name}", *node.on_host, sys.executable, TOP / "examples/speech.py")
        listing = " ".join([*node.on_host, "ss -ltn"])
        await until("the synthesiser listens", lambda listing=listing: ":9100" in run(listing))

    bot = await TextBot(8766).start()
    app.pages["/voice"] = relay(bot, 'welcomeGreeting="How can I help?" events="tokens-played"')
    call = await Speaker.dial("+4930123")
    await has_played(bot, "help")
    await call.speak(CALL_BACK)
    await bot.receives("prompt")
    await interruption(bot, call)
    # The first and the last word show that no audio is cut off. The model may mistake others.
    for prompt in bot.messages("prompt"):
        assert re.search("(?i)^please .* tomorrow", prompt["voicePrompt"]), prompt

    bot.say("Goodbye.")
    bot.send({"type": "end"})
    await hears_speech(call)
    await app.gets("/handover", SessionStatus="ended")
    await no_streams(site)


SCENES = {
    "speech-conversation": conversation,
    "speech-long-greeting": long_greeting,
    "speech-twiml-relay": twiml,
    "speech-twiml-detection": detection,
    "full-speech-whisper-relay": relay_with_whisper,
}
