"""The training workload of deploy/build-pgo.sh. Usage: train.py DIRECTORY_OF_THE_BINARY TOOLS.

The compiler optimises code for size if the training has not run it. Every path whose speed matters
therefore needs a workload here.
"""

import hashlib
import re
import shutil
import sys
from contextlib import closing
from pathlib import Path

import conferences
import parts
import pbx
import servers
import speech
import twiml
import voice_agents
from load import measure
from machine import Broken, Machine

PHONES = 5000
DOMAIN = "pbx.example.com"
REGISTRAR = f"""
[app]
kind = "b2bua"
[limits]
unverified_per_s = 1000000
[registrar]
domains = ["{DOMAIN}"]
users = "users"
[[route]]
to = ["registered"]
"""


def calls(count: int, is_b2bua: bool, rates: list[int]) -> None:
    with closing(Machine()) as machine:
        nodes = servers.Nodes(machine, count, joins=is_b2bua)
        for rate in rates:
            outcome = measure(nodes, rate, 3)
            if outcome.failed == outcome.placed:
                raise Broken(f"all calls to {count} nodes failed at {rate} per second")


def md5(*fields: object) -> str:
    return hashlib.md5(":".join(map(str, fields)).encode()).hexdigest()


def password_hash(phone: int) -> str:
    return md5(phone, DOMAIN, "password")


def register(site: pbx.Site, phone: int) -> None:
    """Registers a phone at the cluster's own registrar."""

    def send(credentials: str) -> bytes:
        site.cseq += 1
        site.phones.sendto(site.request("REGISTER", phone, phone, credentials), site.server)
        return site.phones.recv(4096)

    [nonce] = re.findall(r'nonce="([^"]+)"', send("").decode())
    digest = md5(password_hash(phone), nonce, "00000001", 1, "auth", md5("REGISTER:sip", DOMAIN))
    response = send(
        f'Authorization: Digest username="{phone}", realm="{DOMAIN}", uri="sip:{DOMAIN}", '
        f'nonce="{nonce}", qop=auth, nc=00000001, cnonce="1", response="{digest}"\r\n'
    )
    if not response.startswith(b"SIP/2.0 200"):
        raise Broken(f"a REGISTER got {response!r}")


def registrations() -> None:
    with closing(Machine()) as machine:
        users = (f"{phone}:{DOMAIN}:{password_hash(phone)}\n" for phone in range(PHONES))
        users_file = machine.folder / "users"
        users_file.touch(0o600)
        users_file.write_text("".join(users))

        with closing(pbx.Site(machine, servers.Nodes(machine, 3, routes=REGISTRAR))) as site:
            for phone in [*range(PHONES)] * 2:
                register(site, phone)


def phones_of_a_pbx() -> None:
    with closing(Machine()) as machine:
        nodes = servers.Nodes(machine, 3, routes=pbx.ROUTES.format(pbx=machine.host(200)))
        with closing(pbx.Site(machine, nodes)) as site:
            site.register(PHONES)
            site.register(PHONES)
            site.subscribe(PHONES // pbx.SUBSCRIPTIONS)


def audio() -> None:
    if missing := [name for name in ("rtpengine", "espeak-ng") if not shutil.which(name)]:
        print(f"train: audio is not trained without {' and '.join(missing)}", file=sys.stderr)
        return

    conferences.measure(conferences.start_callring, 5, 1)
    list(voice_agents.measure(150, 4, 1))
    list(speech.measure(5, 5))


def train() -> None:
    calls(1, False, [2000, 6000])
    calls(3, False, [1000])
    calls(3, True, [50, 200, 700, 700])
    registrations()
    phones_of_a_pbx()

    # A part of the report runs while its figures are read.
    list(parts.takeover(12000, 1000))
    list(twiml.twiml(quick=True))
    audio()


if __name__ == "__main__":
    servers.BUILT = Path(sys.argv[1]).resolve()
    servers.TOOLS = Path(sys.argv[2]).resolve()
    Machine.lets_nodes_exit = True
    try:
        train()
    except Broken as error:
        sys.exit(f"train: {error}")
