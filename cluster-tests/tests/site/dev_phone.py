"""The page of `callring dev` in Chromium: its phone, its journal and a failover."""

import math
import re
import signal
import struct
import sys
import wave
from http.client import HTTPConnection
from pathlib import Path

from agent import Agent
from documented_apps import programs
from hosts import HERE, host, run, secret, spawn, until, written
from screens import MARKUP, Page
from studio import TOP, Voice

URL = "http://127.0.0.1:8061/"
MICROPHONE = "--use-fake-device-for-media-stream --use-file-for-fake-audio-capture=voice.wav"
BROKEN_APP = f"""
from callring import App
app = App()
@app.on("incoming")
def greet(call):
    if "typo" in call.uri:
        call.sya("Hello.")
    call.state = {MARKUP!r}
    call.dial("sip:desk@dev.test", join="caller")
app.serve(9000)
"""


def write_voice():
    """Writes a siren, because the browser suppresses a steady tone as noise."""
    times = (at / 16_000 for at in range(16_000))
    phases = (600 * math.tau * time + 100 * math.sin(2 * math.tau * time) for time in times)
    with wave.open("voice.wav", "wb") as file:
        file.setparams((1, 2, 16_000, 0, "NONE", ""))
        file.writeframes(b"".join(struct.pack("<h", int(9_000 * math.sin(at))) for at in phases))


class Phones(Page):
    def __init__(self, permission="--use-fake-ui-for-media-stream"):
        write_voice()
        super().__init__(url=URL, more_flags=f"{MICROPHONE} {permission}")

    def text(self, selector):
        return self.value(f"document.querySelector({selector!r}).textContent")

    def key(self, name):
        code, text = {"Tab": (9, ""), "Enter": (13, "\r")}[name]
        for kind in "keyDown", "keyUp":
            self.order(
                "Input.dispatchKeyEvent", type=kind, key=name, windowsVirtualKeyCode=code, text=text
            )

    def activate(self, label):
        """Presses a button with the keyboard alone."""
        for _ in range(60):
            if self.value("document.activeElement.textContent") == label:
                return self.key("Enter")
            self.key("Tab")
        raise AssertionError(f"Tab does not reach {label}")

    async def connect(self, label="Call"):
        await self.shows("#start[aria-disabled=false]", label)
        self.activate(label)
        await self.shows("#status", "Connected")

    async def hears(self, expected=True, readings=1):
        levels = []

        def has_level():
            levels.append(self.value("document.getElementById('received').value") > 0.25)
            return levels[-readings:] == [expected] * readings

        await until(f"the speaker has sound: {expected}", has_level)

    async def is_silent(self):
        await self.hears(False, readings=15)

    def pictures(self, name):
        for scheme in "dark", "light":
            features = [{"name": "prefers-color-scheme", "value": scheme}]
            self.order("Emulation.setEmulatedMedia", features=features)
            self.picture(f"{name}-{scheme}")
            self.fits_narrow_screen(f"{name}-{scheme}-narrow")


async def start(site, *arguments, is_online=True):
    if is_online:
        host("router", "10.9.0.99")  # A bridge without a port has no carrier.
    Path("tmp").mkdir()
    process = spawn("dev", site.binary, "dev", *arguments, TMPDIR="tmp")
    await until("it prints the page's URL", lambda: URL in written("dev"))
    return process


def run_python(*arguments):
    spawn("app", sys.executable, "-B", *arguments, PYTHONPATH=str(TOP / "clients/python"))


def counted():
    """Returns the number that each event was answered with. An event may be sent twice."""
    said = dict(re.findall(r'"n":(\d+).*\n.*"say":"(\d+)"', written("dev")))
    return [int(said[event]) for event in sorted(said, key=int)]


async def kill_owner(page):
    await page.shows("#calls button[aria-disabled=false]")
    owner, restarts = page.text(".owner"), written("dev").count("running again")
    page.activate("Kill the owner")
    await page.shows("#takeover", rf"n\d took the call over from {owner} in \d+\.\d\d s")
    await until("it runs again", lambda: written("dev").count("running again") > restarts)
    await page.shows(".owner", f"^(?!{owner})")


async def failover(site):
    process = await start(site, "--nodes", "3")
    page = Phones()
    await page.connect()
    await page.hears()
    await page.shows("#calls", r"Owner n\d, replicas n\d, n\d")
    page.type("1")
    await until("it counts", lambda: len(counted()) > 1)

    for _ in range(2):
        await kill_owner(page)
        await page.shows("#journal", f'"say":"{counted()[-1] + 1}"')
        await page.hears(False)
        await page.hears()
    assert counted() == list(range(1, len(counted()) + 1))
    assert written("dev").count("→ incoming") == 1
    page.pictures("dev")

    # A tab that the application dials also keeps its call.
    alice, bob = page.session, page.open(URL)
    await page.shows("#phones", "sip:bob@dev.test")
    page.session = alice
    page.click("#keypad [value='3']")
    page.session = bob
    await page.connect("Answer")
    await kill_owner(page)
    await page.hears()

    process.send_signal(signal.SIGINT)
    await page.shows("#trouble", "has stopped")
    assert "stop_timeout_s" not in written("dev")
    assert not page.faults, page.faults


async def room(site):
    """Runs examples/contact_centre.py with the arguments of its docstring."""
    example = TOP / "examples/contact_centre.py"
    run_python(example, *re.findall(r"sip:\w+@dev\.test", example.read_text()))
    await start(site, "http://127.0.0.1:9000/")
    page = Phones()
    await page.shows("#status", "Ready")
    alice, bob = page.session, page.open(URL)
    await page.shows("#status", "Ready")

    page.session = alice
    await page.connect()
    await page.hears()
    page.type("m")
    page.session = bob
    await page.shows("#status", "Call from sip:alice@dev.test")
    await page.connect("Answer")
    page.type("m")

    for speaker, listener in (alice, bob), (bob, alice):
        for check in page.is_silent, page.hears:
            page.session = listener
            await check()
            page.session = speaker
            page.activate(page.text("#mute"))

    page.order("Page.close")
    page.session = alice
    await page.shows("#status", "has ended")
    await page.shows("#phones", "^sip:alice@dev.test$")
    assert not page.faults, page.faults


async def transfer(site):
    """Runs the documented warm transfer. The third tab gets the relay that Firefox needs."""
    secret("secret", "0123456789abcdef" * 2)
    run_python("-c", re.sub(r"10\.0\.0\.2\d", "dev.test", programs("Warm transfer")[0]))
    await start(site, "http://127.0.0.1:9000/", "--set", 'secret_file = "secret"')
    page = Phones()
    await page.shows("#status", "Ready")
    alice, bob = page.session, page.open(URL)
    await page.shows("#status", "Ready")
    carol = page.open("about:blank")
    page.order("Emulation.setUserAgentOverride", userAgent="Firefox/140")
    page.order("Page.navigate", url=URL)
    await page.shows("#status", "Ready")

    page.session = alice
    await page.connect()
    await page.hears()
    page.session = bob
    await page.connect("Answer")
    await page.hears()
    page.type("m")
    page.session = alice
    await page.is_silent()

    page.session = bob
    page.type("1m")
    page.session = carol
    await page.connect("Answer")
    await page.hears()
    assert re.search(rf"{HERE}:2\d{{4}} .*callring", run("ss -lunp"))

    # The hold music has the SSRC of the first prompt.
    page.session = alice
    await page.hears(readings=15)
    assert not page.faults, page.faults


def status(method, path, **headers):
    connection = HTTPConnection("127.0.0.1", 8061)
    connection.request(method, path, headers=headers)
    return connection.getresponse().status


async def mistakes(site):
    run_python("-c", BROKEN_APP)
    process = await start(site, "http://127.0.0.1:9000/", "--sip", f"{HERE}:5060")
    desk = Agent("desk", "tcp", lambda: [HERE])
    desk.password, desk.new_call = "dev", lambda *words: Voice(*words, hz=400)
    desk.binding = lambda: desk.new_call(
        desk, "binding", f"<sip:desk@{HERE}>;tag=1", f"<sip:desk@{HERE}>", f"sip:{HERE}", False
    )
    await desk.register()

    page = Phones("--deny-permission-prompts")
    await page.connect()
    await page.shows("#notice", "microphone is blocked.*allow it")
    await page.hears()
    await page.shows("#journal", re.escape(MARKUP))
    assert not page.value("document.images.length")
    page.activate("Hang up")

    page.click("#number")
    page.type("typo")
    page.key("Enter")
    await page.shows("#status", "503")
    await page.shows("#journal [data-title=warning]", r"500: AttributeError.*sya.*line 7")
    assert written("app").count("Traceback") == 1
    await page.shows("#calls", "^$")
    assert written("dev").count("warning") == 1
    page.pictures("dev-mistakes")
    assert not page.faults, page.faults

    assert status("GET", "/journal/0") == 200
    link = {"Sec-Fetch-Site": "cross-site"}
    assert [status("GET", path, **link) for path in ("/", "/journal/0")] == [200, 403]
    assert status("GET", "/journal/0", Host="other.example") == 403
    assert status("POST", f"/calls/{'0' * 32}/kill-owner", Origin="http://other.example") == 403

    process.kill()
    await until("its children exit", lambda: not re.search(":5060|:2223", run("ss -lun")))
    assert not list(Path("tmp").iterdir())


async def offline(site):
    await start(site, is_online=False)
    page = Phones()
    await page.connect()
    await page.shows("#notice", "finds no network")


SCENES = {
    "dev-offline": offline,
    "dev-failover": failover,
    "dev-room": room,
    "dev-transfer": transfer,
    "dev-mistakes": mistakes,
}
