"""Monitors the example site with Prometheus, and tests the alert rules with promtool."""

import itertools
import json
import re
import socket
from pathlib import Path
from urllib.parse import urlencode

from carrier import EchoCall
from deployment import start_engine
from hosts import PASSWORD, run, spawn, until
from machine import DEPLOY, TOP
from office import VIP, Extension, Office, guide

TOKEN = "0123456789abcdef"
ALERTS = DEPLOY / "monitoring/alerts.yaml"


async def alert_rules(_):
    def firing(at, name, **labels):
        selector = ",".join(f'{key}="{value}"' for key, value in labels.items())
        query = f'count(ALERTS{{alertname="Callring{name}",alertstate="firing",{selector}}})'
        return {"expr": query, "eval_time": at, "exp_samples": [{"labels": "{}", "value": 1}]}

    def silent(at, name, **labels):
        return {**firing(at, name, **labels), "exp_samples": []}

    def problem(name, severity):
        return f'callring_problem{{job="j",problem="{name}",subject="s",severity="{severity}"}}'

    series = {
        'up{job="j",instance="dead"}': "1x5 0x120 1x10",
        'callring_uptime_seconds{job="j",instance="dead"}': "1x5 stale _x120 1x10",
        'up{job="other",instance="foreign"}': "0x130",
        'up{job="k",instance="never"}': "0x130",
        'callring_uptime_seconds{job="k",instance="alive"}': "1x130",
        problem("address_unassigned", "critical"): "1x10",
        problem("trunk_unregistered", "degraded"): "1x10",
        problem("member_down", "degraded"): "1x10",
        problem("restart_pending", "info"): "1x1500",
    }
    test = {
        "interval": "1m",
        "input_series": [{"series": name, "values": values} for name, values in series.items()],
        "promql_expr_test": [
            firing("10m", "NodeDown", instance="dead"),
            firing("2h", "NodeDown", instance="dead"),
            silent("130m", "NodeDown", instance="dead"),
            firing("10m", "NodeDown", instance="never"),
            silent("10m", "NodeDown", instance="foreign"),
            firing("5m", "Critical", problem="address_unassigned"),
            firing("5m", "Degraded", problem="trunk_unregistered"),
            silent("5m", "Degraded", problem="member_down"),
            silent("23h", "RestartPending"),
            firing("1450m", "RestartPending"),
        ],
    }
    Path("test.yml").write_text(json.dumps({"rule_files": [str(ALERTS)], "tests": [test]}))
    run("promtool test rules test.yml >&2")

    # The manual and the rules name the same problems as the code.
    sources = [TOP / "src/admin/diagnosis.rs", *(TOP / "src/admin/diagnosis").iterdir()]
    code = "".join(one.read_text().split("#[cfg(test)]")[0] for one in sources)
    call = r"(?:report\.\w+\(\s*(?:verdict\S*,\s*)?|Some\(\(\s*)"
    problems = set(re.findall(call + r'"([a-z_]+)",', code))
    manual = (TOP / "docs/monitoring.md").read_text().split("### Problems")[1].split("###")[0]
    listed = set(re.findall(r"`(\w+)`", manual[manual.index("| Area") :])) - {"problem"}
    assert problems == listed, problems ^ listed
    for names in re.findall(r'problem[!=]~?"([^"]*)"', ALERTS.read_text()):
        assert set(names.split("|")) <= problems, names


async def add_relay(office):
    """Follows the section "Phones behind NAT", with the engine on the last machine."""
    engine = office.machines[-1]
    await start_engine(engine)
    section = (TOP / "docs/example-site.md").read_text().split("## Phones behind NAT")[1]
    table = re.search(r"(?s)```toml\n(.*?)```", section)[1].replace("10.0.0.5", engine.address)
    Path("media.toml").write_text(f"{table}dead_ms = 30000\n")
    for machine in office.machines:
        await machine.run("""cat media.toml >> /etc/callring/callring.toml
            sed -i '/^\\[\\[route/a media = "relay"' /etc/callring/callring.toml""")
    return engine


async def expect_audio(call, far, engine):
    """Sends RTP to the address in the phone's SDP until the carrier's side receives it."""
    assert f"c=IN IP4 {engine.address}" in call.told, call.told
    target, before = (engine.address, int(re.search(r"m=audio (\d+)", call.told)[1])), far.packets

    def has_arrived():
        sender.sendto(
            b"\x80\x00" + next(numbers).to_bytes(2) + bytes(4) + b"near" + bytes(160), target
        )
        return far.packets > before

    numbers = itertools.count(before * 100 % 30_000)
    with socket.socket(type=socket.SOCK_DGRAM) as sender:
        await until("the relay forwards RTP", has_arrived)


async def monitoring(site):
    """Uses Prometheus, logrotate, the store and a relay together."""
    office = await Office().start(site, EchoCall)
    first, second, _ = office.machines
    (recipe,) = guide("Prometheus")
    for machine in office.machines:
        await machine.run(f"TOKEN={TOKEN} CLUSTER_IP={machine.cluster_ip}\n{recipe}")
    await first.run("callring reload --all")
    status = await first.query("status")
    assert status["verdict"] == "ok" and "sip-3: a restart is needed" in str(status), status
    engine = await add_relay(office)
    for machine in office.machines:
        await machine.run("systemctl restart callring")
    await office.wait_healthy()
    holder = await office.holder()
    assert (await first.query("status"))["virtual_ips"] == {VIP: [holder.name]}

    manual = re.search(r"(?s)```yaml\n(.*?)```", (TOP / "docs/monitoring.md").read_text())[1]
    config = "global: { scrape_interval: 1s, evaluation_interval: 1s }\n" + manual
    Path("prometheus.yml").write_text(config.replace("/etc/prometheus/", ""))
    run(f"echo {TOKEN} > callring.token; cp pki/ca.pem callring-ca.pem")
    run(f"cp {ALERTS} callring-alerts.yaml")
    spawn(
        "prometheus",
        *first.prefix,
        "prometheus",
        "--config.file=prometheus.yml",
        "--storage.tsdb.path=data",
    )

    async def series(query):
        url = f"http://127.0.0.1:9090/api/v1/query?{urlencode({'query': query})}"
        code, output = await first.attempt(f"curl -fs '{url}'")
        return code == 0 and json.loads(output)["data"]["result"]

    async def expect(query):
        return await until(query, lambda: series(query), every=0.5)

    await expect("count(callring_verdict == 0) == 3")
    phone = await Extension(201).start()
    assert (await phone.dial_number("202").ask("INVITE")).status == 480
    call = phone.dial_number("+4940123")
    await call.does("INVITE")
    far = await office.carrier.pstn.call_for("+4940123")
    await expect_audio(call, far, engine)
    for panel in json.loads((DEPLOY / "monitoring/grafana.json").read_text())["panels"][15:]:
        if panel["title"] != "Problems":
            for target in panel["targets"]:
                query = target["expr"].replace("$job", "callring")
                await expect(query.replace("$__rate_interval", "1m"))

    async def is_registration(state):
        return (await first.query("peers"))[0]["registration"] == state

    async def install_password(machines, password):
        for machine in machines:
            await machine.run(f"echo {password} > /etc/callring/carrier")
        await first.run("callring reload --all")

    await install_password([second], "wrong")
    await expect('ALERTS{alertname="CallringDegraded",problem="password_differs"}')
    await install_password(office.machines, PASSWORD)
    assert "is registering" in await second.run("callring peers register carrier")
    assert (await second.attempt("callring peers register phones"))[0] == 1
    await until("the trunk is registered", lambda: is_registration("registered"))
    await office.wait_healthy()

    await office.kill(holder := await office.holder(), power_cut=False)
    await office.revive(holder)
    await call.does("INVITE")
    await expect_audio(call, far, engine)

    # An unfinished edit is reported by a reload, and is not read by logrotate.
    await second.run("echo mistake >> /etc/callring/callring.toml")
    await second.run("logrotate --force --state /var/lib/rotated /etc/logrotate.d/callring")
    assert "reload failed" not in second.log()
    code, output = await first.attempt("callring reload --all")
    assert code == 1 and "sip-2 keeps its configuration" in output, output
    await call.does("BYE")
    await until("the call has a CDR", lambda: call.name in office.cdrs(), every=0.5)

    for machine in office.machines:
        await machine.run("systemctl stop callring-vip")
    await expect('ALERTS{alertname="CallringCritical",problem="address_unassigned"}')


SCENES = {"site-alert-rules": alert_rules, "site-monitoring": monitoring}
