"""Joining by token, and new keys under calls, as docs/security.md tells it."""

import asyncio
import time
from functools import partial
from pathlib import Path

from agent import Agent, beside
from hosts import FAR, HERE, Node, host, run, spawn, until, written


def node(site, number, *flags, directory=None):
    name, address = f"n{number}", f"10.9.0.{number}"
    host(name, address)
    config = f"""node = {{ name = "{name}", shards = 2 }}
        sip.listener = [{{ listen = "udp://{address}:5060" }}]
        cluster.pki = "{directory or name}"
        app.kind = "b2bua"
        peer = [{{ name = "pbx", sources = ["{HERE}"] }}]
        route = [{{ match = {{ uri = "^sip:(.*)@" }}, to = ["sip:$1@{FAR[0]}:{FAR[1]}"] }}]"""
    return Node(site, name, config, address, flags)


def token(site, *flags):
    return run(f"{site.binary} token {' '.join(flags)}").strip()


async def three(site):
    run(f"{site.binary} init --cluster lab --name n1")
    node(site, 1, directory="pki")
    await until("it is ready", lambda: "ready" in written("n1"))
    two = token(site, "--uses 2")
    node(site, 2, "--token", two), node(site, 3, "--token", two)
    await site.meet()
    return two


async def is_refused(site, number, shown, words):
    late = node(site, number, "--token", shown)
    await until(f"{late.name} ends", lambda: late.process.poll() is not None)
    late.lives = False
    assert words in written(late.name) and not Path(f"{late.name}/cluster.key").exists(), written(late.name)


async def tokens(site):
    two = await three(site)
    await is_refused(site, 4, two, "used up")
    revoked = token(site)
    token(site, "revoke", revoked)
    await is_refused(site, 5, revoked, "expired, revoked or unknown")
    good = token(site)
    await is_refused(site, 6, good.replace(".n1@", ".n2@"), "is the token's issuer, so the token was not sent")
    await is_refused(site, 7, "join-" + "a" * 8 + good[13:], "is the token's issuer, so the token was not sent")
    assert "n2" in token(site, "list")
    for file, address in ("pki/n1.pem", "10.9.0.1"), ("n2/n2.pem", "10.9.0.2"):
        assert f"IP Address:{address}" in run(f"openssl x509 -in {file} -noout -ext subjectAltName")
    # The same command line serves again, also while the issuer is down.
    n1, n2, n3 = site.nodes[:3]
    n1.kill(), n3.kill()
    n3.flags += ("--seed", f"{n2.address}:7060")
    n3.start()
    await until("n3 is back", lambda: written("n3").count("ready name=") == 2)


class Traffic:
    """Calls of a second, at a rate, each request at any node."""

    async def begin(self, site, rate):
        self.doors = lambda: [node.address for node in site.living() if not getattr(node, "leaves", False)]
        self.near, self.far = await Agent("near", doors=self.doors).listen((HERE, 5100)), await Agent("far", doors=self.doors).listen(FAR)
        self.calls, self.making = [], beside(self.make(rate))
        return self

    async def one(self, user):
        call = await self.near.call(f"sip:{user}@example.com")
        await asyncio.sleep(1)
        await call.does("BYE")

    async def make(self, rate):
        # The agents read one datagram per turn of the loop. Without a limit on the open calls, a
        # busy machine would leave them with more retransmissions than they can ever read.
        self.begun, unfinished = time.monotonic(), set()
        while True:
            await asyncio.sleep(0.02)
            while len(self.calls) < rate * (time.monotonic() - self.begun) and len(unfinished) < 1.25 * rate:
                self.calls.append(beside(self.one(f"far{len(self.calls)}")))
                unfinished.add(self.calls[-1])
                self.calls[-1].add_done_callback(unfinished.discard)

    async def end(self):
        self.making.cancel()
        took = time.monotonic() - self.begun
        failed = [one for one in await asyncio.gather(*self.calls, return_exceptions=True) if one]
        print(f"  {len(self.calls)} calls in {took:.0f} s, {len(failed)} failed")
        assert not failed, failed[:3]


async def rotation(site, rate=4):
    """It waits for a member that is down and for an old call."""
    await three(site)
    n1, n2, n3 = site.nodes
    files = lambda directory: [Path(f"{directory}/{file}").read_text() for file in ("ca.pem", "cluster.key")]
    run("cp -a n3 old")
    traffic = await Traffic().begin(site, rate)
    standing = await traffic.near.call("sip:standing@example.com")
    n3.leaves = True
    await n3.leave()
    rotate = spawn("rotate", site.binary, "pki", "rotate", "ca", "cluster")
    await until("it waits for n3", lambda: "n3 (not running" in written("rotate"))
    n3.start()
    await site.meet()
    n3.leaves = False
    await until("it waits for the call", lambda: "older calls to end" in written("rotate"), 120)
    await standing.does("INFO")
    await standing.does("BYE")
    young = await traffic.near.call("sip:young@example.com")
    await until("it is done", lambda: rotate.poll() is not None, 180)
    assert rotate.returncode == 0 and files("pki") == files("n2") == files("n3")
    assert all(new not in old and old not in new for new, old in zip(files("pki"), files("old")))
    await until("links of the old CA's are made anew", lambda: n1.metric("fabric_links_up_total") >= 4)
    await site.meet()
    await young.does("BYE")
    await traffic.end()

    # The old certificate is worth nothing, a new token works.
    n3.kill()
    run("rm -r n3; mv old n3")
    n3.start()
    await until("it is refused", lambda: "TLS authentication failed" in written("n3"))
    n3.kill()
    node(site, 4, "--token", token(site))
    await site.meet()


async def upgrade(site, kills=False):
    """Replaces the last release with this build, node by node. With `kills`, a node of each version
    is killed while the cluster has both."""
    site.binary, now = site.released(), site.binary
    site.tables = f'[[peer]]\nname = "pbx"\nsources = ["{HERE}"]\n'
    await site.cluster(["alice"], virtual=False)
    traffic, site.binary = await Traffic().begin(site, 200), now
    first, second, third = site.nodes
    steps = [(first, False), (second, False), (third, False)]
    if kills:
        steps[1:2] = [(second, True), (first, True)]
    for one, is_killed in steps:
        await asyncio.sleep(5)
        one.leaves = True
        if is_killed:
            one.kill()
        else:
            await one.leave()
        one.start()
        await site.meet()
        one.leaves = False
    await traffic.end()


SCENES = {"join-tokens": tokens, "join-rotation": rotation, "full-join-rotation": partial(rotation, rate=200)}
SCENES["full-join-upgrade"] = upgrade
SCENES["full-join-upgrade-kills"] = partial(upgrade, kills=True)
