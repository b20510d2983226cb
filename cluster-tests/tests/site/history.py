"""The call history (docs/troubleshooting.md) and the audio quality (docs/media.md)."""

import asyncio
import json
import os
import re
import time
from functools import partial
from pathlib import Path

from agent import Agent, beside
from hosts import FAR, HERE, VIRTUAL, certificate, run, secret, until
from screens import TOKEN, Page
from studio import Engine, Puppet, Softphone, Studio, Voice
from traces import says

# Gives each node a state directory. Its configuration file is the third argument.
WITH_STATE = ["sh", "-c", 'CALLRING_STATE="${3%.toml}.state" exec "$0" "$@"']
CARRIER = "10.9.0.30"


async def relaying_site(site, roles=("member",) * 2):
    """Starts nodes with state directories, which relay the calls of two peers."""
    site.has(CARRIER)
    engine = site.engine = Engine(site, "10.9.0.201")
    site.under, site.registers = WITH_STATE, False
    site.route_list = f'{{ name = "desks", to = ["sip:far@{HERE}:5080"], media = "relay" }}'
    site.tables = f"""cdr.file = "cdr.jsonl"
        media = [{{ ng = "{engine.host}:2223", ng_tcp = "{engine.host}:2224", dead_ms = 30000 }}]
        [[peer]]\nname = "carrier"\nsources = ["{CARRIER}"]
        [[peer]]\nname = "office"\nsources = ["{HERE}"]\n"""
    nodes = await site.cluster([], roles)

    async def all_reach_the_engine():
        rows = await nodes[0].rows("media")
        return rows and not rows[0]["unreachable_from"]

    await until("all nodes reach the engine", all_reach_the_engine)
    return nodes


async def restart(site):
    for node in site.nodes:
        await node.leave()
    for node in site.nodes:
        node.start()
    await site.meet()


def cdrs():
    return [json.loads(line) for line in Path("cdr.jsonl").read_text().split("\n")[:-1]]


def get(node, path):
    return json.loads(node.admin_get(path))


def status(node):
    text = run(f"{' '.join(node.on_host)} {node.site.binary} status || true")
    return " ".join(text.split())


def minute():
    return time.strftime("%H:%M", time.gmtime())


class Mute(Voice):
    def say(self, kind, payload, stamp):
        pass


async def timeline(site):
    """A call with hold and one-way audio is found after a restart of all nodes."""
    n1, n2 = await relaying_site(site)
    near = await Agent("0305551008", doors=lambda: [VIRTUAL]).listen((CARRIER, 5070))
    far = await Agent("far", doors=near.doors).listen(FAR)
    near.new_call, far.new_call = partial(Voice, hz=400), Mute
    call, during_call = await near.call("sip:desk@example.com"), minute()
    await call.does("INVITE", "sendonly")
    await call.does("INVITE")
    await says(n2, "now +n. owns.*one-way audio: no audio from callee", "why", "--since", "1m")
    await call.end()
    (cdr,) = await until("the call has a CDR", cdrs)
    assert [(leg["peer"], leg["one_way"]) for leg in cdr["quality"]] == [
        ("carrier", False),
        ("office", True),
    ]

    far.objection = lambda request: (486,)
    for number in range(5):
        await near.dial(f"sip:busy{number}@example.com").ask("INVITE")
    await says(n2, "(ended the call.*){5}", "why", "--reason", "busy")
    await restart(site)

    story = (
        r"matched route desks.*dialled sip:far@\S+ at peer office.*received 200 from \S+:5080"
        r".*answered the caller.*put on hold by the caller.*taken off hold.*ended by caller"
        r".*audio +caller \(peer carrier, PCMU/8000\): sent \d+ packets"
        r".*one-way audio: no audio from callee \(peer office\)"
    )
    search = ["--at", during_call, "--number", "+49 30 555 1008", "--limit", "9"]
    print(await says(n2, story, "why", *search))
    assert not await n2.command("why", "--until", "10m")

    # The pages of a search have each call once, latest first.
    pages, cursor = [], ""
    while cursor is not None:
        page = get(n1, f"/v1/history?peer=office&limit=4&before={cursor}")
        pages.append([re.split("[:@]", one["end"]["parties"][1])[1] for one in page["calls"]])
        cursor = page["next"]
    assert pages == [["busy4", "busy3", "busy2", "busy1"], ["busy0", "desk"]], pages


async def phones():
    """Returns a carrier's phone. It and its callee send tones."""
    near = await Agent("0305551008", doors=lambda: [VIRTUAL]).listen((CARRIER, 5070))
    far = await Agent("far", doors=near.doors).listen(FAR)
    near.new_call, far.new_call = partial(Voice, hz=400), partial(Voice, hz=600)
    return near


async def engine_failure(site):
    """The timeline has the failure of an engine, and the packets before and after it add up."""
    (node,) = await relaying_site(site, ["member"])
    call = await (await phones()).call("sip:desk@example.com")
    [row] = await node.rows("calls")

    async def packets():
        legs = json.loads(await node.command("call", row["key"], "--json")).get("quality")
        return legs[0]["sent"]["packets"] if legs else 0

    async def has_packets(count):
        return await packets() >= count

    await until("the engine has 4 s of audio", partial(has_packets, 200))
    site.engine.kill()
    await says(node, "lost the audio at the media engine 10.9.0.201:2223", "why", row["key"])
    site.engine.start()
    await call.gets(600)
    assert await packets() > 200
    await call.end()


async def takeover(site):
    """A call whose owner is unplugged keeps its quality, and has one timeline once that is back."""
    nodes = await relaying_site(site, ["member"] * 3)
    call = await (await phones()).call("sip:desk@example.com")
    [row] = await site.holder.rows("calls")
    owner, other, _ = sorted(nodes, key=lambda node: node.name != row["owner"])
    log = Path(f"{owner.name}.state/history/calls.sqlite-wal")
    await until("the answer is written", lambda: b'"answered"' in log.read_bytes())

    site.move_to(other)
    owner.away()
    taken = f"took the call over from {owner.name}"
    await says(other, taken + ".*audio +caller .*: sent [1-9]", "why", row["key"])
    await call.end()
    (cdr,) = await until("the call has a CDR", cdrs)
    assert [leg["sent"]["packets"] > 0 for leg in cdr["quality"]] == [True, True], cdr
    await says(other, taken + ".*ended by caller.*audio +callee", "why", "--since", "5m")
    down = [f"{owner.name} (down)"]
    await until("the search names it", lambda: get(other, "/v1/history")["unreachable"] == down)

    run(f"ip link set {owner.name} up")
    owner.start()
    story = await says(other, f"answered the caller.*{taken}", "why", "--since", "5m")
    assert story.count("ended the call") == 1, story


async def full_disk(site):
    """Calls continue while the history's disk is full, and the history resumes afterwards."""
    run("mkdir -p n1.state/history; mount -t tmpfs -o size=4m,mode=700 tmpfs n1.state/history")
    (node,) = await relaying_site(site, ["member"])
    near = await phones()
    await (await near.call("sip:before@example.com")).end()
    await says(node, "ended the call", "why", "--to", "before")

    run("cat /dev/zero >n1.state/history/filler 2>/dev/null || true")
    await (await near.call("sip:during@example.com")).end()
    await until("the loss is counted", lambda: node.metric("history_dropped_total"))
    await until("the status names it", lambda: "calls are left out" in status(node))

    os.remove("n1.state/history/filler")
    await (await near.call("sip:after@example.com")).end()
    await says(node, "sip:before.*sip:after.*ended the call", "why", "--since", "5m")
    await until("the status is clear", lambda: "call history" not in status(node))


async def application(site):
    """A webhook call has its events, prompts and quality, and none of its secret digits."""
    app = Puppet()
    app.orders["menu"] = [[{"play": "hello.wav"}]]
    app.secret.add("menu")
    studio = await Studio(site).open(app.table, {"hello": (500, 60)})
    call = await (await studio.phone(hz=400)).call(f"sip:menu@{VIRTUAL}")
    await call.gets(500)
    await call.press(7)
    await app.has("menu", "7")
    await call.end()

    await until("the call is over", lambda: app.events["menu"][-1]["event"] == "over")
    (leg,) = app.events["menu"][-1]["quality"]
    assert (leg["leg"], leg["peer"], leg["codec"]) == ("caller", "phones", "PCMU/8000"), leg
    assert leg["sent"]["packets"] > 0 and "jitter_ms" not in leg["received"], leg

    story = (
        r"sent `incoming`.* ms: play, collect\..*played hello.*sent `digits`.*BYE from the caller"
    )
    await says(site.nodes[1], story + ".*ended the call.*audio +caller", "why", "--to", "menu")
    assert '"7"' not in await site.nodes[1].command("why", "--to", "menu", "--json")


class LossySoftphone(Softphone):
    """Has RTP ports of its own, by which the firewall knows its packets."""

    PORTS = "9000-9100"

    async def run(self, *arguments, **audio):
        await super().run(*arguments, **{**audio, "rtp_ports": self.PORTS})


async def loss(site):
    """baresip loses a fifth of the packets that it sends, and then of those that it receives."""
    _, n2 = await relaying_site(site)
    near = await LossySoftphone(0).start("0305551008", 400, host=CARRIER, port=5070)
    await Softphone(1).start("far", 600, port=5080)
    run("""nft 'add table ip lossy
        add chain ip lossy in { type filter hook input priority 0; }'""")

    problems = {
        "sport": r"loss from caller \(peer carrier\) to the media engine",
        "dport": r"loss from the media engine to caller \(peer carrier\)",
    }
    started = minute()
    for calls, side in enumerate(["sport", "dport", "sport", "sport"], 1):
        audio = f"udp {side} {near.PORTS} udp length 180"
        run(f"""nft 'flush chain ip lossy in
            add rule ip lossy in {audio} numgen inc mod 5 == 0 drop'""")
        near.call("desk")
        in_progress = r"now .*bad audio +(1[5-9]|2[0-4])\.\d % loss from"
        await says(n2, in_progress, "why", "--limit", "1", "--since", "1m")
        near.order("hangup")
        await until("the call has a CDR", lambda calls=calls: len(cdrs()) == calls)
        (problem,) = [text for leg in cdrs()[-1]["quality"] for text in leg["problems"]]
        assert re.search(problems[side], problem), cdrs()[-1]

    await says(n2, "(ended the call.*){4}", "why", "--mos-below", "3.5")
    assert "the audio from peer carrier has lost" in status(n2)
    assert site.metric("audio_mos_count") >= 8

    await restart(site)
    search = ["--since", started, "--number", "+49 30 555 1008"]
    print(await says(n2, ".*".join(problems.values()), "why", *search))


async def page(site):
    """Over TLS, the page stays truthful for two minutes of traffic, a pause and a hanging node."""
    secret("tokens", f"looker {TOKEN} read\n")
    certificate("admin", "localhost")
    os.environ.update(CALLRING_ADMIN_TOKEN=TOKEN)
    site.routed = ", ring_timeout_s = 1"
    site.tables = f"""[admin]\ntoken_file = "tokens"\nlisten = "0.0.0.0:8070"
        tls = {{ cert = "admin.pem", key = "admin.key" }}
        [[peer]]\nname = "office"\nsources = ["{HERE}"]\n"""
    node, _ = await site.cluster(["alice"], ["member"] * 2)
    near = await Agent("0305551008", doors=lambda: [VIRTUAL]).listen((HERE, 5100))
    far = await Agent("far", doors=near.doors).listen(FAR)

    # This callee rings, and never ends the INVITE that callring cancels.
    far.answers, far.objection = False, lambda request: request.method == "CANCEL" and (200,)
    assert (await near.dial("sip:far-stuck@example.com").ask("INVITE")).status >= 400
    await until("the callee is cancelled", lambda: len(far.said) == 2)
    far.answers = True
    for number in range(120):
        await near.call(f"sip:far{number}@example.com")

    async def short_calls():
        caller = await Agent("short", doors=near.doors).listen((HERE, 5101))
        while True:
            await (await caller.call("sip:far@example.com")).does("BYE")
            await asyncio.sleep(0.15)

    traffic = beside(short_calls())
    page = Page(node, "https://localhost:8070/#calls", "--ignore-certificate-errors")
    await page.shows("#login")
    page.type(f"{TOKEN}\r")
    await page.shows("#call-list", "far119@")
    await page.shows("#past-calls", "short@.*Earlier calls")
    page.value("""document.querySelector('#call-list tr:nth-child(9) a').focus()
        window.focused = document.activeElement.href; window.troubles = []
        new MutationObserver(() => troubles.push(trouble.textContent))
            .observe(trouble, {childList: true})""")

    end = time.monotonic() + 120
    while time.monotonic() < end:
        assert page.value("document.querySelectorAll('#call-list a').length") == 100
        await asyncio.sleep(0.5)
    assert page.value("troubles") == []
    assert page.value("document.activeElement.href === focused")
    traffic.cancel()

    page.type("/far-stuck\r")
    await page.shows("#past-calls tr", r"0305551008@example.comofficefar-stuck@\S+408\d(\.\d)? s")
    page.type("\x1b/+49 30 555 1008\r")
    await page.shows("#call-list", "^(?!.*short@).*far119@")

    page.type("\x1b0p")
    await page.shows("#verdict", "paused")
    page.type("p")
    await page.shows("body:not(.stale) #activity", r"Calls\d{3}.*not measured")
    node.freeze()
    await page.shows("#verdict", "unknown")
    await page.shows("#trouble", "does not respond")
    await page.shows("#trunks", "office")
    node.kill()
    assert not page.faults, page.faults


SCENES = {
    "history-timeline": timeline,
    "history-engine": engine_failure,
    "history-takeover": takeover,
    "history-full-disk": full_disk,
    "history-application": application,
    "history-loss": loss,
    "history-page": page,
}
