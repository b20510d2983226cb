"""During a fault, each list is complete or reports that it is not."""

import asyncio
import json
import ssl
import urllib.error
import urllib.request
from base64 import b64encode
from functools import partial
from typing import Any

from agent import Agent
from hosts import HERE, PASSWORD, VIRTUAL, Node, Site, run, until
from twilio_app import ACCOUNT, KEY, Application

REST = f"/2010-04-01/Accounts/{ACCOUNT}"
CALLS = 3
MANY_CALLS = 20


def get(node: Node, path: str) -> Any:
    """Returns the JSON, or None for a 503."""
    context = ssl.create_default_context(cafile="api.pem")
    context.check_hostname = False
    basic = b64encode(f"{ACCOUNT}:{PASSWORD}".encode()).decode()
    fields = {"Authorization": f"Basic {basic}" if path.startswith(REST) else f"Bearer {KEY}"}
    request = urllib.request.Request(f"https://{node.address}:8444{path}", headers=fields)
    try:
        return json.load(urllib.request.urlopen(request, context=context))
    except urllib.error.HTTPError as error:
        assert error.code == 503, (path, error.code)
        return None


async def completeness(node: Node) -> list[bool]:
    """Returns whether each list claims to be complete, and checks those that do."""

    async def check(path: str, field: str, count: int) -> bool:
        page = await asyncio.to_thread(get, node, path)
        if page is None or page.get("unreachable"):
            return False
        assert len({row.get("name") or str(row) for row in page[field]}) == count, (path, page)
        return True

    async def check_totals() -> bool:
        status = await node.rows("status")
        if status is None or status.get("incomplete"):
            return False
        assert (status["calls_owned"], status["registrations"]) == (CALLS, 1), status
        return True

    checks = [
        check("/v1/calls", "calls", CALLS),
        check("/v1/conferences", "conferences", 1),
        check(f"{REST}/Calls.json", "calls", CALLS),
        check(f"{REST}/Conferences.json", "conferences", 1),
        check(f"{REST}/Conferences/room/Participants.json", "participants", CALLS),
        check_totals(),
    ]
    return await asyncio.gather(*checks)


async def is_complete(node: Node) -> bool:
    is_each_complete, users = await asyncio.gather(completeness(node), node.rows("registrations"))
    assert users is None or len(users) == 1, users
    return all(is_each_complete)


async def start(site: Site) -> list[Node]:
    """Returns the nodes. The first hosts a room, and has received the calls and the REGISTER."""
    app = await Application(site).open()

    async def host_of(size: int) -> str:
        rooms = await site.nodes[0].rows("conferences") or []
        return next((room["member"] for room in rooms if room["size"] == size), "")

    for size in range(1, CALLS + 1):
        await app.call('<Dial><Conference beep="false">room</Conference></Dial>')
        host = await until("the caller is in the room", partial(host_of, size))
        nodes = sorted(site.nodes, key=lambda node: node.name != host)
        site.move_to(nodes[0])

    phone = await Agent("alice", doors=lambda: [VIRTUAL]).listen((HERE, 5099))
    await phone.binding().does("REGISTER")
    site.move_to(nodes[1])
    await until("the lists are complete", partial(is_complete, nodes[1]))
    return nodes


async def kill(site: Site) -> None:
    """A kill is followed by the handover from one survivor to the other."""
    site.stop_timeout_s = 1  # The room outlasts the stop.
    host, survivor, drained = await start(site)
    host.kill()
    await until("the lists are complete again", partial(is_complete, survivor))

    leaving = asyncio.ensure_future(drained.leave())
    while not leaving.done():
        await is_complete(survivor)
    await leaving
    await until("the last node's lists are complete", partial(is_complete, survivor))


async def cut_off(site: Site) -> None:
    host, survivor, _ = await start(site)
    for direction in "input", "output":
        run(f"""ip netns exec {host.name} nft 'add table ip cut
            add chain ip cut {direction} {{ type filter hook {direction} priority 0; }}
            add rule ip cut {direction} udp dport 7060 drop'""")
    await until("the majority's lists are complete", partial(is_complete, survivor))

    async def is_alone() -> bool:
        return sum(row["state"] == "down" for row in await host.rows("members") or []) == 2

    await until("it has declared the others down", is_alone, every=0.5)
    assert not any(await completeness(host))
    for path in f"/v1/calls/{'1' * 32}", f"{REST}/Calls/CA{'1' * 32}.json", "/v1/conferences/no":
        assert await asyncio.to_thread(get, host, path) is None


async def many(site: Site) -> None:
    """There are so many calls that their states are fetched in batches."""
    app = await Application(site).open()
    answered = '<Play digits="w"/><Pause length="600"/>'
    for _ in range(MANY_CALLS):
        await app.call(answered)
    expected = sorted(received.form["CallSid"] for received in app.sent("/voice"))
    assert len(expected) == MANY_CALLS

    async def has_each_once(node: Node) -> bool:
        sids: list[str] = []
        path = f"{REST}/Calls.json?Status=in-progress&PageSize=7"
        while path and (page := await asyncio.to_thread(get, node, path)):
            sids += [call["sid"] for call in page["calls"]]
            path = page["next_page_uri"]
        return sorted(sids) == expected

    first, second, _ = site.nodes
    await until("the pages have each call once", partial(has_each_once, second))
    await until("all calls have replicas", partial(first.command, "safe-to-stop"))
    first.kill()
    await until("they also do after a kill", partial(has_each_once, second))


SCENES = {"lists-kill": kill, "lists-cut-off": cut_off, "lists-many": many}
