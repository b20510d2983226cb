"""`callring capture` on real processes, and its replay (docs/troubleshooting.md)."""

import asyncio
import json
import os
import signal
import subprocess
from pathlib import Path

from agent import Agent
from apps.stage import SECRET, URL, all_told, listens, press, program, start, uri
from hosts import FAR, HERE, PASSWORD, spawn, until, written

# On a busy machine members that only wait for a core are not to be taken over: no capture has that.
PATIENT = "[replication]\nsilence_ms = 1000\n"
PEER = PATIENT + f'[[peer]]\nname = "pbx"\nsources = ["{HERE}"]\n'


async def capturing(site, node, *flags):
    process = spawn("capture", *node.on_host, site.binary, "capture", "bug.json", "--seconds", "600", *flags)
    await until("it captures", lambda: "capturing for" in written("capture"))
    return process


async def fetched(process):
    """What members have seen so far is with whoever captures: it has asked some times since."""
    def asked():
        return int(Path(f"/proc/{process.pid}/status").read_text().split("\nvoluntary_ctxt_switches:")[1].split()[0])

    before = asked()
    await until("it asks again", lambda: asked() > before + 40)


async def ended(process, *secrets, by=signal.SIGINT):
    process.send_signal(by)
    await until("the file is written", lambda: process.poll() is not None)
    assert process.returncode == 0, written("capture")
    text = Path("bug.json").read_text()
    assert not [word for word in secrets if word in text] and os.stat("bug.json").st_mode & 0o77 == 0
    return text


def replay(site, file="bug.json"):
    done = subprocess.run([Path(site.binary).with_name("tools"), "sim", "--replay", file, "-v"], capture_output=True, text=True)
    print(done.stdout[-2500:], done.stderr[-300:] * (done.returncode == 2))
    return done.returncode, done.stdout


async def dropped(site):
    """The owner dies, and later the callee's phone has forgotten the call. With another route the replay says so."""
    site.tables = PEER
    n1, n2, n3 = await site.cluster(["alice"], virtual=False)
    near = await Agent("4930123456", doors=lambda: [n1.address]).listen((HERE, 5100))
    far = await Agent("far", doors=lambda: [n2.address]).listen(FAR)
    before = await near.call("sip:far0@example.com")
    process = await capturing(site, n3)
    assert not await n2.command("capture", "other.json") and not Path("other.json").exists()
    await before.does("BYE")
    del far.calls[(await far.call_for("far0")).name]
    await (await near.call("sip:far87654321098@example.com")).does("BYE")
    call, called = await near.call("sip:far7654321098@example.com"), await far.call_for("far7654321098")
    await called.hears("ACK")
    await fetched(process)
    n1.kill()
    near.doors = lambda: [n2.address]
    await call.does("INFO")
    await call.hears("UPDATE"), await called.hears("UPDATE")
    del far.calls[called.name]
    await call.ask("INFO")
    await call.hears("BYE")
    keys = Path("pki/cluster.key").read_text().split()
    text = await ended(process, "930123456", "654321098", call.name, called.name, *[key for key in keys if len(key) > 20])
    code, said = replay(site)
    assert code == 0 and "2 calls replayed, 2 as captured" in said and "n1 dies" in said and "1 left out" in said
    assert "481 (INFO)" in said
    Path("mended.json").write_text(text.replace("^sip:(far", "^sip:(near"))
    code, said = replay(site, "mended.json")
    assert code == 1 and "INVITE to %s:%d at" % FAR in said and "0 as captured" in said


async def rolled(site):
    """A member is stopped as in an upgrade, and whoever captures loses his terminal."""
    site.tables = PEER
    n1, n2 = await site.cluster(["alice"], ["member"] * 2, virtual=False)
    near = await Agent("near", doors=lambda: [n1.address]).listen((HERE, 5100))
    far = await Agent("far", doors=lambda: [n2.address]).listen(FAR)
    process = await capturing(site, n2)
    call, called = await near.call("sip:far@example.com"), await far.call_for("far")
    assert (await near.dial("sip:alice@example.com").ask("INVITE")).status == 480
    near.doors = lambda: [n2.address]
    await n1.leave()
    await call.hears("UPDATE"), await called.hears("UPDATE")
    await call.does("BYE")
    await ended(process, "alice", by=signal.SIGHUP)
    code, said = replay(site)
    assert code == 0 and "2 as captured" in said and "n1 drains" in said and "n1 leaves" in said


async def phones(site):
    """Phones register with their passwords over UDP and TLS, at an edge, and call each other; one is left out."""
    site.tables = PATIENT
    await site.cluster(["alice", "robert", "carol"], ["edge", "member", "member"])
    process = await capturing(site, site.nodes[1], "--number", "alice", "--number", "robert")
    alice, robert, carol = Agent("alice", "tls"), Agent("robert"), Agent("carol")
    for port, phone in enumerate([robert, carol], 5100):
        phone.doors = lambda: site.doors
        await phone.listen((HERE, port))
        await phone.binding().does("REGISTER")
    alice.doors, alice.place = lambda: site.doors, "phone.invalid"
    await alice.register()
    call, called = await alice.call("sip:robert@example.com"), await robert.call_for("robert")
    await call.does("INVITE", "sendonly")
    await called.does("BYE")
    await call.hears("BYE")
    text = await ended(process, "alice", "robert", PASSWORD)
    assert f"{HERE}:5101" not in text
    code, said = replay(site)
    assert code == 0 and "3 calls replayed, 3 as captured" in said and "401 (REGISTER)" in said and "200 (BYE)" in said


async def application(site):
    """A remote application's answers are replayed without it; keys that were pressed are not in the file."""
    phone, n1, *_ = await start(site, 2, URL)
    program("keys.py", 9000, SECRET)
    await listens(9000)
    process = await capturing(site, n1, "--admin", f"http://{n1.ip}:8060")
    call = await phone.call(uri())
    for key in "7391":
        await press(call, key)
    await call.does("BYE")
    await all_told({call.name: "7391"})
    text = await ended(process, SECRET, "Signal=7", "127.0.0.1:9000", '"7391')
    code, said = replay(site)
    assert code == 0 and "1 calls replayed, 1 as captured" in said and said.count(": done") >= 6
    Path("mute.json").write_text("\n".join(line for line in text.split("\n") if '"what":{"task"' not in line))
    assert replay(site, "mute.json")[0] == 1


async def bounded(site):
    """It ends by itself when it is full, and the members stop recording."""
    site.tables = PEER
    (node,) = await site.cluster(["alice"], ["member"], virtual=False)
    near = await Agent("near", doors=lambda: [node.address]).listen((HERE, 5100))
    await Agent("far", doors=lambda: [node.address]).listen(FAR)
    process = await capturing(site, node, "--max-mb", "1")
    while process.poll() is None:
        await (await near.call("sip:far@example.com")).does("BYE")
    assert process.returncode == 0 and "at the size limit" in written("capture")
    assert 0.8 < os.stat("bug.json").st_size / 2**20 < 1.1
    assert replay(site)[0] == 0
    assert json.loads(await node.command("capture", "next.json", "--seconds", "1", "--json"))["members"] == ["n1"]


SCENES = {f"capture-{scene.__name__}": scene for scene in (dropped, rolled, phones, application, bounded)}
