"""Phones that others wrote, on a site: PJSIP and baresip over TCP, linphone over TLS, JsSIP and SIP.js in
Chromium over WSS. What they write into their logs is all that is known of them."""

import asyncio
import json
import os
import re
import wave
from pathlib import Path

from hosts import HERE, PASSWORD, PATIENCE, PORTS, VIRTUAL, spawn, until, written

TESTS = Path(__file__).parent.parent


class Phone:
    """A phone of alice's. ORDERS and SAYS have the words of its make."""

    ORDERS, web = {}, False

    def __init__(self, number=0):
        self.number, self.log = number, f"phone{number}"

    def order(self, what, of=""):
        self.process.stdin.write(f"{self.ORDERS.get(what, what)} {of}".strip().encode() + b"\n")
        self.process.stdin.flush()

    def call(self, user):
        self.order("call", f"sip:{user}@example.com;transport={self.by}")

    def count(self, what):
        return len(re.findall(self.SAYS[what], written(self.log)))

    async def says(self, what, times=1, patience=PATIENCE, every=0.05):
        await until(f"{self.log} says {what}", lambda: self.count(what) >= times, patience, every)


class Pjsip(Phone):
    by = "tcp"
    SAYS = dict(registered="registration success", rings="call: INCOMING", talks="call: CONFIRMED")
    SAYS.update(over="call: DISCONNECTED", acks=r"TX \d+ bytes Request msg ACK")

    async def start(self, site, **more):
        words = [TESTS / "pjsip.py", str(5100 + self.number), "alice", "0", "0", PASSWORD]
        library = site.libraries / "pjsua2"
        self.process = spawn(self.log, "python3", "-u", *words, PYTHONPATH=library, PHONE_ADDRESS=HERE, **more)


class Linphone(Phone):
    by = "tls"
    ORDERS = dict(hold="pause", hangup="terminate")
    SAYS = dict(registered=r"to \[LinphoneRegistrationOk\]", rings="Receiving new incoming call")
    SAYS.update(talks=r"Call \d+ with .* connected\.", over=r"Call \d+ with .* (ended|error)", acks=r"(?m)^ACK sips?:10\.9\.0\.\d\d?:")

    async def start(self, site):
        os.makedirs(".local/share/linphone")
        Path("linphonerc").write_text(
            "[sip]\nsip_port=0\nsip_tcp_port=0\nsip_tls_port=-1\nuse_ipv6=0\ndefault_proxy=0\n"
            "register_only_when_network_is_up=0\nverify_server_certs=0\nverify_server_cn=0\ninc_timeout=120\n"
            "[rtp]\nnortp_timeout=3600\n[proxy_0]\nreg_proxy=sip:example.com;transport=tls\n"
            "reg_identity=sip:alice@example.com\nreg_expires=600\nreg_sendregister=1\n"
            f"[auth_info_0]\nusername=alice\npasswd={PASSWORD}\nrealm=example.com\n"
        )
        self.process = spawn(self.log, "linphonec", "-d", "6", "-c", "linphonerc", HOME=os.getcwd())
        self.order("soundcard use files")


class Chromium(Phone):
    by, web, library = "wss", True, "jssip"
    ORDERS = dict(hangup="hangUp")
    SAYS = dict(registered="alice: registered", rings="alice: rings", talks="alice: confirmed")
    SAYS.update(over="alice: (ended|failed)", acks="alice: changed")
    FLAGS = """--headless --no-sandbox --disable-gpu --disable-dev-shm-usage --no-first-run --no-proxy-server
        --disable-background-networking --disable-component-update --ignore-certificate-errors
        --use-fake-ui-for-media-stream --use-fake-device-for-media-stream --enable-logging=stderr"""

    async def start(self, site):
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
        doors = json.dumps([f"{door}:{PORTS['wss']}" for door in site.doors])
        self.page.write(f'data: start("alice", "{PASSWORD}", {doors}, "wss", 600)\n\n'.encode())

    def order(self, what, of=""):
        self.page.write(f'data: phones.alice.{self.ORDERS.get(what, what)}("{of}")\n\n'.encode())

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
    ORDERS, WAY = dict(call="dial", answer="accept"), ""
    SAYS = dict(registered=r"200 OK\n(?:.+\n)*CSeq: \d+ REGISTER", talks="Call established", acks=r"(?m)^ACK sip:10\.9\.0\.\d\d?:")
    SAYS.update(rings="Incoming call")

    async def start(self, site):
        with wave.open("silence.wav", "w") as sound:
            sound.setparams((1, 2, 8000, 0, "NONE", ""))
            sound.writeframes(bytes(16_000 * 300))
        Path("config").write_text(
            f"sip_listen {HERE}:5100\nmodule_path /usr/lib/baresip/modules\nmodule g711.so\nmodule aufile.so\n"
            f"module_tmp account.so\nmodule_app menu.so\nmodule_app ctrl_tcp.so\nctrl_tcp_listen 127.0.0.1:{4444 + self.number}\n"
            "audio_source aufile,silence.wav\naudio_player aufile,heard.wav\n"
        )
        Path("accounts").write_text(f"<sip:alice@example.com;transport={self.by}>{self.WAY};regint=60;auth_pass={PASSWORD}\n")
        await self.run(os.getcwd())

    async def run(self, files):
        self.process = spawn(self.log, "stdbuf", "-oL", "baresip", "-s", "-f", files)
        await until("it is ready", lambda: "is ready" in written(self.log))
        _, self.control = await asyncio.open_connection("127.0.0.1", 4444 + self.number)

    def order(self, what, of=""):
        said = json.dumps(dict(command=self.ORDERS.get(what, what), params=of))
        self.control.write(f"{len(said)}:{said},".encode())


class BaresipUdp(Baresip):
    by, WAY = "udp", f';outbound="sip:{VIRTUAL}"'
