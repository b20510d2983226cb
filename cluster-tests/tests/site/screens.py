"""What operators look at: the web page in Chromium, by mouse and keyboard; the dashboard and the
alerts of deploy/monitoring in a real Prometheus. PICTURES names a directory for screenshots."""

import base64
import json
import os
import re
import socket
import subprocess
from http.client import HTTPConnection
from pathlib import Path
from urllib.parse import urlencode

from agent import Agent
from hosts import FAR, HERE, PATIENCE, VIRTUAL, secret, spawn, until

MONITORING = Path(__file__).parents[3] / "deploy/monitoring"
TOKEN = "0123456789abcdef-reads"
FULL_TOKEN = "0123456789abcdef-writes"
MARKUP = "<img src=x onerror=alert(1)>"
TRUNK = "10.9.0.98"


class Page:
    """A tab on the host of a node, by the DevTools protocol."""

    def __init__(self, node=None, url="http://127.0.0.1:8060/", more_flags=""):
        flags = """--headless --disable-gpu --disable-dev-shm-usage --no-first-run --no-proxy-server --no-sandbox
            --disable-background-networking --disable-component-update --user-data-dir=profile --remote-debugging-pipe"""
        self.pipe, theirs = socket.socketpair()
        self.pipe.settimeout(PATIENCE)
        line = f"exec chromium {' '.join(flags.split())} {more_flags} 3<&0 4>&0 >chromium.log 2>&1"  # a scene is root
        subprocess.Popen([*(node.on_host if node else []), "sh", "-c", line], stdin=theirs)
        self.unread, self.faults, self.errors = b"", [], []
        self.open(url)

    def open(self, url):
        """Returns a new tab's session. Commands go to the tab whose session is in `session`."""
        self.session = {}
        tab = self.order("Target.createTarget", url="about:blank")
        self.session = self.order("Target.attachToTarget", flatten=True, **tab)
        self.order("Runtime.enable")
        self.order("Log.enable")
        self.order("Emulation.setFocusEmulationEnabled", enabled=True)
        self.resize(1280)
        self.order("Page.navigate", url=url)
        return self.session

    def order(self, method, **params):
        self.pipe.sendall(json.dumps({"id": 1, "method": method, "params": params, **self.session}).encode() + b"\0")
        while True:
            while b"\0" not in self.unread:
                more = self.pipe.recv(1 << 20)
                assert more, "Chromium has ended"
                self.unread += more
            text, self.unread = self.unread.split(b"\0", 1)
            if re.search(rb'exceptionThrown|"source":"security"', text):
                self.faults.append(text)
            self.errors += re.findall(rb"net::ERR_\w+", text)
            if "id" in (said := json.loads(text)):
                return said.get("result", {})

    def value(self, script):
        return self.order("Runtime.evaluate", expression=script, returnByValue=True).get("result", {}).get("value")

    async def shows(self, selector, pattern=""):
        script = f"[...document.querySelectorAll({selector!r})].filter(it => it.checkVisibility()).map(it => it.textContent)"
        try:
            await until("", lambda: any(re.search(pattern, text) for text in self.value(script) or []))
        except AssertionError:
            text = self.value("document.body.innerText")
            raise AssertionError(f"{selector} does not show {pattern}: {text!r}, {self.errors[-5:]}") from None

    def click(self, selector):
        """A redraw can move the element before the click arrives. That click is cancelled, and repeated."""
        for _ in range(20):
            x, y = self.value(f"""{{ const it = document.querySelector({selector!r}); it.scrollIntoView({{block: 'center'}})
                window.hit = false; window.guard?.abort(); window.guard = new AbortController()
                addEventListener('click', event => {{
                    window.hit = Boolean(event.target.closest({selector!r}))
                    if (!window.hit) {{ event.preventDefault(); event.stopPropagation() }}
                }}, {{capture: true, once: true, signal: window.guard.signal}})
                const box = it.getBoundingClientRect(); [box.x + 5, box.y + box.height / 2] }}""")
            for what in "mousePressed", "mouseReleased":
                self.order("Input.dispatchMouseEvent", type=what, x=x, y=y, button="left", clickCount=1)
            if self.value("window.hit") is not False:
                return
        raise AssertionError(f"no click reached {selector}")

    def type(self, keys):
        for key in keys:
            self.order("Input.dispatchKeyEvent", type="keyDown", text=key, key={"\r": "Enter", "\x1b": "Escape"}.get(key, key))

    def resize(self, width):
        self.order("Emulation.setDeviceMetricsOverride", width=width, height=960, deviceScaleFactor=1, mobile=False)

    def fits_narrow_screen(self, name):
        self.resize(360)
        assert self.value("document.documentElement.scrollWidth") <= 360
        self.picture(name)
        self.resize(1280)

    def picture(self, name):
        if place := os.environ.get("PICTURES"):
            Path(place, f"{name}.png").write_bytes(base64.b64decode(self.order("Page.captureScreenshot")["data"]))


async def busy(site, peers="", tables=""):
    """Three members with one of everything; the first owns a call."""
    secret("tokens", f"looker {TOKEN} read\nadmin {FULL_TOKEN}\n")
    os.environ["CALLRING_ADMIN_TOKEN"] = TOKEN
    site.app += ', menu = { url = ["http://127.0.0.1:9/"] }'
    site.tables = f"""admin = {{ token_file = "tokens" }}
        media = [{{ ng = "{HERE}:2223", ng_tcp = "{HERE}:2224" }}]
        peer = [{{ name = "carrier", sources = ["10.9.0.99"], address = ["10.9.0.99"], options_interval_s = 1 }}{peers}]
        {tables}"""
    nodes = await site.cluster(["alice", "far"])
    await Agent("far", doors=lambda: [VIRTUAL]).listen(FAR)
    alice = Agent("alice", "tcp", lambda: [VIRTUAL])
    send = alice.send
    alice.send = lambda data, to: send(data.replace(b"\r\nCSeq", f"\r\nUser-Agent: {MARKUP}\r\nCSeq".encode()), to)
    await alice.register()
    await alice.call("sip:far4930@example.com")
    socket.socket(type=socket.SOCK_DGRAM).sendto(b"nonsense\r\n\r\n", (VIRTUAL, 5060))
    owner = (await until("the call", lambda: nodes[0].rows("calls")))[0]["owner"]
    return sorted(nodes, key=lambda node: node.name != owner)


async def trunks(site):
    """Returns two peers of a carrier that accepts the registration of one and rejects the other's."""
    site.has(TRUNK)
    secret("password", "secret\n")
    carrier = await Agent("trunk").listen((TRUNK, 5060))
    carrier.objection = lambda request: (403,) if "locked" in request["From"] else (200, ["Expires: 600"])
    return "".join(f""", {{ name = "{name}", sources = ["{TRUNK}"], address = ["{TRUNK}"], options_interval_s = 1, \
        register = "sip:{name}@{TRUNK}", login = "{name}", password_file = "password" }}""" for name in ("sales", "locked"))


async def fail():
    """Causes an untraced and a traced failed call, a normal call and three rejected requests."""
    far = await Agent("far", doors=lambda: [VIRTUAL]).listen((HERE, 5081))
    far.objection = lambda request: (500, [f"Warning: 399 far {MARKUP}"])
    send = far.send
    far.send = lambda data, to: send(data.replace(b"500 So", f"500 {MARKUP}\u202e".encode()), to)
    alice = await Agent("alice", doors=lambda: [VIRTUAL]).listen((HERE, 5082))
    await (await alice.call("sip:far7001@example.com")).does("BYE")
    assert (await alice.dial("sip:zed7002@example.com").ask("INVITE")).status == 404
    assert (await alice.dial("sip:broken7003@example.com").ask("INVITE")).status == 500
    stranger = await Agent("$(reboot)", doors=lambda: [VIRTUAL]).listen((HERE, 5083))
    for _ in range(3):
        assert (await stranger.binding().ask("REGISTER")).status >= 400


async def overview(page):
    """The first panel and the ladders behind it, with a read-only token and then with a full one."""
    await page.shows("#problems", "^Problems3 of 3 members alive.*media engine .* does not respond")
    await page.shows("#trunks tr", "^carrierdownunreachable: .*10.9.0.99")
    await page.shows("#trunks tr", "^salesup.*[0-9]registeredexpires in")
    await page.shows("#trunks tr", "^lockedup.*not registered.*403.*next attempt in")
    await page.shows("#failed-calls", "broken7003.*500rejected.*callee.*zed7002.*404unknown_user.*callring$")
    assert "far7001" not in page.value("document.querySelector('#failures').textContent")
    await page.shows("#rejected-requests tr", r"3 times\$\(reboot\)@example.com.*REGISTERunknown_login")
    page.picture("overview")
    page.click("#rejected-requests [href='#overview?all=1']")
    await page.shows("#rejected-requests", "(REGISTERunknown_login.*){3}")
    page.click("#failed-calls [data-column=Reason]")
    await page.shows("#call dl", "rejected.*Ended bycallee.*broken7003")
    await page.shows("#ladder .inferred .callee.received", f"^500 .*{HERE}:5081")
    await page.shows("#call", "read-only token cannot fetch SIP messages")
    page.picture("read-only")
    failed = page.value("location.hash")
    page.type("/4930\r")
    await page.shows("#call-list", "^(?!.*700).*far4930")
    page.click("#call-list a")
    await page.shows("#ladder", f"dialog confirmed{HERE}.*dialog confirmed{HERE}:5080")
    page.picture("active")
    page.value(f"location.hash = {failed!r}")

    page.click("#sign-out")
    await page.shows("#login")
    page.type(f"{FULL_TOKEN}\r")
    await page.shows("#ladder .caller.received", "^INVITE")
    await page.shows("#ladder .callee.sent", "^INVITE")
    await page.shows("#ladder .callee.received", re.escape(f"500 {MARKUP}\\u{{202e}}"))
    page.click("#ladder .callee.received")
    await page.shows("#ladder pre", f"Warning: 399 far {re.escape(MARKUP)}")
    page.value("document.querySelector('#call').append('outdated'); dispatchEvent(new Event('hashchange'))")
    await until("a refresh", lambda: "outdated" not in page.value("document.querySelector('#call').textContent"))
    assert page.value("document.querySelectorAll('#ladder [open]').length") == 1
    page.picture("ladder")
    page.order("Page.setDownloadBehavior", behavior="allow", downloadPath=os.path.abspath("downloads"))
    page.click("#pcap")
    (pcap,) = await until("the pcap file is saved", lambda: list(Path().glob("downloads/*.pcap")))
    assert b"INVITE sip:" in pcap.read_bytes()
    page.fits_narrow_screen("ladder-narrow")

    page.type("0")
    await page.shows("#rejected-requests", "3 times")
    page.fits_narrow_screen("overview-narrow")
    page.click("#rejected-requests a")
    await page.shows("#call", "(?s)^Rejected REGISTER.*unknown_login.*callring trace --from NUMBER --follow")
    page.picture("rejected")
    page.type("/700\r")
    await page.shows("#past-calls", "broken7003.*zed7002.*far7001.*hangupthe call was hung upcaller")
    await page.shows("#call-list", "^(?!.*far4930)")
    page.click("#past-calls tr:last-child a")
    await page.shows("#ladder", "BYEfrom.*BYEto.*hangup, ended by caller")
    await page.shows("#call", "No SIP messages were recorded.*callring trace --from alice --follow")
    page.picture("search")
    page.value(f"location.hash = '#calls?key={'1' * 32}'")
    await page.shows("#call", "No member has a record")


async def page(site):
    site.route_list = f"""{{ match = {{ uri = "^sip:(far[^@]*)@" }}, to = ["sip:$1@{site.far}"] }}, \
        {{ match = {{ uri = "^sip:(broken[^@]*)@" }}, to = ["sip:$1@{HERE}:5081"] }}, {{ to = ["registered"] }}"""
    owner, _, asked = await busy(site, await trunks(site), 'trace = { numbers = ["far4930", "broken"] }')
    await fail()
    page = Page(asked)
    await page.shows("#login")
    page.type("wrong\r")
    await page.shows("#trouble", "rejected the token")
    page.type(f"{TOKEN}\r")
    await overview(page)
    page.value("location.hash = '#cluster'")
    await page.shows("#ring .link", "n. → n.: .* kB/s")
    await page.shows("#rates .card", "^Calls1$")
    await page.shows("#members", "n1alive.*n2alive.*n3alive")
    await page.shows("#advice", "media engine .* does not respond")
    page.picture("cluster")
    page.click("nav [href='#peers']")
    await page.shows("#peer-list", "carrier")
    await page.shows("#engines", "2223dead")
    page.click("nav [href='#registrations']")
    await page.shows("#phones", f"alice@example.com.*{re.escape(MARKUP)}")
    page.click("nav [href='#calls']")
    await page.shows("#call-list", "far4930")
    page.type("/555\r")
    await page.shows("#call-list", "No calls")
    page.type("\x1b/4930\r")
    await page.shows("#call-list", "far4930")
    page.click("#call-list a")
    await page.shows("#call", "has version")
    await page.shows("#ladder .caller.received", "^ACK")
    page.click("#internals summary")
    await page.shows("#internals dd", "incoming, confirmed")
    page.picture("call")
    call = page.value("location.hash")
    ground = "getComputedStyle(document.body).backgroundColor"
    light = page.value(ground)
    page.type("t1")
    assert page.value(ground) != light
    owner.kill()
    await page.shows("#timeline", f"{owner.name} is down")
    await page.shows("#ring .bad")
    await page.shows("#advice", owner.name)
    page.picture("dark")
    page.fits_narrow_screen("narrow")
    page.type("0")
    await page.shows("#problems", owner.name)
    page.picture("overview-dark")
    page.value(f"location.hash = {call!r}")
    await page.shows("#ladder .note", f"took the call over from {owner.name}")
    page.picture("takeover-dark")
    page.type("1")
    # The browser reloads the last URL that the tab has reported to it, and that report is asynchronous.
    await until("the browser has the URL", lambda: page.order("Page.getNavigationHistory")["entries"][-1]["url"].endswith("#cluster"))
    page.order("Page.reload")
    await page.shows("#timeline", f"{owner.name} is down")
    asked.kill()
    await page.shows("#trouble", "does not respond")
    asked.start()
    await page.shows("body:not(.stale)")
    assert not page.faults, page.faults
    assert page.value("try { document.body.innerHTML = 'x' } catch { 'refused' }") == "refused"


async def prometheus(site):
    node, other, _ = await busy(site, tables='cdr = { file = "NODE.cdr" }')
    job = {"job_name": "sip", "authorization": {"credentials": TOKEN}, "static_configs": [{"targets": ["127.0.0.1:8060"]}]}
    Path("prometheus.yml").write_text(json.dumps({
        "global": {"scrape_interval": "2s", "evaluation_interval": "1s"},
        "rule_files": [str(MONITORING / "alerts.yaml")], "scrape_configs": [job]}))
    spawn("prometheus", *node.on_host, "prometheus", "--config.file=prometheus.yml", "--storage.tsdb.path=data")

    def series(query):
        try:
            web = HTTPConnection(node.address, 9090)
            web.request("GET", f"/api/v1/query?{urlencode({'query': query})}")
            return [one["metric"] for one in json.load(web.getresponse())["data"]["result"]]
        except (OSError, ValueError):  # it is starting
            return []

    # The scenario site-monitoring has the trunk and the failed calls of the later panels.
    for panel in json.loads((MONITORING / "grafana.json").read_text())["panels"][:15]:
        for target in panel["targets"]:
            query = target["expr"].replace("$job", "sip").replace("$__rate_interval", "1m")
            labels = await until(query, lambda: series(query))
            assert set(re.findall(r"{{(\w+)}}", target["legendFormat"])) == set(labels[0]), (query, labels)
    other.kill()
    for name in re.findall(r"callring_\w+", (MONITORING / "alerts.yaml").read_text()):
        await until(name, lambda: series(name))
    for alert in "MemberDown", "PeerDown", "EngineDown", "CertificateExpires":
        await until(alert, lambda: series(f'ALERTS{{alertname="Callring{alert}"}}'))
    node.kill()
    await until("NodeDown", lambda: series('ALERTS{alertname="CallringNodeDown"}'))


SCENES = {"screen-page": page, "screen-prometheus": prometheus}
