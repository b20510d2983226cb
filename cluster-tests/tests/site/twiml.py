"""Applications that were written for Twilio (docs/twiml.md)."""

import asyncio
import hmac
import io
import json
import ssl
import urllib.request
import wave
from pathlib import Path
from urllib.parse import urlencode

from conferences import all_receive, each_other, receives
from development import place_call, start, stop
from hosts import HERE, PASSWORD, VIRTUAL, spawn, until, written
from streams import Bot, echoes
from studio import share
from twilio_app import ACCOUNT, API, BASE, KEY, SIGNAL_KEY, Application, basic, request, say, sdk

EVENTS = "initiated ringing answered completed"
LONG_PAUSE = '<Pause length="600"/>'


async def download(url):
    def read():
        context = ssl.create_default_context(cafile="api.pem") if url.startswith(API) else None
        with wave.open(io.BytesIO(urllib.request.urlopen(url, context=context).read())) as file:
            samples = memoryview(file.readframes(file.getnframes())).cast("h")
            return [samples[at :: file.getnchannels()] for at in range(file.getnchannels())]

    return await asyncio.to_thread(read)


def distinct(requests):
    """Callbacks are sent at least once, and a repetition has the same token."""
    by_token = {one.fields["i-twilio-idempotency-token"]: one.form for one in requests}
    return list(by_token.values())


async def failover(site):
    """The owner of one call is killed in each verb."""
    app, bot = await Application(site).open(), await Bot(8765).start()
    menu = sdk(site, "twiml.voice_response").VoiceResponse()
    menu.gather(num_digits=2, timeout=600, action="choice").say("800 5", loop=0)
    paid = asyncio.Event()

    async def pay(_):
        await paid.wait()
        return '<Record action="/taken" timeout="0" recordingStatusCallback="/stored"/>'

    app.pages["/choice"] = pay
    app.pages["/taken"] = (
        f'<Dial action="/talked"><Number statusCallback="/leg" statusCallbackEvent="{EVENTS}">'
        "+1 (555) 0100</Number></Dial>"
    )
    app.pages["/talked"] = (
        f'<Connect><Stream url="{bot.url}" statusCallback="/stream">'
        '<Parameter name="a" value="b"/></Stream></Connect>'
        '<Dial hangupOnStar="true"><Conference>room</Conference></Dial>'
        f"{say(700, 2)}<Redirect>/wait</Redirect>"
    )
    app.pages["/wait"] = LONG_PAUSE
    caller = await app.call(menu)
    sid = (await app.gets("/voice", To="+4930123", Direction="inbound"))["CallSid"]
    await caller.gets(800)
    await app.kill_owner(sid)
    await caller.gets(800)
    await caller.press(4)
    await caller.press(2)
    await app.gets("/choice", Digits="42", CallStatus="in-progress")
    await app.kill_owner(sid)
    await app.gets("/choice", 2)
    paid.set()
    await caller.gets(1000)
    await caller.quiet()
    await app.kill_owner(sid)
    await caller.press(11)
    taken = await app.gets("/taken", Digits="#")
    callee = await app.trunk.call_for("5550100")
    await asyncio.gather(caller.gets(600), callee.gets(400))
    await app.gets("/stored", RecordingSid=taken["RecordingSid"], RecordingStatus="completed")
    await app.gets("/leg", CallStatus="in-progress", ParentCallSid=sid)
    await app.kill_owner(sid)
    assert share((await download(taken["RecordingUrl"]))[0], 400) > 0.5
    await asyncio.gather(caller.gets(600), callee.gets(400))
    await callee.end()
    talked = await app.gets("/talked", DialCallStatus="completed")
    begun = (await bot.receives("start"))["start"]
    assert (begun["callSid"], begun["accountSid"], begun["customParameters"]["a"]) == (
        sid,
        ACCOUNT,
        "b",
    )
    await app.gets("/stream", StreamSid=begun["streamSid"])
    await app.kill_owner(sid)
    await echoes(caller)
    bot.send(1000)
    await receives(caller, 300)
    await app.kill_owner(sid)
    await receives(caller, 300)
    await caller.press(10)
    await caller.gets(700)
    await app.gets("/wait")
    await until("it pauses", lambda: paused(site, sid))
    await app.kill_owner(sid)
    assert not caller.count("BYE")
    await caller.end()
    await app.gets("/status", CallSid=sid, CallStatus="completed")
    for path in "/voice", "/taken", "/talked", "/wait":
        assert len(app.sent(path)) == 1, app.sent(path)
    assert len(distinct(app.sent("/choice"))) == 1
    legs = distinct(app.sent("/leg", CallSid=talked["DialCallSid"]))
    assert [(one["SequenceNumber"], one["CallStatus"]) for one in legs] == [
        ("0", "initiated"),
        ("1", "in-progress"),
        ("2", "completed"),
    ]
    await site.rest()


async def paused(site, sid):
    return "<Pause> in line 1" in await site.living()[0].command("why", sid[2:])


async def takeover(site):
    """With this setting, a request that the dead owner has sent is not repeated."""
    settings = f', on_takeover = "fallback", twiml_fallback_url = "{BASE}/sorry"'
    app = await Application(site).open(settings)
    app.pages.update({"/pay": lambda _: asyncio.Event().wait(), "/sorry": say(900, 5)})
    caller = await app.call(f"{say(800)}<Redirect>/pay</Redirect>")
    await app.kill_owner((await app.gets("/pay"))["CallSid"])
    await app.gets("/sorry", ErrorUrl=f"{BASE}/pay")
    await until("the apology plays", lambda: 900 in caller.notes())
    assert len(app.sent("/pay")) == 1


async def faults(site, app):
    app.pages.update({"/sorry": "<Hangup/>", "/loop": "<Redirect>/loop</Redirect>"})
    xml = {"Content-Type": "text/xml"}
    for number, (page, code, reason) in enumerate(
        [
            ((200, xml, b"<Response>\n<Say></Response>"), "12100", "line 2"),
            ((200, xml, b"<!DOCTYPE a><Response/>"), "12100", "a DTD is not allowed"),
            ("\n\n<Pay/>", "12100", "line 3: <Pay> is not supported"),
            (" " * 70_000, "11200", "larger than 65536 bytes"),
            ((500, {}, b""), "11200", "the status is 500"),
            ((307, {"Location": "/bad"}, b""), "11215", "more than 10 HTTP redirects"),
            ("<Redirect>/loop</Redirect>", "11215", "30 documents in a row"),
            ('<Gather action="ftp://a"/>', "12200", "is not an http or https URL"),
            (lambda _: asyncio.Event().wait(), "11200", "no response within 5000 ms"),
        ]
    ):
        app.pages["/bad"], before = page, len(app.sent("/bad"))
        caller = await app.call(f"{say(800)}<Redirect>/bad</Redirect>")
        form = await app.gets("/sorry", number + 1)
        assert form["ErrorCode"] == code, (reason, form)
        assert len(app.sent("/bad")) - before == (11 if "HTTP" in reason else 1)
        await caller.hears("BYE")
        assert reason in await site.nodes[1].command("why", form["CallSid"][2:]), reason


async def dials(app):
    """A callee declines in its own document, a number is barred, and one has no route."""
    app.pages["/screen"] = (
        f'<Gather numDigits="1" timeout="60" action="/pressed">{say(900, 5)}</Gather>'
    )
    app.pages["/pressed"] = lambda form: "<Hangup/>" * (form["Digits"] != "1")
    app.pages["/after"] = '<Dial action="/barred">+1590</Dial>'
    app.pages["/barred"] = '<Dial action="/unrouted">+44</Dial>'
    numbers = "".join(f'<Number url="/screen">+1{one}</Number>' for one in (501, 502))
    recorded = 'record="record-from-answer-dual" callerId="+4940"'
    caller = await app.call(f'<Dial action="/after" {recorded}>{numbers}</Dial>')
    first, second = await app.trunk.call_for("501"), await app.trunk.call_for("502")
    assert f"sip:+4940@{HERE}" in first.theirs
    await asyncio.gather(first.gets(900), second.gets(900))
    await first.press(2)
    await first.hears("BYE")
    await second.press(1)
    await asyncio.gather(caller.gets(600), second.gets(400))
    await asyncio.gather(caller.gets(600), second.gets(400))
    await second.end()
    sent, received = await download((await app.gets("/after", DialBridged="true"))["RecordingUrl"])
    assert share(sent, 400) > 0.3 and share(received, 600) > 0.3
    await app.gets("/barred", DialCallStatus="failed")
    await app.gets("/unrouted", DialCallStatus="failed")
    await caller.hears("BYE")


async def documents(site):
    """Requests are Twilio's, and each fault has its line and leads to the fallback."""
    app = await Application(site).open(f', timeout_ms = 5000, twiml_fallback_url = "{BASE}/sorry"')
    verbs = (
        '<!-- a --><Gather method="GET" action="next?a=%2B"><Pause/><Play>old.wav</Play></Gather>'
    )
    body = f'\ufeff<?xml version="1.0"?><Response>{verbs}</Response>'.encode()
    app.pages["/menu/"] = 200, {"Content-Type": "text/html"}, body
    app.pages["/menu/old.wav"] = 302, {"Location": "/new.wav"}, b""
    app.pages["/new.wav"] = 200, {}, Path("sounds/hold.wav").read_bytes()
    app.pages["/menu/next"] = '<Record maxLength="2" playBeep="false" action="/replay"/>'
    app.pages["/replay"] = lambda form: (
        f"<Play>{form['RecordingUrl']}</Play><Say><![CDATA[500 1]]></Say>"
    )
    caller = await app.call((302, {"Location": "/menu/", "Set-Cookie": "user=é; Path=/"}, b""))
    await caller.gets(300)
    await caller.press(7)
    await caller.press(11)
    await app.gets("/menu/next", Digits="7", a="+")
    await caller.hears("BYE")
    assert caller.notes() == [300, 400, 500]
    assert [(one.method, one.fields["cookie"]) for one in app.sent("/menu/next")] == [
        ("GET", "user=é")
    ]

    app.pages["/voice"] = '<Reject reason="busy"/>'
    rejected = (await app.studio.phone()).dial(f"sip:1@{VIRTUAL}")
    assert (await rejected.ask("INVITE")).status == 486
    await app.gets("/status", CallStatus="busy")
    app.pages["/voice"] = "<Reject/>"
    assert (await (await app.studio.phone()).dial(f"sip:1@{VIRTUAL}").ask("INVITE")).status == 404
    await app.gets("/status", CallStatus="no-answer")
    await dials(app)
    await faults(site, app)
    await site.rest()


async def calls(site, app):
    client, rest = app.client, app.rest
    order = {"to": "+1510", "from_": "+4940", "url": f"{BASE}/out"}
    assert await rest(app.connect(ACCOUNT, "wrong").calls.create, **order) == (401, 20003)
    assert await rest(app.connect("SK1", KEY).calls.create, **order) == (401, 20003)
    assert await rest(app.connect("SK1", KEY).calls.list) == []
    assert await rest(client.calls("CA" + "0" * 32).fetch) == (404, 20404)
    for change, code in ({"to": "+1590"}, 21215), ({"to": "x"}, 21211), ({"url": "x"}, 21205):
        assert await rest(client.calls.create, **{**order, **change}) == (400, code)
    app.pages["/out"] = "<Dial>+1511</Dial>" + LONG_PAUSE
    callback = {"status_callback": f"{BASE}/leg", "status_callback_event": EVENTS.split()}
    created = await rest(client.calls.create, **order, **callback)
    assert (created.status, created.direction) == ("queued", "outbound-api")
    parent, child = await app.trunk.call_for("510"), await app.trunk.call_for("511")
    child.hz = 500
    await parent.gets(500)
    site.move_to(site.nodes[2])
    client = app.client = app.connect(ACCOUNT, PASSWORD)
    (dialled,) = await rest(client.calls.list, parent_call_sid=created.sid)
    assert {one.sid for one in await rest(client.calls.list, page_size=1)} == {
        created.sid,
        dialled.sid,
    }
    await rest(client.calls(dialled.sid).update, twiml=f"<Response>{say(900, 20)}</Response>")
    await child.gets(900)
    assert (await rest(client.calls(dialled.sid).update, status="completed")).status == "completed"
    await child.hears("BYE")
    app.pages["/moved"] = say(800, 20)
    await rest(client.calls(created.sid).update, url=f"{BASE}/moved")
    await parent.gets(800)
    await parent.end()
    await app.gets("/leg", CallStatus="completed")
    statuses = [one.form["CallStatus"] for one in app.sent("/leg")]
    assert statuses == ["initiated", "in-progress", "completed"]
    await site.rest()
    for sid in created.sid, dialled.sid:
        ended = await rest(client.calls(sid).fetch)
        assert ended.status == "completed" and ended.end_time >= ended.start_time
    assert await rest(client.calls(created.sid).update, url=f"{BASE}/moved") == (400, 21220)


async def status_of_post(path, body, authorization):
    return (await request("POST", path, {"Authorization": authorization}, body)).status


async def signal_right_gives_no_document(room, sid):
    participant = f"/2010-04-01/Accounts/{ACCOUNT}/Conferences/{room}/Participants/{sid}.json"
    login = basic(SIGNAL_KEY)["Authorization"]
    for parameter, expected in [
        (("Muted", "false"), [200, 200, 202]),
        (("Twiml", "<Response><Dial>+1522</Dial></Response>"), [401, 401, 403]),
        (("Url", f"{BASE}/out"), [401, 401, 403]),
        (("FallbackUrl", f"{BASE}/out"), [401, 401, 403]),
    ]:
        form = urlencode([parameter])
        signal = json.dumps({"twilio": {"leg": "caller", "form": [parameter]}})
        statuses = [
            await status_of_post(participant, form, login),
            await status_of_post(f"{participant}?{form}", "", login),
            await status_of_post(f"/v1/calls/{sid[2:]}/signal", signal, f"Bearer {SIGNAL_KEY}"),
        ]
        assert statuses == expected, (parameter, statuses)


async def conference(app):
    client, rest = app.client, app.rest
    options = (
        'record="record-from-start" recordingStatusCallback="/stored" statusCallback="/room" '
        'statusCallbackEvent="start end join leave mute" beep="false" waitUrl="/music"'
    )
    app.pages["/music"] = '<Say loop="0">700 5</Say>'
    caller = await app.call(f"<Dial><Conference {options}>a b</Conference></Dial>")
    await caller.gets(700)
    (room,) = await rest(client.conferences.list, friendly_name="a b")
    participants = client.conferences(room.sid).participants
    added = await rest(participants.create, to="+1520", from_="+4940", label="agent", beep="false")
    agent = await app.trunk.call_for("520")
    await all_receive(each_other(caller, agent))
    await signal_right_gives_no_document(room.sid, added.call_sid)
    await rest(
        participants.create,
        to="+1521",
        from_="+4940",
        call_sid_to_coach=added.call_sid,
        beep="false",
    )
    coach = await app.trunk.call_for("521")
    coach.hz = 500
    await all_receive({caller: [600], agent: [400, 500], coach: [400, 600]})
    assert (await rest(participants("agent").update, muted=True)).muted
    await receives(caller)
    assert [one.call_sid for one in await rest(participants.list, muted=True)] == [added.call_sid]
    await rest(participants(added.call_sid).delete)
    await agent.hears("BYE")
    await rest(client.conferences(room.sid).update, status="completed")
    await asyncio.gather(caller.hears("BYE"), coach.hears("BYE"))
    await app.gets("/room", StatusCallbackEvent="conference-end")
    await app.gets("/room", 3, StatusCallbackEvent="participant-leave")
    events = [one.form["StatusCallbackEvent"].split("-")[1] for one in app.sent("/room")]
    assert sorted(events) == ["end", *["join"] * 3, *["leave"] * 3, "mute", "start"]
    (recording,) = await rest(client.recordings.list, conference_sid=room.sid)
    stored = await app.gets("/stored", ConferenceSid=room.sid, RecordingStatus="completed")
    assert recording.sid == stored["RecordingSid"] and int(recording.duration) > 0
    assert share((await download(recording.media_url))[0], 400) > 0.2
    assert await rest(client.recordings.list, date_created_before="2020-01-01") == []
    assert await rest(client.recordings(recording.sid).delete) is True
    assert await rest(client.recordings.list) == []


async def restarted_recording(site, app):
    """A recording that is started after a stop is another resource."""
    room = '<Dial><Conference record="record-from-start" beep="false">c</Conference></Dial>'
    callers = [await app.call(room), await app.call(room)]
    await asyncio.gather(*(caller.gets(400) for caller in callers))

    async def stored(count):
        return len(await app.rest(app.client.recordings.list)) == count

    await site.nodes[0].command("conferences", "c", "stop-recording")
    await until("the first recording is stored", lambda: stored(1), every=0.5)
    await site.nodes[0].command("conferences", "c", "start-recording")
    least = len(callers[0].packets) + 50
    await until("a second passes", lambda: len(callers[0].packets) > least)
    await asyncio.gather(*(caller.end() for caller in callers))
    await until("the second recording is stored", lambda: stored(2), every=0.5)


async def with_node_sdk(site, app):
    program = f"""
        const client = require('twilio')('{ACCOUNT}', '{PASSWORD}')
        client.api.baseUrl = '{API}'
        const twiml = new (require('twilio').twiml.VoiceResponse)()
        twiml.say('800 20')
        client.calls.create({{ to: 'client:bob', from: '+4940', twiml: twiml.toString() }})
          .then(call => console.log(JSON.stringify(call.sid)))"""
    phone = await app.studio.phone()
    await phone.binding().does("REGISTER")
    modules = str(site.libraries / "twilio/node_modules")
    spawn("node", "node", "-e", program, NODE_PATH=modules, NODE_EXTRA_CA_CERTS="api.pem")
    await (await phone.call_for("bob")).gets(800)
    sid = json.loads(await until("it prints the SID", lambda: written("node")))
    assert (await app.rest(app.client.calls(sid).fetch)).to == "client:bob"


async def transfer_by_caller(app):
    caller = await app.call("<Dial>+1530</Dial>")
    await caller.gets(600)
    response = await caller.ask("REFER", "sendrecv", [f"Refer-To: <sip:531@{HERE}:5070>"])
    assert response.status == 202, response.head
    await app.trunk.call_for("531")


async def rest(site):
    app = await Application(site).open(', refer_from = "*"')
    assert "the auth token of [app.menu] is shorter" in written(site.nodes[0].name)
    await calls(site, app)
    await conference(app)
    await restarted_recording(site, app)
    await with_node_sdk(site, app)
    await transfer_by_caller(app)


async def development(site):
    Path("tmp").mkdir()
    app = Application(site, token=None)
    app.pages["/"] = '<Say voice="alice">Hello.</Say>\n<Record maxLength="1" action="/taken"/>'
    process = await start(site, "dev", "--twiml", f"{BASE}/")
    await place_call(6000)
    assert share((await download((await app.gets("/taken"))["RecordingUrl"]))[0], 400) > 0.5
    await until("it prints the verbs", lambda: "<Record> in line 2" in written("dev"))

    # The SID of a recording has a key, although the application has no auth token.
    options = 'record="true" recordingStatusCallback="/stored" beep="false"'
    app.pages["/"] = f"<Dial><Conference {options}>a</Conference></Dial>"
    callers = [await place_call(port) for port in (6002, 6004)]
    await asyncio.gather(*(caller.gets(400) for caller in callers))
    await asyncio.gather(*(caller.end() for caller in callers))
    stored = await app.gets("/stored", RecordingStatus="completed")
    unkeyed = hmac.digest(b"", f"sid.{stored['ConferenceSid'][2:18]}".encode(), "sha256")
    assert stored["RecordingSid"][18:] != unkeyed[:8].hex()
    assert "warning" not in written("dev")
    await stop(process)


SCENES = {
    "twiml-development": development,
    "twiml-documents": documents,
    "twiml-failover": failover,
    "twiml-rest": rest,
    "twiml-takeover": takeover,
}
