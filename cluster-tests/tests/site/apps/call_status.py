"""`GET /v1/calls/KEY`, and the API clients of both libraries."""

import asyncio
import json
import sys

from hosts import until

from .stage import PATHS, ROOT, TOKEN, URL, Server, start, uri

JAVASCRIPT = """
const assert = require('node:assert'), { Api } = require('./clients/js')
const [url, token] = process.argv.slice(1), api = new Api(url, token)
api.startCall('sip:js@127.0.0.100', { state: 'js', from_name: 'Zoë' }).then(async key => {
  await api.signal(key, 'hello', { idempotencyKey: 'once' })
  assert.equal((await api.getCall(key)).state, 'js')
  assert.equal(await api.getCall('1'.repeat(32)), null)
  await assert.rejects(api.startCall('nonsense'), { status: 400 })
})
"""
PYTHON = """
import sys, unittest
sys.path.insert(0, "clients/python")
from callring import Api, ApiError
api = Api(*sys.argv[1:])
key = api.start_call("sip:py@127.0.0.100", state="py", from_="Zoë <sip:us@example.com>")
api.signal(key, "hello", idempotency_key="once")
assert api.get_call(key)["state"] == "py" and api.get_call("1" * 32) is None
unittest.TestCase().assertRaisesRegex(ApiError, "400.*to: expected", api.start_call, "nonsense")
"""


def step(event):
    if event["event"] == "incoming":
        return {"state": {"step": 1}, "do": [{"answer": {}}, {"timer": {"late": 600}}]}
    return event["body"] if isinstance(event.get("body"), dict) else {}


async def get(node, key, token=TOKEN):
    status, fields, reader, writer = await node.open("GET", f"/v1/calls/{key}", token=token)
    body = json.loads(await reader.readexactly(int(fields["content-length"])))
    writer.close()
    return body if status == 200 else status


async def call_status(site):
    phone, *nodes = await start(site, 3, f"{URL}[app.b]")
    app = await Server(step).listen()
    await phone.call(uri())
    key = app.had(event="incoming")[0]["call"]
    documented = PATHS["/v1/calls/{key}"]["get"]["responses"]["200"]["content"]
    expected = {"app": "a", "to": uri(), "legs": {"caller": "up"}, "timers": ["late"]}
    for node in nodes:
        found = await get(node, key)
        assert found == {**found, **expected, "state": {"step": 1}, "pending": None}, found
        fields = documented["application/json"]["schema"]["properties"]
        assert found.keys() == fields.keys() - {"bridged", "uploading"}
    found = await get(node, key, "r" + TOKEN)
    assert found["legs"] == expected["legs"] and "state" not in found, found
    requests = (key, "b" + TOKEN), ("1" * 32, TOKEN), ("x", TOKEN), (key, "")
    assert [await get(node, *request) for request in requests] == [404, 404, 400, 401]

    async def hides_state():
        return "state" not in await get(node, key)

    await node.post(f"/v1/calls/{key}/signal", {"do": [{"collect": {"secret": True}}]})
    await until("the state is hidden", hides_state)

    clients = {"js": ("node", "-e", JAVASCRIPT), "py": (sys.executable, "-Bc", PYTHON)}
    for user, command in clients.items():
        arguments = *command, f"http://{node.ip}:8443", TOKEN
        client = await asyncio.create_subprocess_exec(*arguments, cwd=ROOT)
        assert await client.wait() == 0, user
        await app.hears(event="signal", body="hello", state=user, signal_id="once")
        assert (await phone.call_for(user)).theirs.startswith('"Zoë" <')


SCENES = {"app-call-status": call_status}
