"""A node that is cut off from most members steps aside, so that endpoints move to the others."""

import asyncio
import time
from functools import partial
from pathlib import Path

from agent import Agent, beside
from crowds import each
from deaths import Scene, play
from hosts import FAR, HERE, VIRTUAL, Node, Site, run, until, written
from outages import PEER, Cluster, http_status
from phones import Linphone, Pjsip

STEPS_ASIDE = "this node is not ready and serves no SIP"
SERVE = 'minority = "serve"'
WAIT = 'minority = "wait"'
CALLS_WAIT = "calls wait, because most members are lost"


def dropped(node: Node) -> float:
    return node.metric('sip_rejected_total{reason="cut_off"}')


async def readyz(node: Node) -> int:
    return await asyncio.to_thread(http_status, node, "/readyz")


async def wait_readyz(node: Node, status: int) -> None:
    async def has_status() -> bool:
        return await readyz(node) == status

    await until(f"/readyz of {node.name} returns {status}", has_status, every=0.25)


async def pings(agent: Agent) -> set[int]:
    """Returns the statuses of several OPTIONS requests outside a dialog."""
    finals = await each(lambda _: agent.dial("sip:example.com").ask("OPTIONS"), range(8))
    return {final.status for final in finals}


async def wait_pings(agent: Agent, status: int) -> None:
    async def has_status() -> bool:
        return await pings(agent) == {status}

    await until(f"OPTIONS gets {status}", has_status, every=0.25)


async def wait_alone(node: Node, status: int) -> None:
    """Waits until the node has declared all others down. /readyz keeps `status` meanwhile."""

    async def is_alone() -> bool:
        states = [row["state"] for row in await node.rows("members") or []]
        assert await readyz(node) == status
        return states.count("down") == len(node.site.nodes) - 1

    await until(f"{node.name} is alone", is_alone, every=0.25)


async def start(site: Site, members: int = 3, replication: str = "") -> Cluster:
    """Starts nodes with addresses of their own. The caller sends to the first."""
    site.tables = f'[replication]\ncopies = {members}\nack = "all"\n{replication}\n{PEER}'
    first, *_ = await site.cluster(["alice"], ["member"] * members, virtual=False)

    cluster = Cluster(site)
    cluster.near = await Agent("near", doors=lambda: [first.address]).listen((HERE, 5100))
    cluster.far = await Agent("far").listen(FAR)
    return cluster


async def stop_waiting(node: Node) -> None:
    """Lets a node that waits for the majority serve alone."""
    config = Path(f"{node.name}.toml")
    config.write_text(config.read_text().replace(WAIT, SERVE))
    assert await node.command("reload")
    await wait_readyz(node, 200)


async def restart(site: Site) -> None:
    """A node restarts while it is cut off, and so knows no other member."""
    cluster = await start(site, replication=WAIT)
    node = site.nodes[-1]
    cluster.near.doors = lambda: [node.address]

    async def restart_cut_off() -> None:
        node.isolate()
        node.kill()
        node.start()
        await until("the node has started", lambda: node.rows("members"))
        assert await readyz(node) == 503 and await pings(cluster.near) == {503}

    await restart_cut_off()
    node.reconnect()
    await wait_readyz(node, 200)

    await restart_cut_off()
    await stop_waiting(node)
    await cluster.check(await cluster.calls(1))


async def default_restart(site: Site) -> None:
    """Without a setting, a node that restarts while it is cut off remembers the other members."""
    cluster = await start(site)
    node = site.nodes[-1]
    cluster.near.doors = lambda: [node.address]
    members = Path(f"pki/{node.name}.members")
    await until("it has saved both", lambda: members.exists() and "n2" in members.read_text())

    node.isolate()
    node.kill()
    node.start()
    await until("the node has started", lambda: node.rows("members"))
    assert await readyz(node) == 503 and await pings(cluster.near) == {503}

    node.reconnect()
    await wait_readyz(node, 200)
    await cluster.check(await cluster.calls(1))


async def shared_address(site: Site, is_anycast: bool) -> None:
    """The holder of an address loses the others. Only a virtual IP lets it serve again."""
    node, *others = await site.cluster(["alice"], anycast=is_anycast)
    members = Path(f"pki/{node.name}.members")
    held = 'is_held":true' if is_anycast else 'is_held":false'
    await until("it has both reports", lambda: members.read_text().count(held) == 2)
    assert await node.command("status")

    for other in others:
        other.away()
    await wait_readyz(node, 503)
    if is_anycast:
        caller = await Agent("near", doors=lambda: [VIRTUAL]).listen((HERE, 5100))
        await wait_alone(node, 503)
        # 25 retransmissions outlast the 10 s after which the holder of a virtual IP returns.
        target = dropped(node) + 25
        calling = [beside(caller.call("sip:far@example.com")) for _ in range(4)]
        await until("the retransmissions are dropped", lambda: dropped(node) >= target, every=1)
        for call in calling:
            call.cancel()
        assert await readyz(node) == 503
        for other in others:
            assert await node.command("members", "forget", other.name)
    await wait_readyz(node, 200)


async def idle(site: Site) -> None:
    """No call makes the shards watch their links. The node's own firewall reports closed ports."""
    site.shards = 4
    cluster = await start(site, replication=SERVE)
    node, *others = site.nodes
    await wait_pings(cluster.near, 200)

    node.isolate("reject")
    await wait_pings(cluster.near, 503)
    assert (await readyz(node), http_status(node, "/healthz")) == (503, 200)
    assert await each(readyz, others) == [200, 200]

    await wait_readyz(node, 200)
    await wait_pings(cluster.near, 200)
    await cluster.check(await cluster.calls(4))
    assert STEPS_ASIDE in written(node.name)


async def held_requests(site: Site) -> None:
    """Requests arrive before and after the node steps aside. Another serves the retransmissions."""
    cluster = await start(site, replication=WAIT)
    owner, _, node = site.nodes
    witness, *calls = await cluster.calls(7)

    node.isolate()
    cluster.near.doors = lambda: [node.address]
    requests = [beside(caller.does("INFO")) for caller, _ in calls[:3]]
    await wait_pings(cluster.near, 503)

    # Requests that arrive later would not expire in a queue before the node returns.
    target = dropped(node) + 9
    await until("three more copies of each are dropped", lambda: dropped(node) >= target)
    requests += [beside(caller.does("INFO")) for caller, _ in calls[3:]]
    await wait_pings(cluster.near, 503)

    cluster.near.doors = lambda: [owner.address]
    await asyncio.gather(*requests)

    # Once the node serves a request alone, it would also have served those that it held.
    cluster.near.doors = lambda: [node.address]
    await stop_waiting(node)
    await witness[0].does("INFO")
    await wait_alone(node, 200)
    assert [callee.count("INFO") for _, callee in calls] == [1] * len(calls)


async def connections(site: Site) -> None:
    """No address moves, so only the close can make the phone and the trunk leave the node."""
    site.far += ";transport=tcp"
    node, other, _ = await site.cluster(["alice"], virtual=False)
    trunk = await Agent("far", "tcp").listen(FAR)
    phone = await Agent("alice", "tcp", lambda: [node.address]).register()
    caller = await phone.call("sip:far@example.com")
    callee = await trunk.call_for("far")
    await callee.hears("ACK")
    outbound = trunk.writer
    assert outbound.get_extra_info("peername")[0] == node.address

    phone.doors = lambda: [other.address]
    node.isolate()
    await until("both connections are closed", lambda: phone.ends and outbound.is_closing())
    await until("the phone has registered again", phone.registered.is_set)

    await caller.does("INFO")
    await callee.does("INFO")
    assert trunk.writer.get_extra_info("peername")[0] != node.address
    assert (caller.count("INFO"), callee.count("INFO")) == (1, 1)
    await callee.does("BYE")
    await caller.hears("BYE")


async def former_holder(site: Site, transport: str) -> None:
    """A node that is ready again without the virtual IP sends nothing that it has held."""
    site.far += f";transport={transport}"
    node, other, _ = await site.cluster(["alice"])
    cluster = Cluster(site)
    cluster.far = await Agent("far", transport).listen(FAR)
    cluster.near = phone = await Agent("alice", "tcp", lambda: [VIRTUAL]).register()
    calls = await cluster.calls(12)
    await cluster.check(calls)

    # These requests are lost with the connection.
    node.isolate()
    lost = [beside(caller.ask("INFO")) for caller, _ in calls[:6]]
    await wait_pings(phone, 503)
    lost += [beside(caller.ask("BYE")) for caller, _ in calls[6:]]
    await wait_pings(phone, 503)
    site.move_to(other)
    phone.writer.close()
    await until("the phone has reconnected", lambda: phone.ends and phone.registered.is_set())
    for request in lost:
        request.cancel()

    await each(lambda call: call[0].does("BYE"), calls)
    await each(lambda call: call[1].hears("BYE"), calls)

    def is_waiting() -> bool:
        counts = {(callee.count("INFO"), callee.count("BYE")) for _, callee in calls}
        assert counts == {(1, 1)}, counts
        return CALLS_WAIT in written(node.name)

    await wait_readyz(node, 200)
    await until("the node warns that its calls wait", is_waiting)


async def address_returns(site: Site) -> None:
    """A last survivor gets the virtual IP back, and a call from a TCP phone is still ringing."""
    node, *others = await site.cluster(["alice"])
    trunk = await Agent("far").listen(FAR)
    trunk.answers = False
    phone = await Agent("alice", "tcp", lambda: [VIRTUAL]).register()
    calling = beside(phone.call("sip:far@example.com"))
    callee = await trunk.call_for("far")
    # A node that steps aside rejects an INVITE that is not ringing yet.
    await until("the phone has the 180", lambda: phone.has_ringback)

    node.isolate()
    for other in others:
        other.away()
    await wait_readyz(node, 503)
    run(f"ip -n {node.name} address del {VIRTUAL}/32 dev eth0")
    await wait_readyz(node, 200)

    # With the documented settings, keepalived takes this long to add the address again.
    await asyncio.sleep(4)
    run(f"ip -n {node.name} address add {VIRTUAL}/32 dev eth0")
    trunk.answers = True
    callee.accept(callee.heard[0])
    caller = await calling
    await caller.does("BYE")
    await callee.hears("BYE")


async def next_srv_target(scene: Scene) -> None:
    """A softphone tries the first target again, and moves on only if it cannot connect."""
    call = await scene.talks()

    scene.before, scene.since = scene.phone.count("registered"), time.monotonic()
    scene.n1.isolate()
    await scene.back()
    await scene.kept(call)


async def waits(site: Site, is_healed: bool) -> None:
    """By default, the node stays out after it has declared the others down."""
    cluster = await start(site)
    node, *others = site.nodes
    calls = await cluster.calls(4)

    node.isolate()
    if not is_healed:
        for other in others:
            other.freeze()
        for other in others:
            other.away()
    await wait_readyz(node, 503)
    await wait_alone(node, 503)

    # The caller's 25 retransmissions outlast the 10 s after which `minority = "serve"` returns.
    target = dropped(node) + 25
    request = beside(calls[0][0].does("INFO"))
    await until("the retransmissions are dropped", lambda: dropped(node) >= target, every=1)
    assert await readyz(node) == 503 and await pings(cluster.near) == {503}

    if is_healed:
        node.reconnect()
    else:
        for other in others:
            assert await node.command("members", "forget", other.name)
    await wait_readyz(node, 200)
    await request
    await cluster.check(calls)


async def stays_ready(site: Site, members: int) -> None:
    """Two of three processes are killed, or one of two hosts loses power."""
    cluster = await start(site, members)
    node, *others = site.nodes
    calls = await cluster.calls(4)

    for other in others:
        other.away() if members == 2 else other.kill()
    await wait_alone(node, 200)
    await cluster.check(calls)
    assert STEPS_ASIDE not in written(node.name)


SCENES = {
    "readiness-idle": idle,
    "readiness-restart": restart,
    "readiness-default-restart": default_restart,
    "readiness-virtual-ip": partial(shared_address, is_anycast=False),
    "readiness-anycast": partial(shared_address, is_anycast=True),
    "readiness-held-requests": held_requests,
    "readiness-connections": connections,
    "readiness-former-holder-udp": partial(former_holder, transport="udp"),
    "readiness-former-holder-tcp": partial(former_holder, transport="tcp"),
    "readiness-address-returns": address_returns,
    "readiness-srv-pjsip": partial(play, next_srv_target, Pjsip, False),
    "readiness-srv-linphone": partial(play, next_srv_target, Linphone, False),
    "readiness-wait-heal": partial(waits, is_healed=True),
    "readiness-wait-forget": partial(waits, is_healed=False),
    "readiness-two-killed": partial(stays_ready, members=3),
    "readiness-one-of-two": partial(stays_ready, members=2),
}
