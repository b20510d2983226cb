"""`callring status`, `callring why` and the CDR name the real cause of a failure."""

import json
import signal
from pathlib import Path

from agent import Agent
from hosts import FAR, HERE, VIRTUAL, run, secret, until, written


async def status(site):
    n1, n2, _ = await site.cluster(["alice"])

    async def expect(verdict, advice=""):
        async def is_reported():
            report = await n2.rows("status")
            return report and report["verdict"] == verdict and advice in json.dumps(report)

        await until(f"the status is {verdict}: {advice}", is_reported)

    config = Path("n1.toml")
    valid = config.read_text()
    config.write_text(valid + "\nmistake")
    n1.process.send_signal(signal.SIGHUP)
    await expect("degraded", "n1 could not reload its configuration")
    config.write_text(valid)
    n1.process.send_signal(signal.SIGHUP)
    await expect("ok")
    run(f"ip -n n1 address del {VIRTUAL}/32 dev eth0")
    await expect("critical", f"has the SIP address {VIRTUAL}")
    run(f"ip -n n1 address add {VIRTUAL}/32 dev eth0")
    await expect("ok")


async def calls(site):
    address = f"{FAR[0]}:{FAR[1]}"
    secret("password", "wrong")
    site.tables = f"""cdr.file = "cdr.jsonl"\n[[peer]]\nname = "carrier"\nsources = "{HERE}"
        address = "{address}"\nlogin = "account"\npassword_file = "password"\n"""
    site.route_list = f"""{{ match.uri = "typo", to = "sip:a@typo.example.net" }},
        {{ to = "sip:far@carrier.example.net:{FAR[1]}" }}"""
    site.records.append(f"host-record=carrier.example.net,{HERE}")
    [node] = await site.cluster(["alice"], ["member"])
    phone = await Agent("alice", doors=lambda: [VIRTUAL]).listen((HERE, 5100))
    carrier = await Agent("far", doors=phone.doors).listen(FAR)

    async def expect(user, response, reason, destination, cause):
        carrier.objection = lambda request: request.method == "INVITE" and response
        call = phone.dial(f"sip:{user}@example.com")
        await call.ask("INVITE")

        def own_cdr():
            cdrs = map(json.loads, Path("cdr.jsonl").read_text().split("\n")[:-1])
            return next((one for one in cdrs if one["call_id"] == call.name), None)

        async def explanation():
            text = " ".join((await node.command("why", cdr["id"])).split())
            return "ended the call" in text and text

        cdr = await until("the call has a CDR", own_cdr)
        assert (cdr["reason"], cdr["destination"]) == (reason, destination), cdr
        text = await until("`why` has the end of the call", explanation)
        assert cause in text and "responded with 500" not in text, text
        return cdr["id"]

    key = await expect("typo", None, "unreachable", None, "cannot resolve sip:a@typo.example.net")
    await until("the cause is logged with the key", lambda: f"ends key={key}" in written("n1"))
    challenge = (401, ['WWW-Authenticate: Digest realm="r", nonce="n"'])
    await expect("far", challenge, "peer_auth_failed", address, "credentials")
    await expect("far", (403, ['Reason: Q.850;text="No credit"']), "rejected", address, "No credit")
    await expect("far", (503, ["Retry-After: 300"]), "rejected", address, "responded with 503")
    await expect("far", None, "unreachable", None, "during the Retry-After")


SCENES = {"diagnosis-calls": calls, "diagnosis-status": status}
