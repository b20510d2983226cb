"""What these scenes are made of: members, callers, programs, and an application by script."""

import asyncio
import json
import re
import secrets
import socket
import sys
import time
from pathlib import Path

from agent import Agent
from hosts import PATIENCE, Node, run, secret, spawn, until, written

ROOT = Path(__file__).parents[4]
SECRET, TOKEN = "the-first-secret", "all+rights/0123456789"
URL = 'url = "http://127.0.0.1:9000/"\nsecret_file = "secret"\n'
ANSWER = {"do": [{"answer": {}}]}
PATHS = json.loads((ROOT / "docs/api/openapi.json").read_text())["paths"]


async def head(reader):
    first, *lines = (await reader.readuntil(b"\r\n\r\n")).decode().strip().split("\r\n")
    return first.split(), {name.lower(): value for name, value in (line.split(": ", 1) for line in lines)}


class Member(Node):
    def __init__(self, site, number, config):
        self.ip, self.tls = f"127.0.0.{number}", None
        self.api, self.workers = self.ip, f"ws://{self.ip}:8443/v1/workers/a"
        super().__init__(site, f"n{number}", config)

    async def command(self, *words):
        return await super().command(*words, "--admin", f"http://{self.ip}:8060")

    async def count(self, name, label=""):
        reader, writer = await asyncio.open_connection(self.ip, 8060)
        writer.write(b"GET /metrics HTTP/1.0\r\nHost: localhost\r\n\r\n")
        text = (await reader.read()).decode()
        writer.close()
        return sum(map(float, re.findall(rf"(?m)^callring_{name}\b.*{label}.* (\S+)$", text)))

    async def has(self, name, least, label=""):
        async def is_so():
            return await self.count(name, label) >= least

        await until(f"{name} {label} is {least}", is_so)

    async def open(self, method, path, body="", token=TOKEN, fields=()):
        """A request to the API, whose status has to be one that its document names."""
        reader, writer = await asyncio.open_connection(self.api, 8443, ssl=self.tls)
        lines = [f"{method} {path} HTTP/1.1", "Host: localhost", f"Content-Length: {len(body)}", *fields]
        writer.write("\r\n".join(lines + [f"Authorization: Bearer {token}"] * bool(token) + ["", body]).encode())
        (_, status, *_), said = await head(reader)
        [item] = (item for name, item in PATHS.items() if re.match(re.sub("{.*}", "[^/]*", name) + r"(\?|$)", path))
        assert status in item[method.lower()]["responses"], (path, status)
        return int(status), said, reader, writer

    async def post(self, path, body, key=None, token=TOKEN, fields=()):
        fields = [*fields] + [f"Idempotency-Key: {key}"] * bool(key)
        status, said, reader, writer = await self.open("POST", path, json.dumps(body), token, fields)
        answer = json.loads(await reader.readexactly(int(said["content-length"])))
        writer.close()
        return status, answer["call" if status == 202 else "error"]


async def start(site, count, tables, api='listen = "{ip}:8443", token_file = "tokens"'):
    """Members whose application `a` has `tables`, and a phone that speaks to any that lives. Other
    applications are called by their names."""
    secret("secret", SECRET)
    secret("tokens", f"all {TOKEN} a work,call,signal,read\nreader r{TOKEN} a read\nother b{TOKEN} b work,call,signal,read")
    names = ["answer", *re.findall(r"\[app\.(\w+)]", tables)]
    routes = ", ".join(f'{{ match = {{ uri = "^sip:{name}@" }}, app = "{name}" }}' for name in names)
    seeds = [f"127.0.0.{number + 1}:7060" for number in range(count)]
    run(f"{site.binary} pki init --dir pki --cluster site")
    for number in range(1, count + 1):
        run(f"{site.binary} pki issue --dir pki --name n{number}")
        ip = f"127.0.0.{number}"
        Member(site, number, f"""
            node = {{ name = "n{number}", shards = 1 }}
            {f'cluster = {{ seeds = {seeds}, pki = "pki" }}' * (count > 1)}
            sip.listener = [{{ listen = "udp://{ip}:5060" }}]
            admin.listen = "{ip}:8060"
            replication.silence_ms = 1000  # on a busy machine members that only wait for a core are no partition
            api = {{ {api.format(ip=ip)} }}
            peer = [{{ name = "phones", sources = ["127.0.0.100/32"] }}]
            route = [{routes}]
            [app]
            kind = "a"
            [app.a]
            {tables}""")
    await site.meet()
    phone = await Phone("me", doors=lambda: [node.ip for node in site.living()]).listen(("127.0.0.100", 5060))
    phone.socket.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1 << 22)
    return phone, *site.nodes


class Phone(Agent):
    rings = 0

    def datagram_received(self, data, source):
        self.rings += data.startswith(b"SIP/2.0 180")
        super().datagram_received(data, source)


def uri(user="a"):
    return f"sip:{user}@127.0.0.1"


async def press(call, key):
    call.number += 1
    branch = "z9hG4bK" + secrets.token_hex(8)
    request = call.write("INFO", branch, body=f"Signal={key}\r\nDuration=100\r\n").replace(b"/sdp", b"/dtmf-relay")
    final = await call.agent.transact((branch, "INFO"), request, call)
    assert final.status == 200, final.head


def program(file, *words):
    """One of this folder's, or of the project's."""
    path = ROOT / file if "/" in file else Path(__file__).with_name(file)
    by = [sys.executable, "-B"] if file.endswith(".py") else ["node"]
    return spawn("program", *by, path, *map(str, words), PYTHONPATH=ROOT / "clients/python")


def kill(process):
    process.kill()
    process.wait()


async def listens(port):
    def is_open():
        with socket.socket() as knock:
            return knock.connect_ex(("127.0.0.1", port)) == 0

    await until(f"somebody listens at {port}", is_open)


async def all_told(pressed):
    """keys.py or keys.js have had exactly these keys of each Call-ID, in events without a gap."""
    def ends():
        states = [json.loads(line) for line in re.findall(r'(?m)^{"name.*}$', written("program"))]
        return states if pressed.keys() <= {state["name"] for state in states} else None

    states = await until("all calls are over", ends)
    for state in states:
        keys = pressed[state["name"]]
        assert (state["keys"], state["n"]) == (keys, list(range(1, len(keys) + 4))), (keys, state)
    return states


class Server:
    """An application by script. `step` gives an answer, or a status with header fields, or a future of either."""

    def __init__(self, step=lambda event: ANSWER if event["event"] == "incoming" else {}):
        self.step, self.events, self.connections = step, [], 0

    async def listen(self, port=9000, tls=None):
        self.socket = await asyncio.start_server(self.serve, "127.0.0.1", port, ssl=tls, backlog=1024)
        return self

    async def serve(self, reader, writer):
        self.connections += 1
        try:
            while True:
                _, fields = await head(reader)
                raw = await reader.readexactly(int(fields["content-length"]))
                self.events.append({**json.loads(raw), "fields": fields, "raw": raw, "at": time.monotonic()})
                answer = self.step(self.events[-1])
                answer = await answer if hasattr(answer, "__await__") else answer
                status, body = (answer, "") if isinstance(answer, str) else ("200 OK", json.dumps(answer))
                writer.write(f"HTTP/1.1 {status}\r\nContent-Length: {len(body)}\r\n\r\n{body}".encode())
        except (OSError, EOFError, asyncio.CancelledError):
            writer.close()

    def had(self, **fields):
        return [event for event in self.events if all(event.get(name) == fields[name] for name in fields)]

    async def hears(self, **fields):
        return (await until(f"an event with {fields}", lambda: self.had(**fields)))[-1]


def soon(work):
    return asyncio.wait_for(work, PATIENCE)
