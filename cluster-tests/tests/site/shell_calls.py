"""`callring test-call` logs in to a cluster, follows its failovers, and reports failed calls."""

import math
import re
import signal
import struct
import wave
from itertools import groupby

from hosts import HERE, PASSWORD, Site, configuration, secret, spawn, until, written
from long_prompts import PCMA, write_alaw
from studio import Puppet, Studio, hum, share

LOGIN = "--user alice --password-file password --timeout 120"
PROXY = "--proxy n1.example.com"


class ShellCall:
    """A running `callring test-call`. Its log and its recording have the called user's name."""

    def __init__(self, site: Site, user: str, flags: str, **environment: str) -> None:
        self.user = user
        words = f"test-call sip:{user}@example.com --record {user}.wav {flags}".split()
        self.process = spawn(user, site.binary, *words, **environment)

    async def prints(self, pattern: str) -> re.Match[str]:
        return await until(
            f"{self.user}: {pattern}", lambda: re.search(pattern, written(self.user))
        )

    async def exits(self, code: int, pattern: str) -> None:
        await until(f"{self.user} exits", lambda: self.process.poll() is not None)
        output = written(self.user)
        assert self.process.returncode == code and re.search(pattern, output), output
        assert PASSWORD not in output

    def notes(self) -> list[int]:
        with wave.open(f"{self.user}.wav") as file:
            data = memoryview(file.readframes(file.getnframes())).cast("h")
        frames = (data[start : start + 160] for start in range(0, len(data), 160))
        notes = (hz for frame in frames for hz in (400, 600) if share(frame, hz) > 0.9)
        return [hz for hz, _ in groupby(notes)]


def with_node_addresses(site, name, role, address, seeds, _virtual) -> str:
    """Gives each node its own SIP address. Callers are not peers, so they need a login."""
    text = configuration(site, name, role, address, seeds, False)
    return text.replace(f'"{HERE}/32", ', "")


async def failures(site: Site, app: Puppet) -> None:
    app.orders["busy"] = [[{"reject": {"status": 486}}]]
    app.orders["short"] = [[{"play": "short.wav"}, {"hangup": {}}]]
    for user, flags, code, pattern in [
        ("anonymous", "--from sip:alice@example.com", 1, "rejected with 40[17] .* give --user"),
        ("wrong", "--user alice", 1, "rejected with 40[17] .* check --user"),
        ("busy", LOGIN, 1, "rejected with 486 Busy Here"),
        ("short", f"{LOGIN} --digits 600:1", 1, "the callee hung up after"),
        ("silent", f"{LOGIN} --duration 0.5", 1, "(?s)BYE to .*200 OK.*no audio"),
        ("format", "--play 1:n1.toml", 2, "^error: n1.toml: expected a WAV or MP3"),
        ("overlap", "--digits 1:123 --digits 1.1:4", 2, "^error: .* overlap"),
        ("uri", f"--from sip:alice:{PASSWORD}@example.com", 2, "^error: .* contains a password"),
    ]:
        call = ShellCall(site, user, f"{PROXY} {flags}", CALLRING_SIP_PASSWORD="wrong")
        await call.exits(code, pattern)

    call = ShellCall(site, "nobody", f"--proxy {HERE}:9 --timeout 1")
    await call.exits(1, f"no response from {HERE}:9")

    call = ShellCall(site, "ringing", f"{PROXY} {LOGIN}")
    await call.prints("180 Ringing")
    call.process.send_signal(signal.SIGINT)
    await call.exits(130, "CANCEL to")
    await site.rest()


async def file_over_tcp(studio: Studio, app: Puppet) -> None:
    """A stereo file at 44.1 kHz reaches a callee as PCMA, and Ctrl-C sends a BYE."""
    second = (int(6000 * math.sin(math.tau * 700 * (at // 2) / 44_100)) for at in range(88_200))
    with wave.open("speech.wav", "w") as file:
        file.setparams((2, 2, 44_100, 0, "NONE", ""))
        file.writeframes(struct.pack("<88200h", *second) * 4)

    desk = await studio.phone((HERE, 6000), hz=600, law=PCMA)
    app.orders["file"] = [[{"dial": {"to": [f"sip:desk@{HERE}:6000"], "join": "caller"}}]]
    flags = f"{PROXY};transport=tcp --user alice --codecs pcma --play 0:speech.wav --duration 600"
    call = ShellCall(studio.site, "file", flags, CALLRING_SIP_PASSWORD=PASSWORD)
    callee = await desk.call_for("desk")
    await until("the file arrives", lambda: 700 in callee.notes())
    await call.prints("audio from")

    call.process.send_signal(signal.SIGINT)
    await call.exits(130, "(?s)over tcp.*media: PCMA.*BYE to")
    await until("the desk gets a BYE", lambda: callee.count("BYE"))
    await studio.site.rest()


async def failover(studio: Studio, app: Puppet) -> None:
    """Two calls outlive their node and an engine. Each side then ends one of them."""
    site, calls = studio.site, []
    for user in "menu", "other":
        app.orders[user] = [[], [], [{"play": "long.wav"}]]
        flags = f"{PROXY} {LOGIN} --digits 2:1# --expect-hangup --duration 600"
        calls.append(ShellCall(site, user, flags))
    for call in calls:
        await app.has(call.user, "1#")
    menu, other = calls
    host = (await menu.prints("audio from (.*):"))[1]

    site.nodes[0].kill()
    for call in calls:
        await call.prints(r"(UPDATE|INVITE) from 10\.9\.0\.[23]:")

    used, spare = sorted(studio.engines, key=lambda engine: engine.host != host)
    used.kill()
    await menu.prints(f"audio from {spare.host}:")

    await site.nodes[1].command("hangup", app.events["menu"][0]["call"])
    await menu.exits(0, r"(?s)BYE .*from.* ok\n$")
    assert menu.notes() == [400]

    other.process.send_signal(signal.SIGINT)
    await other.exits(130, r"BYE to 10\.9\.0\.[23]:")
    await site.rest()

    # The first SRV target is the dead node.
    app.orders["srv"] = [[{"play": "short.wav"}, {"hangup": {}}]]
    call = ShellCall(site, "srv", f"--proxy nodes.example.com {LOGIN} --expect-hangup")
    await call.exits(0, "no response from 10.9.0.1:")
    assert call.notes() == [600]


class Menu(Puppet):
    """Leaves calls to the user `ringing` unanswered."""

    def answer(self, event):
        if event.get("uri", "").startswith("sip:ringing@"):
            return b'{"state": "ringing", "do": [{"ring": {}}]}'
        return super().answer(event)


async def shell_call(site: Site) -> None:
    site.configuration = with_node_addresses
    for number in 1, 2:
        name = f"n{number}.example.com"
        site.records.append(f"host-record={name},10.9.0.{number}")
        site.records.append(f"srv-host=_sip._udp.nodes.example.com,{name},5060,{number}")
    secret("password", PASSWORD + "\n")
    app = Menu()
    table = f'{app.table}, dial_to = ["^sip:desk@{HERE}:6000$"]'
    studio = await Studio(site).open(table, {"short": (600, 1)})
    write_alaw("sounds/long.wav", hum(PCMA, 400) * 50 * 300)

    await failures(site, app)
    await file_over_tcp(studio, app)
    await failover(studio, app)


SCENES = {"test-call": shell_call}
