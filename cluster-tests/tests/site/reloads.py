"""`callring reload` and SIGHUP under calls, as docs/cli.md tells it."""

import asyncio
import json
import signal
from pathlib import Path

from agent import Agent
from hosts import FAR, HERE, PASSWORD, VIRTUAL, secret, spawn, until, written
from studio import Engine, Puppet, Studio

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


def media_table(host, tcp_port=2224):
    return f'[[media]]\nng = "{host}:2223"\nng_tcp = "{host}:{tcp_port}"\ndead_ms = 30000\n'


async def reload_all(site, *edits):
    for node in site.living():
        changed, restart = await reload(node, *edits)
        assert changed and not restart, (changed, restart)


async def engines(site):
    """A cluster gets its first application and engine, replaces the engine and loses both. Each call
    keeps the path of its audio, also at the member that takes it over."""
    app, studio = Puppet(), Studio(site)
    first, second = (Engine(site, f"10.9.0.{number}") for number in (201, 202))
    secret("secret", PASSWORD)
    site.app, site.routes, site.tables = 'kind = "answer"', False, PEER + "# engines\n"
    await site.cluster(["alice"])
    menu = f'kind = "menu", menu = {{ secret_file = "secret", {app.table} }}'

    async def bridged(user):
        near, far = await studio.phone(hz=500), await studio.phone(hz=600)
        app.orders[user] = [[{"dial": {"to": f"sip:far@{far.place}", "as": "callee", "join": "caller"}}]]
        pair = await near.call(f"sip:{user}@{VIRTUAL}"), await far.call_for("far")
        await talk(*pair)
        return pair

    async def talk(caller, callee):
        await caller.gets(600)
        await callee.gets(500)

    async def shows(*states):
        def is_shown(rows):
            return [row["state"] for row in rows if not row["unreachable_from"]] == list(states)

        await studio.shows(f"the engines are {states}", is_shown)

    await reload_all(site, ('kind = "answer"', menu))

    # Unlike a call of `answer`, one of this application is replicated before it is answered.
    async def has_replica():
        return (await site.nodes[0].rows("status") or {}).get("calls_replica")

    app.is_away, calling = True, asyncio.create_task(bridged("direct"))
    await until("the unanswered call has a replica", has_replica)
    app.is_away = False
    direct = await calling
    await reload_all(site, ("# engines\n", media_table(first.host)))
    await shows("up")

    # A member that gets the call now reads it with the new settings.
    async def has_moved():
        return all(row["owner"] != site.holder.name for row in await site.holder.rows("calls"))

    await site.holder.command("drain")
    await until("the call has moved", has_moved)
    await site.holder.command("undrain")
    await direct[0].does("INVITE")
    await talk(*direct)
    assert direct[0].engine()[0] == HERE and not first.calls(), direct[0].told

    old = await bridged("old")
    await reload_all(site, (first.host, second.host))
    await shows("removed", "up")
    new = await bridged("new")

    await reload_all(site, (media_table(second.host), ""), (menu, 'kind = "answer"'))
    await shows("removed", "removed")
    studio.kill(site.holder)
    for pair, host in (direct, HERE), (old, first.host), (new, second.host):
        await pair[0].does("INVITE")
        await talk(*pair)
        assert [call.engine()[0] for call in pair] == [host, host], pair[0].told
    for user, (caller, _) in ("old", old), ("new", new):
        await caller.press(5)
        await app.has(user, "5")

    for caller, callee in direct, old, new:
        await caller.end()
        await callee.hears("BYE")

    async def has_no_engines():
        return await site.living()[0].rows("media") == []

    await until("the engines are not listed", has_no_engines)


async def digits(site):
    """The engine starts with the listeners of its packaged configuration, and is repaired in steps."""
    host, table = "10.9.0.201", media_table("10.9.0.201")
    site.has(host)
    site.app, site.routes, site.tables = f'kind = "menu", menu = {{ {Puppet().table} }}', False, table

    def start_engine(*options):
        common = ["--config-file=none", "--foreground", "--log-stderr", "--table=-1", "--num-threads=2"]
        return spawn(host, "rtpengine", *common, f"--interface={host}", f"--listen-ng={host}:2223", *options)

    def restart_engine(previous, *options):
        previous.kill()
        previous.wait()
        return start_engine(*options)

    async def is_reported(cause):
        status = await node.rows("status")
        return status and status["verdict"] == "degraded" and cause in json.dumps(status) and cause in written("n1")

    async def is_ok():
        return (await node.rows("status") or {}).get("verdict") == "ok"

    engine = start_engine(f"--listen-cli={host}:2224")
    node, *_ = await site.cluster(["alice"])
    await until("the command line is named", lambda: is_reported("the port of rtpengine's listen-cli"))
    await reload(node, ("ng_tcp", "# ng_tcp"))
    await until("the key is missed", lambda: is_reported("has no `ng_tcp`"))
    await reload(node, ("# ng_tcp", "ng_tcp"), (":2224", ":2226"))
    await until("the closed port is named", lambda: is_reported("cannot connect to `ng_tcp`"))
    engine = restart_engine(engine, f"--listen-tcp-ng={host}:2226")
    await until("the option is missed", lambda: is_reported("does not report DTMF"))
    restart_engine(engine, f"--listen-tcp-ng={host}:2226", "--dtmf-log-ng-tcp")
    await until("the status is ok", is_ok)


SCENES = {f"reload-{one.__name__}": one for one in (rules, trunks, engines, digits)}
