"""What an account needs to move from Twilio: its numbers, its SMS, its pages and its passwords."""

import asyncio
import json
import ssl
from base64 import b64encode
from pathlib import Path

from hosts import HERE, PASSWORD, VIRTUAL, until, written
from studio import sound
from twilio_app import ACCOUNT, BASE, KEY, ROOT, Application, basic, request, say

STAFF, PAGE = "+4930123456", "https://page.example"
SECRET = "hunter2"
GUARDED = BASE.replace("//", f"//shop:{SECRET}@")
LOGIN = "Basic " + b64encode(f"shop:{SECRET}".encode()).decode()


async def numbers(app):
    app.pages["/staff"] = '<Pause length="600"/>'
    phone = await app.studio.phone()
    ringing = asyncio.ensure_future(phone.dial(f"sip:030123456@{VIRTUAL}").ask("INVITE"))
    sid = (await app.gets("/staff", To=STAFF, AccountSid=ACCOUNT))["CallSid"]

    (number,) = await app.rest(app.client.incoming_phone_numbers.list, phone_number="123456")
    assert (number.phone_number, number.voice_url) == (STAFF, f"{BASE}/staff")
    assert (await app.rest(app.client.calls(sid).fetch)).phone_number_sid == number.sid
    own = app.client.incoming_phone_numbers(number.sid)
    assert (await app.rest(own.update, voice_url=number.voice_url)).sid == number.sid
    assert await app.rest(own.update, voice_url=f"{BASE}/other") == (400, 20001)
    await app.rest(app.client.calls(sid).update, status="completed")
    assert (await ringing).status >= 400


async def messages(app):
    """The application's server also stands for Twilio."""
    path = f"{ROOT}/Messages.json"
    app.pages[path] = 201, {"Content-Type": "application/json"}, b'{"sid": "SM1"}'
    sms = {"to": "+4917", "from_": STAFF, "body": "é & +"}
    assert (await app.rest(app.client.messages.create, **sms)).sid == "SM1"
    assert await app.rest(app.connect("SK1", KEY).messages.list) == (401, 20003)

    def disconnect(_):
        raise EOFError

    app.pages[path] = disconnect
    assert await app.rest(app.client.messages.create, **sms) == (502, 20502)
    for other in "Messages/../Calls.json", "Calls/CA1/Unknown.json":
        assert (await request("POST", f"{ROOT}/{other}", basic())).status == 404
    assert (await request("GET", path, {**basic(), "Via": "1.1 callring"})).status == 508

    passed = [one for one in app.requests if one.path.startswith(ROOT)]
    expected = {"To": "+4917", "From": STAFF, "Body": "é & +"}, basic()["Authorization"]
    assert [(one.form, one.fields["authorization"]) for one in passed] == [expected] * 2


async def earlier_recordings(app):
    """Twilio's own recording is fetched from there, and curl's filters need no escapes."""
    path = f"{ROOT}/Recordings/RE{'0' * 32}"
    app.pages[path] = 200, {"Content-Type": "audio/x-wav"}, b"RIFF"
    for fields in {}, basic():
        assert (await request("GET", path, fields)).body == b"RIFF"
        assert app.sent(path)[-1].fields.get("authorization") == fields.get("Authorization")

    for query in "DateCreated<=2020-01-01", "DateCreated>=2020-01-01&DateCreated<2099-01-01":
        response = await request("GET", f"{ROOT}/Recordings.json?{query}", basic())
        assert json.loads(response.body)["recordings"] == [], response.body


async def earlier_clients(app):
    """A page of another origin, and an SDK that has only TLS 1.2 and multipart forms."""
    path = f"{ROOT}/Calls.json"
    for origin, status in (PAGE, 204), ("https://other.example", 403):
        fields = {"Origin": origin, "Access-Control-Request-Headers": "authorization"}
        preflight = await request("OPTIONS", path, fields)
        response = await request("GET", path, {**basic(), "Origin": origin})
        allowed = [one.headers["Access-Control-Allow-Origin"] for one in (preflight, response)]
        assert (preflight.status, allowed) == (status, [origin if origin == PAGE else None] * 2)

    form = {"To": "+1540", "From": "030123456", "Twiml": f"<Response>{say(800, 9)}</Response>"}
    part = '--b\r\nContent-Disposition: form-data; name="{}"\r\n\r\n{}\r\n'
    body = "".join(part.format(*pair) for pair in form.items()) + "--b--\r\n"
    fields = {**basic(), "Content-Type": "multipart/form-data; boundary=b"}
    created = await request("POST", path, fields, body, ssl.TLSVersion.TLSv1_2)
    assert json.loads(created.body)["from"] == STAFF
    await (await app.trunk.call_for("540")).gets(800)


async def guarded_prompts(site, app):
    """Each turn of each caller has another reply at one URL, behind a password."""
    notes = iter((500, 600, 700))

    def reply(_):
        hz = next(notes)
        sound("reply.wav", hz, 5)
        fields = {"Cache-Control": "no-cache", "ETag": f'"{hz}"'}
        return 200, fields, Path("reply.wav").read_bytes()

    app.pages["/reply.wav"] = reply
    app.pages["/turn"] = '<Gather numDigits="1" timeout="600"><Play>reply.wav</Play></Gather>'
    first = await app.call(f"<Redirect>{GUARDED}/turn</Redirect>")
    await first.gets(500)
    second = await app.call()
    await second.gets(600)
    await first.press(1)
    await first.gets(700)
    guarded = app.sent("/turn") + app.sent("/reply.wav")
    assert [one.fields["authorization"] for one in guarded] == [LOGIN] * 6

    app.pages["/reply.wav"] = 304, {"Cache-Control": "no-cache"}, b""
    await second.press(1)
    await second.gets(700)
    assert app.sent("/reply.wav")[-1].fields["if-none-match"] == '"700"'

    # The loop of a missing file is slow, and no report of it has the password.
    app.pages["/turn"] = "<Play>missing.wav</Play><Redirect>turn</Redirect>"
    app.pages["/missing.wav"] = 404, {}, b""
    await first.press(1)
    await app.gets("/missing.wav", 14)
    times = [one.at for one in app.sent("/missing.wav")]
    assert times[13] - times[0] > 2 and not first.count("BYE")
    key, node = app.sent("/turn")[0].form["CallSid"][2:], site.nodes[0]
    shown = [await node.command(*words) for words in (["call", key], ["why", key])]
    shown += [await node.command("config", "show"), *(written(one.name) for one in site.nodes)]
    assert all(text and SECRET not in text for text in shown), shown
    await asyncio.gather(first.end(), second.end())


async def updates(app):
    """An update ends a request that a successor has repeated, whose response never comes."""
    app.pages["/slow"] = lambda _: asyncio.Event().wait()
    caller = await app.call(f"{say(800)}<Redirect>/slow</Redirect>")
    sid = (await app.gets("/slow"))["CallSid"]
    await app.kill_owner(sid)
    await app.gets("/slow", 2)
    await app.rest(app.client.calls(sid).update, twiml="<Response><Dial>+1541</Dial></Response>")
    await caller.gets(600)
    await caller.end()
    await until("it has ended", lambda: app.sent("/status", CallSid=sid))
    assert await app.rest(app.client.calls(sid).update, url=BASE) == (400, 21220)


async def account(site):
    number = f'{{ phone_number = "{STAFF}", twiml_url = "{GUARDED}/staff" }}'
    settings = f', country_code = "49", number = [{number}], timeout_ms = 30000'
    settings += f', upstream_url = "http://{HERE}:9000", cors_origins = ["{PAGE}"]'
    app = await Application(site, PASSWORD).open(settings)
    await numbers(app)
    await messages(app)
    await earlier_recordings(app)
    await earlier_clients(app)
    await guarded_prompts(site, app)
    await updates(app)


SCENES = {"twiml-account": account}
