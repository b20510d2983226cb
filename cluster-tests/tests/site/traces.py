"""`callring trace` and `callring why`, with sngrep as the reader (docs/troubleshooting.md)."""

import asyncio
import json
import re
from pathlib import Path

from agent import Agent
from hosts import FAR, HERE, run, spawn, until, written
from reloads import reload

PEER = f'[[peer]]\nname = "pbx"\nsources = ["{HERE}"]\n'


async def phones(site, *users, door=None):
    doors = lambda: [door.address] if door else [node.address for node in site.living()]
    near = [await Agent(user, doors=doors).listen((HERE, 5100 + at)) for at, user in enumerate(users)]
    return *near, await Agent("far", doors=doors).listen(FAR)


async def says(node, words, *command):
    async def has():
        said = await node.command(*command)
        return re.search(words, said, re.S) and said

    return await until(f"{command} says {words}", has)


async def why(site):
    """Nothing is configured. The owner dies, and later the callee's phone has forgotten the call."""
    site.tables = PEER
    n1, n2, n3 = await site.cluster(["alice"], virtual=False)
    (near, far) = await phones(site, "4930123456")
    near.doors = lambda: [n1.address]
    call, called = await near.call("sip:far@example.com"), await far.call_for("far")
    near.doors = lambda: [n2.address]
    await says(n2, r"now +n1 owns the call \(epoch 1.*replicated to n", "why", "--from", "30123")
    assert not await n2.command("trace", "--from", "30123") and not await n2.command("why", "--to", "30123")
    n1.kill()
    await call.does("INFO")
    del far.calls[called.name]
    await call.ask("INFO")
    await call.hears("BYE")
    story = r"took the call over from n1, which had stopped responding.*ended the call.*callee at \S+:5080 lost the dialog.*caller at \S+ was sent a BYE"
    print(await says(n3, story, "why", "--from", "30123"))

    # The latest, whichever member has ended them; and what a phone says of why.
    near.doors = lambda: [node.address for node in site.living()]
    for number in range(6):
        call = await near.call(f"sip:far{number}@example.com")
        await call.ask("BYE", proof=['Reason: Q.850;cause=41;text="RTP timeout"'])
    await says(n3, r"\A[^@]*@[^@]*far4@.*cause=41.*far5@.*RTP timeout", "why", "--from", "30123", "--limit", "2")


async def unacked(site):
    """The call that drops after 32 seconds."""
    site.tables = PEER
    (node,) = await site.cluster(["alice"], ["member"], virtual=False)
    near, far = await phones(site, "near")
    send = near.send
    near.send = lambda data, to: data.startswith(b"ACK") or send(data, to)
    await near.call("sip:far@example.com")
    await says(node, r"timed out waiting for the ACK from \S+:5100.*ended the call", "why", "--from", "near")


async def ladder(site):
    """By number: both legs, though the callee's does not have it; what the dead owner saw; nobody else's call."""
    spans = []

    async def collect(reader, writer):
        length = re.search(rb"(?i)content-length: (\d+)", await reader.readuntil(b"\r\n\r\n"))[1]
        spans.extend(json.loads(await reader.readexactly(int(length)))["resourceSpans"][0]["scopeSpans"][0]["spans"])
        writer.write(b"HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: 0\r\n\r\n")
        writer.close()

    collector = await asyncio.start_server(collect, HERE, 4318)
    spawn("homer", "stdbuf", "-oL", "sngrep", "-N", "-F", "-d", "lo", "-L", f"udp:{HERE}:9060", TERM="dumb")
    await until("sngrep listens", lambda: ":9060" in run("ss -uln"))
    site.tables = PEER + f'[trace]\nnumbers = ["secret"]\nhep = "{HERE}:9060"\notlp = "http://{HERE}:4318/v1/traces"\n'
    n1, n2, n3 = await site.cluster(["alice"], virtual=False)
    near, far = await phones(site, "near")
    near.doors = lambda: [n1.address]
    await (await near.call("sip:far-other@example.com")).does("BYE")
    call = near.dial("sip:far@example.com")
    call.target = "sip:far@secret.example.com"
    await call.does("INVITE")
    called = await far.call_for("far")
    await called.hears("ACK")
    assert "secret" not in called.heard[0].head
    await asyncio.sleep(2)  # copies follow within milliseconds, and nothing says when they have
    n1.kill()
    near.doors = lambda: [n2.address]
    await call.does("INFO")
    await called.does("BYE")
    await call.hears("BYE")
    steps = r"-- INVITE -+> n1.*n1 began.*n1 delayed a request by .* for replication to n. .*version.*n1 -+ INVITE -+> udp \S+:5080"
    steps += r".*took the call over from n1.*<-+ BYE -+ udp \S+:5080.*5100 <-+ BYE -.*"
    said = await says(n3, steps + r"200 So \(BYE\)", "trace", "--to", "far@", "--pcap", "call.pcap")
    print(said)
    key = said.split()[0]
    assert "-- INVITE -" in await n2.command("trace", key) and not await n2.command("trace", "--to", "far-other")
    assert "Dialog count: 2" in run("TERM=dumb sngrep -N -F -I call.pcap -O read.pcap")
    assert Path("read.pcap").read_bytes().count(b"\r\nCSeq: ") == len(re.findall(r"udp 10\.9", said))
    await until("Homer has both legs", lambda: "Dialog count: 2" in written("homer"))
    root = await until("the collector has the call", lambda: [one for one in spans if one["name"] == "call"])
    below = await until("and its steps", lambda: [one for one in spans if one["name"] == "took_over"])
    assert {one["traceId"] for one in spans} == {key} and below[0]["parentSpanId"] == root[0]["spanId"]
    collector.close()


async def follow(site):
    """Who follows has calls traced; a reload does the same for a peer's, also for requests that begin no call."""
    site.tables = PEER + "# trace\n"
    n1, n2 = await site.cluster(["alice"], ["member"] * 2, virtual=False)
    near, other, far = await phones(site, "4930", "other", door=n1)
    standing = await near.call("sip:far1@example.com")
    spawn("follow", *n2.on_host, site.binary, "trace", "--from", "4930", "--follow")
    await until("it follows", lambda: "tracing matching calls" in written("follow"))
    await (await other.call("sip:far2@example.com")).does("BYE")
    await standing.does("INFO")
    await (await near.call("sip:far3@example.com")).does("BYE")
    await until("both are shown", lambda: re.search(r"INFO -+> udp.*sip:far3@.*ended the call", written("follow"), re.S))
    assert ":5101" not in written("follow")
    assert await reload(n1, ("# trace\n", '[trace]\npeers = ["pbx"]\n')) == (["[trace] peers"], [])

    async def is_refused():
        await other.dial("sip:nobody@elsewhere.example").ask("INVITE", proof=["Require: magic", "Max-Forwards: x"])
        return "<-" in await n2.command("trace", "--to", "nobody")

    await until("a refusal is traced", is_refused)


SCENES = {f"trace-{one.__name__}": one for one in (why, unacked, ladder, follow)}
