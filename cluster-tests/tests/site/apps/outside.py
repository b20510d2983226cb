"""Orders, signals and watchers at the API, and who may."""

import asyncio
import json
import random
from functools import partial

from agent import ANYBODY, beside
from hosts import HERE, certificate, secret, until, written

from .stage import TOKEN, URL, Server, press, soon, start, uri
from .workers import UPGRADE, Worker


def order(user="x", app="a"):
    return {"app": app, "to": f"sip:{user}@127.0.0.100", "from": "sip:us@example.com", "state": user}


async def insist(node, *request):
    """As a client should: again while nobody knows."""
    async def sure():
        status, said = await node.post(*request)
        return status != 503 and (status, said)

    return await until("a sure answer", sure)


async def orders(site, count):
    """Each is put to three members at once; then again so, while the first one dies."""
    phone, *nodes = await start(site, 3, URL)
    app = await Server().listen()

    async def thrice(user, dies):
        await asyncio.sleep(random.uniform(0, count / 500))
        request = "/v1/calls", order(user), user
        first = beside(insist(nodes[0], *request))
        if dies:
            await asyncio.wait([first])
            nodes[0].kill()
        answers = await asyncio.gather(*(insist(node, *request) for node in nodes[1:]))
        try:
            answers.append(await first)
        except (OSError, EOFError):
            assert not nodes[0].lives
        [(status, key)] = set(answers)
        assert status == 202, key
        await app.hears(call=key, state=user)

    for dies in False, True:
        await asyncio.gather(*(thrice(f"{dies}{number}", dies) for number in range(count)))
    # An INVITE whose answer goes to a dead member's address is cancelled, and dialled anew by the heir.
    await until("each is settled", lambda: all(call.count("ACK") + call.count("CANCEL") for call in phone.calls.values()))
    lost = [call for call in phone.calls.values() if not call.count("ACK")]
    assert all(call.heard[0].source[0] == nodes[0].ip and "True" in call.ours for call in lost)
    print(f"{2 * count} orders, {len(lost)} of them cancelled and dialled anew")
    assert len(phone.calls) - len(lost) == len(phone.called) == len({event["call"] for event in app.events}) == 2 * count


async def signals(site):
    """A signal's body is what the application answers to it. One member's watcher sees all."""
    def step(event):
        said = {"incoming": {"state": "unseen", "do": [{"collect": {"max": 6, "secret": True, "first_s": 600}}]},
                "digits": {"do": [{"timer": {f"t{event.get('digits')}": 0}}]}}
        return said.get(event["event"]) or event.get("body", {})

    async def watch():
        while (line := await reader.readline()) != b"0\r\n":
            seen.events += [json.loads(line[6:])] if line.startswith(b"data: ") else []

    phone, *nodes = await start(site, 3, f"{URL}[app.b]")
    app, seen = await Server(step).listen(), Server()
    call, _ = await phone.call(uri()), await phone.call(uri("other"))
    key, other = (app.had(to=uri(user))[0]["call"] for user in ("a", "other"))
    [owner] = (row["owner"] for row in await nodes[0].rows("calls") if row["key"] == key)
    node, path = next(node for node in nodes if node.name != owner), f"/v1/calls/{key}/signal"
    _, _, reader, _writer = await node.open("GET", "/v1/events?app=a", token="r" + TOKEN)
    watching, tell = beside(watch()), {"do": [{"tell": {"call": other, "body": {"state": "told"}}}]}
    assert await asyncio.gather(*(insist(one, path, tell, "once") for one in nodes)) == [(202, key)] * 3
    await app.hears(call=other, body={"state": "told"})
    for digit in "47*11*":
        await press(call, digit)
    await app.hears(call=key, n=3, digits="47*11*")
    await seen.hears(call=key, n=3, event="digits", do=[{"timer": {}}])
    await seen.hears(call=key, n=4, event="timer")
    for text in json.dumps(seen.events), *(written(one.name) for one in nodes):
        assert "47*11*" not in text and "unseen" not in text
    assert (await insist(node, path, {}, None, "b" + TOKEN))[0] == 403
    assert (await insist(node, f"/v1/calls/{'1' * 32}/signal", {}))[0] == 404
    assert [(await insist(node, path, {}, f"k{at}"))[0] for at in range(100)] == [202] * 100
    secret("tokens", f"all {TOKEN} a read")
    assert await node.command("reload")
    await soon(watching)


async def strangers(site):
    """Beyond loopback, over TLS."""
    certificate("api", "localhost")
    api = f'listen = "{HERE}:8443", token_file = "tokens", tls.cert = "api.pem", tls.key = "api.key"'
    _, node = await start(site, 1, f"dial_to = ['^sip:x@']\n[app.b]\n{URL}", api)
    node.api, node.tls, signal = HERE, ANYBODY, f"/v1/calls/{'1' * 32}/signal"
    for token, expected in [
        ("", [401] * 6), (TOKEN[:-1] + "x", [401] * 6), ("r" + TOKEN, [403, 403, 403, 403, 403, 200]),
        ("b" + TOKEN, [403, 403, 404, 403, 409, 403]), (TOKEN, [202, 403, 404, 101, 403, 200]),
    ]:
        posts = ("/v1/calls", order()), ("/v1/calls", order(app="b")), (signal, {})
        found = [await node.post(*post, token=token) for post in posts]
        for path in "workers/a", "workers/b", "events?app=a":
            found.append(await node.open("GET", f"/v1/{path}", token=token, fields=UPGRADE * ("/" in path)))
        assert [one[0] for one in found] == expected, (token, found)
    for *request, expected in [("/v1/calls", order("y"), 400), ("/v1/calls", 1, 400), ("/v1/calls/x/signal", {}, 400),
                               (signal, {}, "k" * 129, 400), (signal, "x" * 5000, 413)]:
        assert (await node.post(*request))[0] == expected, request
    # More than one stranger may have.
    watchers = [await node.open("GET", "/v1/events") for _ in range(33)]
    assert (watchers[20][0], watchers[-1][0]) == (200, 429)
    await (await Worker().join(node, slots=1)).hears(event="answered")
    assert TOKEN[:-1] not in written("n1")


async def pages(site):
    """Without tokens the node's own user may, but no page in a browser."""
    _, node = await start(site, 1, "[app.b]", 'listen = "{ip}:8443"')
    assert (await node.post("/v1/calls", order(), token="", fields=["Origin: https://evil.example"]))[0] == 403
    assert (await node.post("/v1/calls", order(app="c"), token=""))[0] == 404
    _, key = await node.post("/v1/calls", order(app="b"), token="")
    assert await node.post(f"/v1/calls/{key}/signal", {}, token="") == (202, key)


async def lasting(site):
    """Workers and watchers stay longer than strangers' connections, and than a silent worker."""
    phone, node = await start(site, 1, "")
    _, deaf = await Worker().join(node, slots=1), await Worker().join(node, slots=0)
    deaf.closed.cancel()
    _, _, reader, _writer = await node.open("GET", "/v1/events")
    await asyncio.sleep(85)
    await phone.call(uri())
    await soon(reader.readuntil(b"incoming"))
    assert await node.count("app_workers") == 1


SCENES = {"app-orders": partial(orders, count=8), "app-signals": signals, "app-strangers": strangers, "app-pages": pages,
          "full-app-orders": partial(orders, count=100), "full-app-lasting": lasting}
