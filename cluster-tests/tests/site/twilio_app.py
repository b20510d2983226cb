"""An application that is written with Twilio's Python SDK, and the cluster that serves it."""

import asyncio
import http.client
import importlib
import inspect
import json
import os
import re
import ssl
import sys
import time
from base64 import b64encode
from pathlib import Path
from types import SimpleNamespace
from urllib.parse import parse_qsl

from agent import beside
from hosts import HERE, PASSWORD, VIRTUAL, certificate, secret, until
from studio import Studio, sound

ACCOUNT, BASE, API = "AC" + "1" * 32, f"http://{HERE}:9000", "https://d0.example.com:8444"
ROOT = f"/2010-04-01/Accounts/{ACCOUNT}"
KEY = "a-key-that-only-reads"
CALL_KEY = "a-key-that-calls-and-signals"
SIGNAL_KEY = "a-key-that-only-signals"
TRUNK = (HERE, 5070)
DIAL_TO = (f"^sip:5[0-8][0-9]*@{HERE}:5070$", "^registered:")


def sdk(site, module):
    directory = str(site.libraries / "twilio")
    sys.path += [directory] * (directory not in sys.path)
    return importlib.import_module(f"twilio.{module}")


def say(hz, seconds=1):
    return f"<Say>{hz} {seconds}</Say>"


def basic(password=PASSWORD, account=ACCOUNT):
    return {"Authorization": "Basic " + b64encode(f"{account}:{password}".encode()).decode()}


async def request(method, path, fields=None, body=None, tls=ssl.TLSVersion.TLSv1_3):
    """Sends a request to the API listener without the SDK."""

    def send():
        context = ssl.create_default_context(cafile="api.pem")
        context.maximum_version = tls
        connection = http.client.HTTPSConnection(API.removeprefix("https://"), context=context)
        connection.request(method, path, body, fields or {})
        response = connection.getresponse()
        response.body = response.read()
        return response

    return await asyncio.to_thread(send)


class Application:
    """`pages` has the verbs of each path, or a function of the form. That may also return a status,
    header fields and a body. The speech of "800 2" is 800 Hz for two seconds."""

    synthesiser = f"{BASE}/speech"

    def __init__(self, site, token=PASSWORD):
        self.site, self.pages, self.requests = site, {}, []
        self.validator = token and sdk(site, "request_validator").RequestValidator(token)
        self.server = beside(asyncio.start_server(self.serve, HERE, 9000))
        self.client = self.connect(ACCOUNT, PASSWORD)

    def connect(self, user, password):
        client = sdk(self.site, "rest").Client(user, password, ACCOUNT)
        client.api.base_url = API
        return client

    async def open(self, settings="", storage="storage", dial_to=DIAL_TO):
        site = self.site
        certificate("api", "d0.example.com")
        tokens = f"reader {KEY} menu read\ndashboard {SIGNAL_KEY} menu signal\n"
        secret("tokens", f"{tokens}crm {CALL_KEY} menu call,signal")
        os.environ.update(REQUESTS_CA_BUNDLE="api.pem", no_proxy="*")
        Path("storage").mkdir()
        tls = 'tls = { cert = "api.pem", key = "api.key" }'
        site.api = f'listen = "0.0.0.0:8444", token_file = "tokens", {tls}'
        site.route_list = (
            '{ match = { uri = "^sip:[+]1(5[0-9]+)@" }, app = "b2bua", '
            f'to = ["sip:$1@{HERE}:5070"] }}, {{ app = "menu" }}'
        )
        table = (
            f'twiml_url = "{BASE}/voice", status_callback = "{BASE}/status", allow_plain = true, '
            f'account_sid = "{ACCOUNT}", public_url = "{API}", storage = "{storage}", '
            f'tts_url = "{self.synthesiser}", hold = "hold.wav", '
            f"dial_to = {json.dumps(dial_to)}{settings}"
        )
        self.studio = await Studio(site).open(table, {"hold": (300, 5)})
        self.trunk = await self.studio.phone(TRUNK, hz=600)
        return self

    async def call(self, verbs=None, hz=400):
        if verbs is not None:
            self.pages["/voice"] = verbs
        return await (await self.studio.phone(hz=hz)).call(f"sip:+4930123@{VIRTUAL}")

    async def respond(self, head, body):
        method, target, _ = head.split(maxsplit=2)
        fields = {name.lower(): value for name, value in re.findall(r"\n([^:]+): (.*)\r", head)}
        path, _, query = target.partition("?")
        if path == "/speech":
            sound("speech.wav", *map(int, json.loads(body)["text"].split()))
            return 200, {}, Path("speech.wav").read_bytes()
        posted = dict(parse_qsl(body.decode(), keep_blank_values=True))
        signature = fields.get("x-twilio-signature", "")
        is_valid = not self.validator or self.validator.validate(BASE + target, posted, signature)
        form = {**dict(parse_qsl(query)), **posted}
        received = SimpleNamespace(path=path, method=method, form=form, fields=fields)
        received.is_valid = is_valid or path.endswith(".wav") or path.startswith(ROOT)
        received.at = time.monotonic()
        self.requests.append(received)
        page = self.pages.get(path, "")
        page = page(form) if callable(page) else page
        page = await page if inspect.isawaitable(page) else page
        if isinstance(page, tuple):
            return page
        text = f"<Response>{page}</Response>" if isinstance(page, str) else str(page)
        return 200, {"Content-Type": "text/xml"}, text.encode()

    async def serve(self, reader, writer):
        try:
            while True:
                head = (await reader.readuntil(b"\r\n\r\n")).decode()
                length = sum(map(int, re.findall(r"(?i)content-length: (\d+)", head)))
                status, fields, body = await self.respond(head, await reader.readexactly(length))
                fields = {**fields, "Content-Length": len(body)}
                lines = "".join(f"{name}: {value}\r\n" for name, value in fields.items())
                writer.write(f"HTTP/1.1 {status} So\r\n{lines}\r\n".encode() + body)
        except (OSError, EOFError, asyncio.CancelledError):
            writer.close()

    def sent(self, path, **values):
        assert all(one.is_valid for one in self.requests), self.requests
        return [
            one for one in self.requests if one.path == path and values.items() <= one.form.items()
        ]

    async def gets(self, path, count=1, **values):
        """Waits for that many requests with these parameters, and returns the last one's form."""
        try:
            await until("", lambda: len(self.sent(path, **values)) >= count)
        except AssertionError:
            raise AssertionError(f"expected {path} {values}: {self.requests[-4:]}") from None
        return self.sent(path, **values)[-1].form

    async def rest(self, function, **arguments):
        """Calls the SDK. An error is its status and its code."""
        errors = sdk(self.site, "base.exceptions")
        try:
            return await asyncio.to_thread(function, **arguments)
        except errors.TwilioRestException as error:
            return error.status, error.code
        except errors.TwilioException as error:  # The SDK's lists raise this.
            return error.args[1].status_code, json.loads(error.args[1].text)["code"]

    async def kill_owner(self, sid):
        """Kills the owner of a call once that is safe, and starts it again."""
        site = self.site
        for node in site.living():
            await until("the call has a replica", lambda node=node: node.command("safe-to-stop"))
        (name,) = (one["owner"] for one in await node.rows("calls") if one["key"] == sid[2:])
        (owner,) = (one for one in site.nodes if one.name == name)
        self.studio.kill(owner)

        async def has_moved():
            rows = await site.living()[0].rows("calls") or []
            return any(one["key"] == sid[2:] and one["owner"] != name for one in rows)

        await until("the call has another owner", has_moved)
        owner.start()
        await site.meet()
