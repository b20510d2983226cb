"""A campaign of API calls waits for a trunk of 30 channels, on which calls also come in
(docs/queues.md)."""

import asyncio
import os
import re
import sys
from collections import Counter
from functools import partial

from agent import Agent, beside
from apps.stage import ROOT, TOKEN, Server
from hosts import HERE, VIRTUAL, run, secret, until

sys.path.insert(0, str(ROOT / "clients/python"))
from callring import Api

CHANNELS, PACED_CHANNELS = 30, 24
CONVERSATION_S = 1


class Carrier(Agent):
    """It answers each call, and hangs up after a conversation once `hangs_up` is set."""

    def __init__(self):
        super().__init__("carrier", doors=lambda: [VIRTUAL])
        self.numbers, self.up, self.ended = Counter(), set(), []
        self.most, self.hangs_up = 0, asyncio.Event()

    def serve(self, request):
        is_new = request.method == "INVITE" and request["Call-ID"] not in self.calls
        super().serve(request)
        if is_new and request["Call-ID"] in self.calls:
            self.numbers[re.match("sip:([^@]*)", request.uri)[1]] += 1
            self.up.add(request["Call-ID"])
            self.most = max(self.most, len(self.up))
            self.ended.append(beside(self.converse(self.calls[request["Call-ID"]])))

    async def converse(self, call):
        await call.hears("ACK")
        await self.hangs_up.wait()
        await asyncio.sleep(CONVERSATION_S)
        self.up.remove(call.name)
        await call.does("BYE")


async def start(site):
    """Returns the application, and a client that has the URLs of all members."""
    app = Server()
    await asyncio.start_server(app.serve, HERE, 9000, backlog=1024)
    secret("tokens", f"dialler {TOKEN} a call,read")
    secret("secret", TOKEN)
    run("""openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 2 \
        -subj /CN=api -addext subjectAltName=IP:10.9.0.1,IP:10.9.0.2,IP:10.9.0.3 \
        -keyout api.key -out api.pem""")
    tls = 'tls = { cert = "api.pem", key = "api.key" }'
    site.api = f'listen = "0.0.0.0:8444", token_file = "tokens", {tls}'
    site.app = f"""kind = "a", a = {{ url = "http://{HERE}:9000/", allow_plain = true, \
        secret_file = "secret", dial_to = ['^sip:\\d+@{re.escape(HERE)}:5080$'] }}"""
    site.routes = site.registers = False
    site.tables = f'[[peer]]\nname = "carrier"\nsources = ["{HERE}/32"]\nmax_calls = {CHANNELS}'
    nodes = await site.cluster([])

    os.environ["no_proxy"] = "*"
    return app, Api([f"https://{node.address}:8444" for node in nodes], TOKEN, ca="api.pem")


async def call_in(customer, is_over):
    """Makes one call after the other. Each must be answered."""
    while not is_over.is_set():
        call = await customer.call(f"sip:a@{VIRTUAL}")
        await asyncio.sleep(0.3)
        await call.does("BYE")


async def campaign(site, size, kills):
    app, api = await start(site)
    carrier = await Carrier().listen((HERE, 5080))

    async def request(number):
        return await asyncio.to_thread(api.start_call, f"sip:{number}@{HERE}:5080")

    # No call ends yet, so all but the first must wait.
    keys = [await request(number) for number in range(size * 3 // 4)]
    await until("the channels are in use", lambda: len(carrier.up) == PACED_CHANNELS)

    is_over, customers = asyncio.Event(), []
    for port in 6000, 6001:
        customer = await Agent("customer", doors=lambda: [VIRTUAL]).listen((HERE, port))
        customers.append(beside(call_in(customer, is_over)))

    cancelled = await request(size)
    for key in keys[-1], cancelled:
        assert (await asyncio.to_thread(api.get_call, key))["status"] == "queued"
    await asyncio.to_thread(api.cancel_call, cancelled)
    assert carrier.most <= PACED_CHANNELS and max(map(int, carrier.numbers)) < PACED_CHANNELS

    carrier.hangs_up.set()
    await until("waiting calls start", lambda: len(carrier.numbers) > PACED_CHANNELS + 2)
    if kills:
        site.holder.kill()
        site.move_to(site.living()[0])
    keys += [await request(number) for number in range(len(keys), size)]

    await until("each number is called", lambda: len(carrier.numbers) >= size, 3 * 60)
    is_over.set()
    await asyncio.gather(*customers, *carrier.ended)
    await site.rest()
    assert carrier.numbers == Counter(map(str, range(size))), carrier.numbers
    assert carrier.most <= CHANNELS - len(customers), carrier.most
    answers = {(event["call"], event["n"]) for event in app.had(event="answered")}
    assert sorted(key for key, _ in answers) == sorted(keys)
    assert not [event for event in app.had(event="failed") if event["call"] != cancelled]


SCENES = {
    "campaign-failover": partial(campaign, size=60, kills=True),
    "full-campaign-steady": partial(campaign, size=200, kills=False),
    "full-campaign-failover": partial(campaign, size=200, kills=True),
}
