"""The part `pbx` of `report`: phones that register and subscribe at a PBX through a server."""

import re
import socket
import time
from collections.abc import Iterator
from contextlib import closing

import servers
from machine import Broken, Machine, cpu, memory, wait_for
from servers import Nodes, Server

SUBSCRIPTIONS = 10
# The requests that are outstanding at once.
WINDOW = 20
COPIED = re.compile(r"(?m)^(?:Via|Record-Route|From|Call-ID|CSeq|Contact): .*\n")
ROUTES = """
[app]
kind = "b2bua"
[limits]
unverified_per_s = 1000000
[[peer]]
name = "pbx"
sources = ["{pbx}"]
address = ["{pbx}"]
[[route]]
match = {{ method = ["REGISTER", "SUBSCRIBE"] }}
to = ["sip:{pbx}"]
auth = "server"
"""


class Site:
    """Plays the phones and the PBX. As Asterisk does, it challenges every REGISTER first."""

    def __init__(self, machine: Machine, server: Server) -> None:
        self.server, self.host, self.cseq = (server.host, 5060), machine.host(201), 0
        self.phones, self.pbx = (socket.socket(type=socket.SOCK_DGRAM) for _ in range(2))
        for one, host in (self.phones, self.host), (self.pbx, machine.host(200)):
            one.bind((host, 5060))
            one.settimeout(10)

    def close(self) -> None:
        self.phones.close()
        self.pbx.close()

    def request(self, method: str, phone: int, to: int, extra: str = "") -> bytes:
        user = "" if method == "REGISTER" else f"{to}@"
        name = f"{method}-{phone}-{to}-5f0c7a2e9b"
        return (
            f"{method} sip:{user}pbx.example.com SIP/2.0\r\n"
            f"Via: SIP/2.0/UDP {self.host};rport;branch=z9hG4bK{name}.{self.cseq}\r\n"
            f'From: "Desk {phone}" <sip:{phone}@pbx.example.com>;tag=3a91c04e7d\r\n'
            f"To: <sip:{to}@pbx.example.com>\r\nCall-ID: {name}@{self.host}\r\n"
            f"CSeq: {self.cseq} {method}\r\nMax-Forwards: 70\r\nExpires: 3600\r\n"
            f"Contact: <sip:{phone}@{self.host}:5060>\r\n{extra}Content-Length: 0\r\n\r\n"
        ).encode()

    def exchange(self, requests: list[bytes], status: int, extra: str) -> list[str]:
        """Passes requests to the PBX and its responses back. Returns those."""
        for request in requests:
            self.phones.sendto(request, self.server)
        for _ in requests:
            data, source = self.pbx.recvfrom(4096)
            text = data.decode()
            to = text.split("\r\nTo: ")[1].split("\r\n")[0]
            head = f"SIP/2.0 {status} X\r\n{''.join(COPIED.findall(text))}"
            tail = f"To: {to};tag=b40ad86a-99a5-41cc\r\n{extra}Content-Length: 0\r\n\r\n"
            self.pbx.sendto((head + tail).encode(), source)
        responses = [self.phones.recv(4096).decode() for _ in requests]
        if wrong := [one for one in responses if not one.startswith(f"SIP/2.0 {status}")]:
            raise Broken(f"expected {status}: {wrong[0]}")
        return responses

    def register(self, count: int) -> None:
        challenge = 'WWW-Authenticate: Digest realm="pbx", nonce="1798605288/0e4ae656287f99ab"\r\n'
        for first in range(0, count, WINDOW):
            self.cseq += 1
            requests = [self.request("REGISTER", one, one) for one in range(first, first + WINDOW)]
            responses, retries = self.exchange(requests, 401, challenge), []
            self.cseq += 1
            for response in responses:
                [phone] = re.findall(r"To: <sip:(\d+)", response)
                [asked] = re.findall(r"WWW-Authenticate: (.*)\r", response)
                proof = f'Authorization: {asked}, username="{phone}", response="{"0" * 32}"\r\n'
                retries.append(self.request("REGISTER", int(phone), int(phone), proof))
            self.exchange(retries, 200, "Expires: 3600\r\n")

    def subscribe(self, count: int) -> None:
        for phone in range(count):
            watched = range(phone + 1, phone + 1 + SUBSCRIPTIONS)
            requests = [self.request("SUBSCRIBE", phone, to, "Event: dialog\r\n") for to in watched]
            self.exchange(requests, 200, "Expires: 3600\r\n")


def refresh_cost(site: Site, server: Server, count: int) -> float:
    """Returns the CPU time of a refresh with its challenge, in microseconds."""
    site.register(count)
    before = cpu(server.programs)
    site.register(count)
    return float(cpu(server.programs) - before) / count * 1e6


def pbx(quick: bool) -> Iterator[tuple[str, float]]:
    count = 1000 if quick else 10000
    with closing(Machine()) as machine:
        program = servers.kamailio(machine, 1, config="kamailio-path.cfg")
        kamailio = Server(machine, machine.host(1), [program])
        with closing(Site(machine, kamailio)) as site:
            baseline = refresh_cost(site, kamailio, count)
    yield "A refresh with its 401, Kamailio with `path`, µs", baseline
    for members, label in (1, "one node"), (3, "three nodes together"):
        with closing(Machine()) as machine:
            nodes = Nodes(machine, members, routes=ROUTES.format(pbx=machine.host(200)))
            with closing(Site(machine, nodes)) as site:
                yield f"On {label}, to Kamailio", refresh_cost(site, nodes, count) / baseline
                before, total = memory(nodes.programs), count * SUBSCRIPTIONS
                site.subscribe(count)

            def has_all(nodes: Nodes = nodes, total: int = total) -> bool:
                return bool(nodes.status()["subscriptions"] == total)

            wait_for("the nodes have all subscriptions", has_all)
            time.sleep(2)
            size = (memory(nodes.programs) - before) / total / 1e3
            yield f"Each of {total:,} subscriptions on {label}, kB", size
