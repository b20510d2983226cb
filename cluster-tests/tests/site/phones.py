"""Phones that others wrote, on a site: PJSIP and baresip over TCP, linphone over TLS, JsSIP and SIP.js in
Chromium over WSS. What they write into their logs is all that is known of them."""

import asyncio
import json
import os
import re
import wave
from collections import Counter
from pathlib import Path

from agent import beside
from hosts import HERE, PASSWORD, PATIENCE, PORTS, VIRTUAL, spawn, until, written

TESTS = Path(__file__).parent.parent


def silence():
    file = Path("silence.wav").absolute()
    if not file.exists():
        with wave.open(str(file), "w") as sound:
            sound.setparams((1, 2, 8000, 0, "NONE", ""))
            sound.writeframes(bytes(16_000 * 600))
    return file


class Phone:
    """ORDERS and SAYS have the words of its make. `run` starts the program, and `start` does so with
    the settings of the connection scenarios."""

    ORDERS, web = {}, False

    def __init__(self, number=0, user="alice"):
        self.number, self.user, self.log = number, user, f"phone{number}"
        self.port, self.dir, self.awaited = 5100 + 2 * number, Path(self.log).absolute(), Counter()

    def order(self, what, of=""):
        self.process.stdin.write(f"{self.ORDERS.get(what, what)} {of}".strip().encode() + b"\n")
        self.process.stdin.flush()

    def call(self, user):
        self.order("call", f"sip:{user}@example.com;transport={self.by}")

    def output(self):
        return written(self.log)

    def count(self, what):
        return len(re.findall(self.SAYS[what].replace("USER", self.user), self.output()))

    async def logs(self, text, times=1, patience=PATIENCE):
        await until(f"{self.log} logs {text} {times} times", lambda: self.output().count(text) >= times, patience)

    async def next(self, what):
        """Waits for the first such event that no earlier call has waited for."""
        self.awaited[what] += 1
        await self.says(what, self.awaited[what])

    async def answer(self):
        await self.next("rings")
        self.order("answer")

    def kill(self):
        self.process.kill()
        self.process.wait()

    async def says(self, what, times=1, patience=PATIENCE, every=0.05):
        await until(f"{self.log} says {what}", lambda: self.count(what) >= times, patience, every)


class Pjsip(Phone):
    by = "tcp"
    SAYS = dict(registered="registration success", rings="call: INCOMING", talks="call: CONFIRMED")
    SAYS.update(over="call: DISCONNECTED", acks=r"TX \d+ bytes Request msg ACK")

    async def start(self, site, **more):
        await self.run(site, "0", "0", PASSWORD, **more)

    async def run(self, site, *arguments, **more):
        words = [TESTS / "pjsip.py", str(self.port), self.user, *arguments]
        library = site.libraries / "pjsua2"
        self.process = spawn(self.log, "python3", "-u", *words, PYTHONPATH=library, PHONE_ADDRESS=HERE, **more)


class Linphone(Phone):
    by = "tls"
    ORDERS = dict(hold="pause", hangup="terminate", refer="transfer", digit="")
    SAYS = dict(registered=r"to \[LinphoneRegistrationOk\]", rings="Receiving new incoming call")
    SAYS.update(talks=r"Call \d+ with .* connected\.", over=r"Call \d+ with .* (ended|error)", acks=r"(?m)^ACK sips?:10\.9\.0\.\d\d?:")

    TLS = "sip_port=0 sip_tcp_port=0 sip_tls_port=-1 use_ipv6=0 register_only_when_network_is_up=0"
    TLS += " verify_server_certs=0 verify_server_cn=0"

    async def start(self, site):
        await self.run(f"{self.TLS} inc_timeout=120", "nortp_timeout=3600", "reg_expires=600", plays=False)

    async def run(self, sip, rtp="", proxy=None, domain="example.com", plays=True):
        """Takes the settings of each section, separated by spaces. Without `proxy`, it does not register."""
        (self.dir / ".local/share/linphone").mkdir(parents=True)
        settings = f"[sip] default_proxy=0 {sip} [rtp] {rtp}"
        if proxy is not None:
            settings += f""" [proxy_0] reg_proxy=<sip:{domain};transport={self.by}> reg_sendregister=1 {proxy}
                reg_identity=sip:{self.user}@{domain} [auth_info_0] username={self.user} passwd={PASSWORD}"""
        (self.dir / "linphonerc").write_text("\n".join(settings.split()) + "\n")
        self.process = spawn(self.log, "stdbuf", "-oL", "linphonec", "-d", "6", "-c", self.dir / "linphonerc", HOME=self.dir)
        self.order("soundcard use files")
        if plays:
            self.order("play", silence())


class Chromium(Phone):
    by, web, library = "wss", True, "jssip"
    ORDERS = dict(hangup="hangUp")
    SAYS = dict(registered="USER: registered", rings="USER: rings", talks="USER: confirmed")
    SAYS.update(over="USER: (ended|failed)", acks="USER: changed")
    FLAGS = """--headless --no-sandbox --disable-gpu --disable-dev-shm-usage --no-first-run --no-proxy-server
        --disable-background-networking --disable-component-update --ignore-certificate-errors
        --use-fake-ui-for-media-stream --use-fake-device-for-media-stream --enable-logging=stderr"""

    async def start(self, site):
        await self.run(site)
        self.register([f"{door}:{PORTS['wss']}" for door in site.doors], "wss", 600)

    async def run(self, site):
        pages = []

        async def listens(reader, writer):
            if await reader.read(4096):
                writer.write(b"HTTP/1.1 200 OK\r\nContent-Type: text/event-stream\r\nAccess-Control-Allow-Origin: *\r\n\r\n")
                pages.append(writer)

        self.server = await asyncio.start_server(listens, "127.0.0.1", 8000)
        scripts = site.libraries / self.library / f"{self.library}.js", TESTS / f"{self.library}.js"
        Path("page.html").write_text("".join(f'<script src="{file}"></script>' for file in scripts))
        page = f"file://{os.getcwd()}/page.html?orders=http://127.0.0.1:8000"
        self.process = spawn(self.log, "chromium", *self.FLAGS.split(), "--user-data-dir=profile", page)
        self.page = (await until("the page is shown", lambda: pages, 2 * PATIENCE))[0]

    def evaluate(self, script):
        self.page.write(f"data: {script}\n\n".encode())

    def register(self, *arguments):
        self.evaluate(f"start(...{json.dumps([self.user, PASSWORD, *arguments])})")

    def order(self, what, of=""):
        self.evaluate(f'phones.{self.user}.{self.ORDERS.get(what, what)}("{of}")')

    def call(self, user):
        self.order("call", f"sip:{user}@example.com")


class Sipjs(Chromium):
    library = "sipjs"

    async def start(self, site):
        assert (site.libraries / "sipjs/sipjs.js").exists(), "run: cluster-tests/setup.sh long"
        await super().start(site)


class Baresip(Phone):
    """It comes back with its next refresh and no sooner, so it asks for the shortest time."""

    by = "tcp"
    ORDERS, WAY = dict(call="dial", answer="accept", refer="transfer"), ""
    SAYS = dict(registered=r"200 OK\n(?:.+\n)*CSeq: \d+ REGISTER", talks="Call established", acks=r"(?m)^ACK sip:10\.9\.0\.\d\d?:")
    SAYS.update(rings="Incoming call", over="CALL_CLOSED")
    events = ""

    async def start(self, site):
        await self.run(f"<sip:alice@example.com;transport={self.by}>{self.WAY};regint=60;auth_pass={PASSWORD}")

    async def run(self, account, modules=("g711",), host=HERE, **settings):
        self.dir.mkdir(exist_ok=True)
        defaults = dict(sip_listen=f"{host}:{self.port}", net_interface=host, ctrl_tcp_listen=f"127.0.0.1:{4444 + self.number}")
        defaults.update(audio_source=f"aufile,{silence()}", audio_player="aufile,/dev/null", module_path="/usr/lib/baresip/modules")
        lines = [f"{name} {value}" for name, value in (defaults | settings).items()]
        lines += [f"module {name}.so" for name in (*modules, "aufile")]
        lines += ["module_tmp account.so", "module_app menu.so", "module_app ctrl_tcp.so", ""]
        (self.dir / "config").write_text("\n".join(lines))
        (self.dir / "accounts").write_text(account + "\n")
        self.process = spawn(self.log, "stdbuf", "-oL", "baresip", "-s", "-f", self.dir)
        await self.logs("is ready")
        events, self.control = await asyncio.open_connection("127.0.0.1", 4444 + self.number)
        beside(self.read(events))

    async def read(self, events):
        while data := await events.read(4096):
            self.events += data.decode(errors="replace")

    def output(self):
        return super().output() + self.events

    def order(self, what, of=""):
        said = json.dumps(dict(command=self.ORDERS.get(what, what), params=of))
        self.control.write(f"{len(said)}:{said},".encode())


class BaresipUdp(Baresip):
    by, WAY = "udp", f';outbound="sip:{VIRTUAL}"'
