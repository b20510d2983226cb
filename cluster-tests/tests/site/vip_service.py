"""Tests `callring vip` with a real keepalived (docs/topology.md)."""

import asyncio
import json
import os
import signal
import time
from functools import partial
from pathlib import Path

from agent import Agent, beside
from carrier import TimedCall
from hosts import HERE, VIRTUAL, run, until, written
from machine import Machine
from office import VIP, Extension, Office, guide
from vip_hosts import VipHosts, plug_in, set_port_ipv6, unplug

# The longest stall that must not move the address.
TOLERATED_STALL_S = 0.4


def drop_vrrp_multicast():
    run("""nft 'add table bridge vrrp
        add chain bridge vrrp forward { type filter hook forward priority 0; }
        add rule bridge vrrp forward ip daddr 224.0.0.18 drop
        add rule bridge vrrp forward ip6 daddr ff02::12 drop'""")


async def responds(address):
    agent = await Agent("trunk", doors=lambda: [address]).listen((HERE, 0))
    await agent.dial(f"sip:{address}").does("OPTIONS")


async def reports(node, text):
    async def has_text():
        # The exit code depends on the verdict.
        return text in run(f"{' '.join(node.on_host)} {node.site.binary} status --json || true")

    await until(f"the status of {node.name} has {text}", has_text, every=0.3)


async def stall(vip, pids):
    """Stops processes for a time that must not move the address."""
    holder, acquisitions = await vip.settled(), vip.acquisitions()
    start = time.monotonic()
    for pid in pids:
        os.kill(pid, signal.SIGSTOP)
    await asyncio.sleep(TOLERATED_STALL_S - 0.1)
    for pid in pids:
        os.kill(pid, signal.SIGCONT)
    # A busy machine can prolong the stall, and a move is then correct.
    is_short = time.monotonic() - start < TOLERATED_STALL_S - 0.05

    has_stayed = await vip.settled() is holder and vip.acquisitions() == acquisitions
    assert has_stayed or not is_short, "a short stall has moved the address"


async def moves(site):
    """The network has no multicast."""
    vip = VipHosts(site)
    drop_vrrp_multicast()
    await site.cluster(["alice"])
    holder = await vip.start_all()
    await responds(VIRTUAL)

    def has_rule():
        return "tcp sport { 5060, 5061, 8443 }" in run(
            f"ip netns exec {holder.name} nft list ruleset"
        )

    assert has_rule()
    run(f"ip netns exec {holder.name} nft flush ruleset")
    vip.services[holder].send_signal(signal.SIGHUP)
    await until("the rule is back", has_rule)
    assert "manages" in await holder.command("preflight", "--config", f"{holder.name}.toml")

    await stall(vip, [holder.process.pid])
    for node in site.nodes:
        await stall(vip, [node.process.pid, vip.services[node].pid, *vip.keepalived_pids(node)])

    # An unplugged backup serves alone after 10 s, but must not take the address.
    holder = await vip.settled()
    holder_changes = vip.log(holder).count("Entering ")
    backup = next(node for node in site.nodes if node is not holder)
    unplug(backup)
    for reason in "cut off from most members", "the interface receives no packets":
        await until(reason, lambda reason=reason: reason in last_refusal(vip, backup))
    assert not vip.holds(backup)

    # With packets from the switch, it may be the last survivor. It must yield when it returns.
    run(set_port_ipv6(backup, enabled=True))
    await until("the backup has the address too", lambda: vip.holds(backup))
    acquisitions = vip.acquisitions()
    plug_in(backup)
    assert await vip.settled() is holder and vip.acquisitions() == acquisitions
    assert vip.log(holder).count("Entering ") == holder_changes

    async def moves_once(fault, repair):
        old, acquisitions = await vip.settled(), vip.acquisitions()
        await fault(old)
        new = await vip.successor(old)
        await responds(VIRTUAL)
        await repair(old)
        assert await vip.settled() is new and vip.acquisitions() == acquisitions + 1

    async def stop_service(node):
        vip.services[node].terminate()
        await until("the service has stopped", lambda: vip.services[node].poll() == 0)
        assert not vip.holds(node) and not run(f"ip netns exec {node.name} nft list ruleset")
        await reports(node, f"{node.name} cannot take the virtual IP")

    async def kill_service(node):
        vip.services[node].kill()
        await until("the address is released", lambda: not vip.holds(node))

    async def start_service(node):
        vip.start(node)

    async def kill_keepalived(node):
        # The address is left behind, and the next keepalived must remove it.
        main, _ = vip.keepalived_pids(node)
        unplug(node)
        os.killpg(main, signal.SIGKILL)
        await vip.successor(node)
        plug_in(node)

    async def restarts_keepalived(node):
        await until("keepalived restarts", lambda: "exited and is restarted" in vip.log(node))

    await moves_once(lambda node: node.command("drain"), lambda node: node.command("undrain"))
    await moves_once(stop_service, start_service)
    await moves_once(kill_service, start_service)
    await moves_once(kill_keepalived, restarts_keepalived)

    holder = await vip.settled()
    backup = next(node for node in site.nodes if node is not holder)
    run(f"ip -n {backup.name} address add {VIRTUAL}/32 dev lo")
    await reports(holder, "is on several hosts")


def last_refusal(vip, node):
    return vip.log(node).rpartition("may not hold")[2].partition("\n")[0]


async def two_nodes(site):
    """Both hosts hold an IPv6 address while they are apart, and the reachable one keeps it."""
    address = "fd00::50"
    on_acquire = 'on_acquire = "test -e api-is-up && ip netns identify >> acquired"'
    vip, site.six = VipHosts(site, address, on_acquire), ""
    drop_vrrp_multicast()
    run("ip address add fd00::100/64 dev switch nodad")
    await site.cluster(["alice"], roles=["member"] * 2, virtual=False)
    holder = await vip.start_all()
    await until("the command fails", lambda: "`on_acquire` has failed" in vip.log(holder))
    Path("api-is-up").touch()
    await until("the command succeeds", lambda: "`on_acquire` has succeeded" in vip.log(holder))
    assert Path("acquired").read_text().split() == [holder.name]

    async def reach():
        """The kernel of the holder refuses the connection, because no node listens on the port."""
        try:
            await asyncio.wait_for(asyncio.open_connection(address, 9), 1)
        except ConnectionRefusedError:
            return True
        except OSError:
            return False

    def ran_last(node):
        return Path("acquired").read_text().split()[-1] == node.name

    for _ in site.nodes:
        acquisitions = vip.acquisitions()
        unplug(holder)
        survivor = await vip.successor(holder)
        await until("the survivor is reachable", reach)

        async def is_alone(survivor=survivor):
            return [one["state"] for one in await survivor.rows("members")].count("down")

        await until("the survivor has declared the other node down", is_alone)
        plug_in(holder)
        assert await vip.settled() is survivor and vip.acquisitions() == acquisitions + 1
        await until("the survivor is still reachable", reach)
        holder = survivor
        await until("the holder has run the command last", lambda one=holder: ran_last(one))


async def leftover(site):
    """A killed service and keepalived leave the address behind, and the next service removes it."""
    vip = VipHosts(site)
    await site.cluster(["alice"])
    old = await vip.start_all()

    main, _ = vip.keepalived_pids(old)
    vip.services[old].send_signal(signal.SIGSTOP)
    os.killpg(main, signal.SIGKILL)
    vip.services[old].kill()
    backup = next(node for node in site.nodes if node is not old)
    await until("a backup notices", lambda: "without `callring vip`" in last_refusal(vip, backup))
    assert vip.holds(old)

    vip.start(old)
    await until("the address is removed", lambda: not vip.holds(old), every=0.01)
    await vip.settled()
    await responds(VIRTUAL)


async def conflict(site, address, prefix_length):
    """The host of the switch stands for a foreign host."""
    vip, site.six = VipHosts(site, address), ""
    await site.cluster(["alice"], roles=["member"] * 2, virtual=False)

    def preflight(node):
        command = f"{site.binary} preflight --config {node.name}.toml --json || true"
        return run(f"{' '.join(node.on_host)} {command}")

    foreign = f"{address}/{prefix_length} dev switch" + (" nodad" if ":" in address else "")
    mac = json.loads(run("ip -json link show switch"))[0]["address"]
    assert "already uses" not in preflight(site.nodes[0])
    run(f"ip address add {foreign}")
    assert f"another host ({mac} on" in preflight(site.nodes[0])

    holder = await vip.start_all()
    await until("the holder warns", lambda: "another host also uses" in vip.log(holder))
    assert mac in vip.log(holder) and mac in preflight(holder)

    run(f"ip address del {foreign.removesuffix(' nodad')}")
    await until("the conflict has ended", lambda: "conflict over" in vip.log(holder))
    assert not any("already uses" in preflight(node) for node in site.nodes)


async def planned_move(site):
    """A drain keeps the address while a call rings on a connection to it."""
    vip = VipHosts(site)
    site.stop_timeout_s = 60
    await site.cluster(["alice", "bob"])
    holder = await vip.start_all()
    callee = await Agent("bob", "tcp", lambda: [VIRTUAL]).register()
    caller = await Agent("alice", "tcp", lambda: [VIRTUAL]).register()
    callee.answers = False

    answer = beside(caller.call("sip:bob@example.com"))
    ringing = await callee.call_for("bob")
    beside(holder.command("drain"))
    await until("the node waits", lambda: "keeping the virtual IP" in written(holder.name))
    assert vip.holds(holder)

    ringing.accept(ringing.heard[0])
    await answer
    await vip.successor(holder)


async def problems(site):
    machine = await Machine(1).boot(site)
    options = "--config /etc/callring/callring.toml"
    table = f'[virtual_ip]\naddress = "{VIP}"\n'
    listener = f'[[sip.listener]]\nlisten = "tcp://{VIP}:5060"\n'

    async def is_reported(remedy, prefix="", level="warn"):
        code, output = await machine.attempt(f"{prefix} callring vip {options}")
        assert code == 1 and remedy in output, output
        preflight = f"{prefix} callring preflight {options} --json 2>/dev/null"
        _, output = await machine.attempt(preflight)
        texts = [one["text"] for one in json.loads(output) if one["level"] == level]
        assert any(remedy in text for text in texts), output

    machine.configure(listener)
    code, output = await machine.attempt(f"callring vip {options}")
    assert code == 1 and "add the table [virtual_ip]" in output, output
    machine.configure(table.replace(VIP, "198.51.100.10") + listener)
    await is_reported("set `interface`", level="fail")
    machine.configure(table + 'interface = "eth7"\n' + listener)
    await is_reported("no interface eth7", level="fail")

    machine.configure(table + listener)
    await is_reported(
        "must run as root", "setpriv --reuid=callring --regid=callring --clear-groups"
    )
    await is_reported("CAP_NET_ADMIN", "setpriv --bounding-set=-net_admin --inh-caps=-net_admin")
    Path("hide").write_text('mount -t tmpfs none /usr/sbin; exec "$@"')
    await is_reported("apt install keepalived", "unshare --mount sh -e hide")

    await machine.run("systemctl start callring callring-vip")
    code, output = await machine.attempt(f"callring vip {options}")
    assert code == 1 and "another `callring vip`" in output, output

    async def accepts():
        try:
            return await asyncio.wait_for(asyncio.open_connection(VIP, 5060), 1)
        except OSError:
            return None

    await until("a standalone node serves the address", accepts)


class HandWrittenOffice(Office):
    """The example site without [virtual_ip], and with the keepalived.conf of deploy/site."""

    vip_service = "keepalived"

    async def start_services(self, machine):
        config = (machine.files / "etc/callring/callring.toml").read_text()
        config = config.replace(f'[virtual_ip]\naddress = "{VIP}"\n', "")
        machine.configure(config.replace("[[sip.listener]]", '[[sip.listener]]\nscope = "cluster"'))
        _, install = guide("keepalived", "topology.md")
        await machine.run(f"PRIORITY={250 - 100 * self.machines.index(machine)}\n{install}")
        await machine.run("systemctl enable --now callring keepalived")


async def hand_written(site):
    office = await HandWrittenOffice().start(site, TimedCall)
    call = (await Extension(200).start()).dial_number("+4940123")
    await call.does("INVITE")
    far = await office.carrier.pstn.call_for("+4940123")
    for power_cut in False, True:
        await office.kill(victim := await office.holder(), power_cut)
        await far.does("INVITE")
        await office.revive(victim)
        await office.wait_backups()

    for machine in office.machines:
        with open(machine.files / "etc/callring/callring.toml", "a") as config:
            config.write(f'[virtual_ip]\naddress = "{VIP}"\n')
        await machine.run("systemctl restart callring")
        await office.wait_healthy()
        await office.wait_backups()

    holder = await office.holder()
    (switch,) = guide("Switching to callring vip", "topology.md")
    for machine in office.machines:
        if machine is not holder:
            await machine.run(switch)
            waits = f"{holder.name} holds it without `callring vip`"
            await until(waits, lambda one=machine, text=waits: text in one.log("callring-vip"))
    assert office.holders() == [holder]
    await holder.run(switch)

    office.vip_service = "callring-vip"
    await office.wait_backups()
    await office.wait_healthy()
    logs = "".join(machine.log("callring-vip") for machine in office.machines)
    assert logs.count("Entering MASTER STATE") == 1
    await call.does("BYE")
    await far.hears("BYE")
    office.assert_no_faults()


SCENES = {
    "full-vip-moves": moves,
    "full-vip-two-nodes": two_nodes,
    "full-vip-leftover": leftover,
    "full-vip-conflict": partial(conflict, address=VIRTUAL, prefix_length=32),
    "full-vip-conflict-ipv6": partial(conflict, address="fd00::50", prefix_length=64),
    "full-vip-planned-move": planned_move,
    "full-vip-problems": problems,
    "full-vip-hand-written": hand_written,
}
