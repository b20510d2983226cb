"""`callring reload` and SIGHUP under calls, as docs/cli.md tells it."""

import json
import signal
from pathlib import Path

from agent import Agent
from hosts import FAR, HERE, until, written

PEER = f'[[peer]]\nname = "pbx"\nsources = ["{HERE}"]\nmax_calls = 9\n'
TRUNK = '[[peer]]\nname = "carrier"\nsources = ["10.9.0.7"]\naddress = ["10.9.0.7:5060"]\nregister = "sip:one@10.9.0.7"\n'


def edit(node, old, new):
    file = Path(f"{node.name}.toml")
    assert old in file.read_text(), old
    file.write_text(file.read_text().replace(old, new))


async def reload(node, *edits):
    for old, new in edits:
        edit(node, old, new)
    said = json.loads(await node.command("reload", "--json") or "null")
    return said and (said["changed"], said["restart"])


async def rules(site):
    site.tables = PEER
    n1, n2 = await site.cluster(["alice"], ["member"] * 2, virtual=False)
    phone = await Agent("alice", doors=lambda: [n1.address]).listen((HERE, 5100))
    old, new = [await Agent("far", doors=phone.doors).listen((HERE, port)) for port in (FAR[1], 5081)]
    status = lambda: phone.dial("sip:far@example.com").ask("INVITE")
    hashes = lambda rows: len({row["config_hash"] for row in rows or []})

    async def agree(count):
        return hashes(await n2.rows("members")) == count

    first, called = await phone.call("sip:far@example.com"), await old.call_for("far")
    assert await reload(n1) == ([], [])
    assert await reload(n1, (":5080", ":5081"), ("shards = 2", "shards = 3")) == (["[[route]]"], ["[node] shards"])
    second = await phone.call("sip:far@example.com")
    await new.call_for("far")
    await until("they differ", lambda: agree(2))
    edit(n2, ":5080", ":5081")
    n2.process.send_signal(signal.SIGHUP)
    await until("they agree", lambda: agree(1))

    # A file with a fault changes nothing, not even what is right in it.
    assert await reload(n1, (":5081", ":5082"), ("max_calls", "max_cals")) is None
    await (await phone.call("sip:far@example.com")).does("BYE")
    await reload(n1, (":5082", ":5081"), ("max_cals", "max_calls"), ("shards = 3", "shards = 2"))

    assert await reload(n1, ('name = "n1", ', "")) is None
    edit(n1, "node = { ", 'node = { name = "n1", ')

    # Calls count for their peer though it was gone in between: two legs each.
    assert await reload(n1, ('"pbx"', '"other"')) == (["[[peer]]"], [])
    await reload(n1, ('"other"', '"pbx"'), ("max_calls = 9", "max_calls = 2"))

    async def is_answered(so):
        return (await status()).status == so

    await until("the peer is full", lambda: is_answered(503))
    await first.does("BYE")
    await called.hears("BYE")
    await second.does("BYE")

    assert " DEBUG " not in written("n1")
    await reload(n1, ("shards = 2", 'shards = 2, log_level = "debug"'), ("max_calls = 2", "max_calls = 999"))
    await until("there is room again", lambda: is_answered(200))
    n2.kill()
    await until("more is logged", lambda: " DEBUG " in written("n1"))


async def trunks(site):
    """A trunk is registered with anew when its account has changed, and only then."""
    site.has("10.9.0.7")
    site.tables, asked = "# peers\n", []
    (node,) = await site.cluster(["alice"], ["member"], virtual=False)
    carrier = await Agent("carrier").listen(("10.9.0.7", 5060))

    def grant(request):
        asked.append((request["To"], request["Call-ID"]))
        return 200, [f"Contact: {request.all('Contact')[0]}", "Expires: 600"]

    async def stands():
        return [row["state"] for row in await node.rows("duties") or []] == ["done"]

    carrier.objection = grant
    await reload(node, ("# peers\n", "# peers\n" + TRUNK))
    await until("it is registered", stands)
    await reload(node, ("# peers\n", PEER))
    assert await stands() and len(set(asked)) == 1
    await reload(node, ("sip:one@", "sip:two@"))
    await until("the other account is", lambda: "two@" in asked[-1][0])
    assert len(set(asked)) == 2


SCENES = {f"reload-{one.__name__}": one for one in (rules, trunks)}
