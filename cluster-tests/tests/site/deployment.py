"""Tests the files in deploy/: the unit and the rolling restart."""

import asyncio
import json
import os
import re
from pathlib import Path

from agent import Agent
from carrier import EchoCall, TimedCall
from hosts import FAR, HERE, run, spawn, until
from machine import DEPLOY, TOP, Machine, shell
from office import Extension, Office, issue_certificate

LOCAL = '[[sip.listener]]\nlisten = "udp://203.0.113.11:5060"\n'


async def unit(site):
    """The unit is valid, may bind port 443, and reloads without procps."""
    machine = await Machine(1).boot(site)
    for name in "callring.service", "callring-vip.service":
        findings = await machine.run(
            f"systemd-analyze verify --man=no --recursive-errors=no /etc/systemd/system/{name}"
        )
        assert name not in findings, findings
    unit_section = (DEPLOY / "callring.service").read_text().split("[Service]")[0]
    assert "\nStartLimitIntervalSec=0\n" in unit_section
    issue_certificate()
    await machine.run("""echo 1024 > /proc/sys/net/ipv4/ip_unprivileged_port_start
        install -o callring -m 600 fullchain.pem /etc/callring/sip.pem
        install -o callring -m 600 privkey.pem /etc/callring/sip.key""")
    config = '[sip]\ncertificates = ["/etc/callring/sip"]\n'
    config += '[[sip.listener]]\nlisten = "wss://203.0.113.11:443/sip"\n'
    machine.configure(config)
    await machine.run("systemctl start callring")
    await asyncio.open_connection(machine.address, 443)
    machine.configure(config + "[limits]\ncalls = 4321\n")
    await machine.run("systemctl reload callring")

    async def is_reloaded():
        return "4321" in await machine.run("callring config show")

    await until("the node has reloaded", is_reloaded)
    machine.configure(config + "mistake\n")
    code, output = await machine.attempt("systemctl reload callring")
    assert code != 0 and "callring.toml" in await machine.run("callring config show"), output


async def ca_certificates(_):
    """The package and the image install CA certificates. deploy/try-*.sh test the built ones."""
    assert re.search(r"(?m)^Depends:.* ca-certificates", (DEPLOY / "debian/control").read_text())
    assert re.search(r"apt-get install .* ca-certificates", (DEPLOY / "Dockerfile").read_text())


async def start_engine(machine):
    """Runs rtpengine with the command line of docs/media.md."""
    line = re.search(r"(?ms)^rtpengine .*?(?=```)", (TOP / "docs/media.md").read_text())[0]
    line = line.replace("\\", "").replace("10.0.0.5", machine.address)
    as_user = ["setpriv", "--reuid=rtpengine", "--regid=rtpengine", "--keep-groups"]
    spawn("rtpengine", *machine.prefix, *as_user, *line.split())
    await until(
        "rtpengine listens", lambda: ":2224" in run(f"ip netns exec {machine.name} ss -ltn")
    )


async def recordings(site):
    """A node under the unit spools a recording in its state directory, and deletes it."""
    machine, uploads = await Machine(1).boot(site), []

    async def application(reader, writer):
        try:
            head = await reader.readuntil(b"\r\n\r\n")
        except EOFError:  # `callring preflight` only connects
            return
        body = await reader.readexactly(int(re.search(rb"(?i)content-length: (\d+)", head)[1]))
        commands = []
        if head.startswith(b"POST /recordings"):
            uploads.append(body)
        elif json.loads(body)["event"] == "incoming":
            commands = [{"record": {"name": "a", "max_s": 1}}]
        body = json.dumps({"do": commands})
        head = f"HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: {len(body)}\r\n\r\n"
        writer.write((head + body).encode())
        writer.close()

    await asyncio.start_server(application, HERE, 9000)
    await start_engine(machine)
    machine.configure(f"""{LOCAL}[app]\nkind = "menu"
        [app.menu]\nallow_plain = true\nurl = "http://{HERE}:9000/"
        recordings = "http://{HERE}:9000/recordings"
        [[media]]\nng = "{machine.address}:2223"\nng_tcp = "{machine.address}:2224"
        dead_ms = 30000""")
    await machine.apply_tmpfiles()
    preflight = "env CALLRING_STATE=/var/lib/callring setpriv --reuid=callring --regid=callring"
    preflight += " --keep-groups callring preflight --config /etc/callring/callring.toml"
    assert "/var/lib/callring/recordings is writable" in await machine.run(preflight)
    await machine.run("systemctl start callring")
    caller = await Agent("alice", doors=lambda: [machine.address]).listen(FAR)
    caller.new_call = EchoCall
    call = await caller.call("sip:menu@example.com")
    await until("the recording is delivered", lambda: uploads)
    await call.does("BYE")
    spool = machine.files / "lib/callring/recordings"
    await until("the recording is deleted", lambda: not os.listdir(spool))


async def rolling_restart(site):
    """The script keeps calls, and fails if a node is missing or has not restarted."""
    office = await Office().start(site, TimedCall)
    first, second, third = office.machines
    cases = "".join(
        f'{one.name}) exec {" ".join(one.prefix)} sh -c "$2";;\n' for one in office.machines
    )
    Path("ssh").write_text(f'case $1 in\n{cases}esac\necho "unknown host $1" >&2; exit 255')
    script = f"{DEPLOY}/rolling-restart.sh --ssh 'sh ssh'"

    async def fails(options, code, message):
        result = await shell(f"{script} {options}")
        assert result[0] == code and message in result[1], result

    async def incarnations():
        return [member["incarnation"] for member in await first.query("members")]

    phone = await Extension(200).start()
    call = phone.dial_number("+4940123")
    await call.does("INVITE")
    far = await office.carrier.pstn.call_for("+4940123")
    before = await incarnations()
    await fails("--timeout soon", 2, "--timeout must be")
    await fails("sip-1 --timeout 5", 2, "options come before")
    await fails("sip-1 sip-9", 1, "sip-9: no node responds; nothing was restarted")
    await fails("--restart false sip-1 sip-2", 1, 'sip-1: "false" failed')
    assert await incarnations() == before

    code, output = await shell(f"{script} sip-1 sip-2 sip-3")
    assert code == 0, output
    assert all(old != new for old, new in zip(before, await incarnations(), strict=True))
    await far.does("INVITE", "sendonly")
    await call.does("BYE")
    await far.hears("BYE")
    await office.wait_cdrs(1)
    await office.wait_healthy()
    office.assert_no_faults()

    await fails("--timeout 3 --restart true sip-1", 1, "the node has not restarted")
    await third.run("systemctl kill --signal=KILL callring")
    await fails("--timeout 1 sip-1", 1, "not restarted: down or draining: sip-3")
    await office.revive(third)
    await fails("--timeout 3 --restart 'systemctl stop callring' sip-2", 1, "does not respond")
    code, output = await second.attempt("callring-rolling-restart")
    assert code == 1 and "this machine: no node responds" in output, output


async def dns_search(site):
    """Short names of SIP targets resolve through a pod's search list."""
    with open("resolv.conf", "a") as file:
        file.write("search voice.svc.cluster.local svc.cluster.local\noptions ndots:5\n")
    await site.dns(
        f"host-record=pbx.voice.svc.cluster.local,{HERE}",
        "srv-host=_sip._udp.sbc.voice.svc.cluster.local,pbx.voice.svc.cluster.local,5080",
        f"host-record=sip.carrier.example,{HERE}",
        # These would capture an absolute name, and the target of an SRV record.
        f"host-record=sip.other.example,{HERE}",
        "host-record=sip.other.example.svc.cluster.local,192.0.2.66",
        "srv-host=_sip._udp.other.example,sip.other.example,5080",
    )
    targets = ["pbx:5080", "pbx.voice:5080", "sbc", "sbc.voice", "sip.carrier.example:5080"]
    targets += ["sip.other.example.:5080", "other.example."]
    machine = await Machine(1).boot(site)
    routes = "".join(
        f'[[route]]\nmatch = {{ uri = "^sip:{user}@" }}\nto = ["sip:{user}@{target}"]\n'
        for user, target in enumerate([*targets, "unknown"])
    )
    machine.configure(f'{LOCAL}[app]\nkind = "b2bua"\nopen = true\n{routes}')
    await machine.run("systemctl start callring")
    await Agent("far").listen(FAR)
    caller = await Agent("alice", doors=lambda: [machine.address]).listen((HERE, 5100))
    for user in range(len(targets)):
        await caller.call(f"sip:{user}@example.com")
    assert (await caller.dial(f"sip:{len(targets)}@example.com").ask("INVITE")).status == 503


SCENES = {
    "deploy-unit": unit,
    "deploy-ca-certificates": ca_certificates,
    "deploy-recordings": recordings,
    "deploy-rolling-restart": rolling_restart,
    "deploy-dns-search": dns_search,
}
