"""Each dependency of a node refuses, hangs, is slow and recovers (docs/api.md).

In every state, a new call that does not use it is answered and gets a prompt, and an established
call keeps running.
"""

import asyncio
import itertools
import json
import os
import re
import socket
import ssl
from functools import partial
from pathlib import Path

from hosts import HERE, VIRTUAL, certificate, configuration, run, secret, until
from outages import Cluster, redis_server
from studio import Studio, sound
from twilio_app import ROOT, basic

HOST = "app.example.com"
PORTS = {"application": 9000, "speech": 9001, "bucket": 9002, "webhook": 9003}
# Each is a part of the line with which `callring status` names a dependency.
NAMES = {
    "directory": "shared",
    "bucket": f"{HERE}:{PORTS['bucket']}",
    "speech": f"{HERE}:{PORTS['speech']}",
    "webhook": f"{HERE}:{PORTS['webhook']}",
    "dns": f"DNS has not answered for {HOST}",
    "disk": "the store of n1",
}
SLOW_S = 0.9
# More requests than the node has threads for blocking work.
ABANDONED_REQUESTS = 600
PAUSE = '<Pause length="600"/>'
NUMBERS = itertools.count()


def has_fault(dependency, fault):
    return Path(f"{dependency}.{fault}").exists()


async def refuses(dependency):
    """Delays a request, and returns whether it fails."""
    while has_fault(dependency, "hanging"):
        await asyncio.sleep(0.05)
    await asyncio.sleep(SLOW_S * has_fault(dependency, "slow"))
    return has_fault(dependency, "refusing")


class NameServer(asyncio.DatagramProtocol):
    """Gives every name the address of this host."""

    def connection_made(self, transport):
        self.transport, self.tasks = transport, []

    def datagram_received(self, query, source):
        self.tasks.append(asyncio.ensure_future(self.respond(query, source)))

    async def respond(self, query, source):
        question = query[12 : query.index(b"\0", 12) + 5]
        is_ipv4 = question[-4:-2] == b"\0\1"
        has_failed = await refuses("dns") or (is_ipv4 and has_fault("dns", "refusing-ipv4"))
        has_answer = is_ipv4 and not has_failed
        header = query[:2] + bytes([0x81, 0x82 if has_failed else 0x80, 0, 1, 0, has_answer])
        answer = b"\xc0\x0c\0\1\0\1\0\0\1\x2c\0\4" + socket.inet_aton(HERE)
        self.transport.sendto(header + bytes(4) + question + answer * has_answer, source)


class Servers:
    """The HTTP servers. Each closes its connections, so that every request needs DNS."""

    def __init__(self):
        self.callbacks = self.documents = 0
        # The dependencies that refuse their next request, and no other.
        self.busy = set()

    async def start(self):
        sound("prompt.wav", 800, 1)
        for name, port in PORTS.items():
            await asyncio.start_server(partial(self.serve, name), HERE, port, backlog=1024)

    async def serve(self, name, reader, writer):
        try:
            head = (await reader.readuntil(b"\r\n\r\n")).decode()
            length = sum(map(int, re.findall(r"(?i)content-length: (\d+)", head)))
            body = (await reader.readexactly(length)).decode()
            if await refuses(name) or name in self.busy:
                self.busy.discard(name)
                status, fields, content = 503, "", b""
            else:
                status, fields, content = self.respond(name, head, body)
            fields += f"Connection: close\r\nContent-Length: {len(content)}\r\n"
            writer.write(f"HTTP/1.1 {status} So\r\n{fields}\r\n".encode() + content)
        except (OSError, EOFError, asyncio.CancelledError):
            pass
        writer.close()

    def respond(self, name, head, body):
        if name == "bucket" and "list-type" in head:
            return 200, "", b"<ListBucketResult></ListBucketResult>"
        if name == "bucket" and head.startswith("GET"):
            return 404, "", b"<Error><Code>NoSuchKey</Code></Error>"
        if name == "speech" or head.startswith("GET /prompt"):
            return 200, "", Path("prompt.wav").read_bytes()
        if name != "application":
            self.callbacks += name == "webhook"
            return 200, "", b""

        # Each prompt is new, so that it is loaded and converted.
        if "says" in body:
            verbs = f'<Say loop="0">{next(NUMBERS)}</Say>'
        elif "loops" in body:
            self.documents += 1
            verbs = "<Play>/prompt.wav</Play><Redirect>/</Redirect>"
        else:
            verbs = f'<Play loop="0">/prompt.wav?{next(NUMBERS)}</Play>'
        return 200, "Content-Type: text/xml\r\n", f"<Response>{verbs}{PAUSE}</Response>".encode()


class Table:
    """One node. `menu` needs only its document server, and each other application has one
    dependency more."""

    ACCOUNTS = {"directory": "AC" + "2" * 32, "bucket": "AC" + "3" * 32}

    async def open(self, site):
        self.servers = Servers()
        await self.servers.start()
        loop = asyncio.get_running_loop()
        site.dns = lambda *_: loop.create_datagram_endpoint(NameServer, local_addr=(HERE, 53))
        run(f"cc -shared -fPIC -o slow_files.so {Path(__file__).with_name('slow_files.c')}")
        site.under = "env", f"LD_PRELOAD={Path('slow_files.so').absolute()}"

        os.mkdir("shared")
        secret("s3.key", "id secret")
        secret("tokens", "reader a-key-that-only-reads menu read")
        certificate("api", "d0.example.com")
        tls = 'tls = { cert = "api.pem", key = "api.key" }'
        site.api = f'listen = "0.0.0.0:8444", token_file = "tokens", {tls}'
        site.tables += '[replication]\ndisk = "NODE.store"\nack = "disk"\n'

        common = f'twiml_url = "http://{HOST}:{PORTS["application"]}/", allow_plain = true'
        public = 'public_url = "https://d0.example.com:8444"'
        apps = {
            "directory": f'storage = "shared", {public}',
            "bucket": f'storage = "http://{NAMES["bucket"]}/b", storage_key_file = "s3.key"',
            "speech": f'tts_url = "http://{NAMES["speech"]}/"',
            "webhook": f'status_callback = "http://{NAMES["webhook"]}/"',
        }
        apps["bucket"] += f", {public}"
        for name, account in self.ACCOUNTS.items():
            apps[name] += f', account_sid = "{account}", secret_file = "secret"'
        routes = [f'{{ match = {{ uri = "^sip:{name}" }}, app = "{name}" }}' for name in apps]
        site.route_list = ", ".join([*routes, '{ app = "menu" }'])

        def with_apps(site, *arguments):
            site.app += "".join(f", {name} = {{ {common}, {own} }}" for name, own in apps.items())
            return configuration(site, *arguments)

        site.configuration, site.cluster = with_apps, partial(site.cluster, roles=("member",))
        self.studio = await Studio(site).open(common, {})
        (self.node,) = site.nodes
        return self

    async def call(self, user):
        return await (await self.studio.phone()).call(f"sip:{user}@{VIRTUAL}")

    async def call_gets_a_prompt(self, user):
        call = await self.call(user)
        await call.gets(800)
        await call.end()

    async def request(self, dependency):
        """Requests a resource that the storage lacks, and returns the connection."""
        context = ssl.create_default_context(cafile="api.pem")
        options = {"ssl": context, "server_hostname": "d0.example.com"}
        reader, writer = await asyncio.open_connection(VIRTUAL, 8444, **options)
        account = self.ACCOUNTS[dependency]
        path = f"{ROOT.rpartition('/')[0]}/{account}/Transcriptions/TR{'0' * 32}.json"
        login = basic(account=account)["Authorization"]
        head = f"GET {path} HTTP/1.1\r\nHost: d0.example.com\r\nAuthorization: {login}\r\n\r\n"
        writer.write(head.encode())
        return reader, writer

    async def rest_status(self, dependency):
        reader, writer = await self.request(dependency)
        status = int((await reader.readline()).split()[1])
        writer.close()
        return status

    async def abandon_requests(self, dependency):
        async def abandon():
            _, writer = await self.request(dependency)
            await asyncio.sleep(0.05)
            writer.close()

        for _ in range(ABANDONED_REQUESTS // 10):
            await asyncio.gather(*(abandon() for _ in range(10)))

    async def fails(self, dependency):
        """Uses a dependency that refuses or hangs."""
        if dependency in self.ACCOUNTS:
            assert await self.rest_status(dependency) == 503
        elif dependency in ("speech", "webhook"):
            call = await self.call(f"{dependency}-says" if dependency == "speech" else dependency)
            if dependency == "speech":
                await until("the prompt fails", partial(self.is_named, dependency), every=0.5)
            await call.end()

    async def works(self, dependency):
        if dependency in self.ACCOUNTS:
            assert await self.rest_status(dependency) == 404
        elif dependency == "speech":
            await self.call_gets_a_prompt("speech-says")
        elif dependency == "webhook":
            before = self.servers.callbacks
            await self.call_gets_a_prompt("webhook")
            await until("the callback arrives", lambda: self.servers.callbacks > before)

    async def is_named(self, dependency):
        words = *self.node.on_host, self.node.site.binary, "status", "--json"
        child = await asyncio.create_subprocess_exec(*words, stdout=asyncio.subprocess.PIPE)
        advice = json.loads((await child.communicate())[0])["advice"]
        return any(NAMES[dependency] in line for line in advice)

    def threads(self):
        return len(os.listdir(f"/proc/{self.node.process.pid}/task"))


async def dependency_fails(dependency, site):
    table = await Table().open(site)
    servers = table.servers
    established = await table.call("loops")

    async def others_are_served():
        await table.call_gets_a_prompt("unrelated")
        least = servers.documents + 2
        await until("the established call continues", lambda: servers.documents >= least)
        assert not established.count("BYE")

    async def has_recovered():
        await table.works(dependency)
        return not await table.is_named(dependency)

    if dependency in ("bucket", "speech"):
        servers.busy.add(dependency)
        assert await has_recovered() and not servers.busy

    # A recursive resolver may still know that a name has no IPv6 address.
    own_faults = ["refusing-ipv4"] if dependency == "dns" else []
    for fault in *own_faults, "refusing", "hanging", "slow":
        print(f"the {dependency} is {fault}")
        switch = Path(f"{dependency}.{fault}")
        switch.touch()
        if fault == "hanging" and dependency in table.ACCOUNTS:
            await table.abandon_requests(dependency)
            assert table.threads() < 100, table.threads()
        await (table.works if fault == "slow" else table.fails)(dependency)

        # Every call waits for the disk, so a slow one counts as failing.
        if fault != "slow" or dependency == "disk":
            await until("the status names it", partial(table.is_named, dependency), every=0.5)
        await others_are_served()

        switch.unlink()
        await until("it recovers", has_recovered, every=0.5)
    await established.end()


async def redis_without_dns(site):
    """While DNS fails, a node reconnects to Redis and still verifies its name."""
    loop = asyncio.get_running_loop()
    site.dns = lambda *_: loop.create_datagram_endpoint(NameServer, local_addr=(HERE, 53))
    certificate("redis", HOST)
    files = f"--tls-cert-file {Path.cwd()}/redis.pem --tls-key-file {Path.cwd()}/redis.key"
    options = f"--port 0 --tls-port 6379 {files} --tls-auth-clients no --protected-mode no".split()
    server = await redis_server("redis", *options)
    await Cluster(site).begin(1, f'redis = "rediss://{HOST}"\nredis_ca = "redis.pem"')
    (node,) = site.nodes

    Path("dns.refusing").touch()
    server.kill()
    await until("the store fails", lambda: node.metric("store_failing"))
    await redis_server("restarted", *options)
    await until("the store works", lambda: not node.metric("store_failing"))


SCENES = {f"dependency-{name}": partial(dependency_fails, name) for name in NAMES}
SCENES["dependency-redis-dns"] = redis_without_dns
