"""Measures what a caller costs in a short and in a full queue, and how soon a free agent rings."""

import asyncio
import json
import re
import secrets
import socket
import statistics
import time
from collections import Counter, deque
from collections.abc import Iterator
from contextlib import closing
from http.client import HTTPConnection
from urllib.parse import urlencode

import servers
from machine import Broken, Machine, cpu

SIZES = 500, 5000
AGENTS = 500
# The callers that enter per second, and that leave.
RATE = 100
# Transactions end 32 s after their call's setup, and that work must not count as idling.
SETTLING_S = 35
PATIENCE_S = 30


def header(message: str, name: str) -> str:
    found = re.search(rf"(?im)^{name}: *(.*?)\r$", message)
    return found[1] if found else ""


class Phones(asyncio.DatagramProtocol):
    """The callers and the agents, without audio. A dialog is the head of its next request."""

    transport: asyncio.DatagramTransport

    def __init__(self, host: str, node: str) -> None:
        self.host, self.node = host, node
        self.pending: dict[str, asyncio.Future[str]] = {}
        self.invites: asyncio.Queue[str] = asyncio.Queue()
        self.seen: set[str] = set()

    async def listen(self) -> None:
        loop = asyncio.get_running_loop()
        self.transport, _ = await loop.create_datagram_endpoint(lambda: self, (self.host, 5060))
        own = self.transport.get_extra_info("socket")
        own.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1 << 22)

    def send(self, head: str, has_sdp: bool = False) -> None:
        body = ""
        if has_sdp:
            head += "Content-Type: application/sdp\r\n"
            body = f"v=0\r\no=- 1 1 IN IP4 {self.host}\r\ns=-\r\nc=IN IP4 {self.host}\r\n"
            body += "t=0 0\r\nm=audio 9 RTP/AVP 0\r\n"
        head += f"Contact: <sip:phone@{self.host}>\r\nContent-Length: {len(body)}\r\n"
        self.transport.sendto(f"{head}\r\n{body}".encode(), (self.node, 5060))

    def head(self, method: str, number: int, dialog: str) -> str:
        via = f"Via: SIP/2.0/UDP {self.host};branch=z9hG4bK{secrets.token_hex(8)}"
        return f"{method} {dialog}{via}\r\nCSeq: {number} {method}\r\nMax-Forwards: 70\r\n"

    @staticmethod
    def dialog(target: str, ours: str, theirs: str, call_id: str) -> str:
        return f"{target} SIP/2.0\r\nFrom: {ours}\r\nTo: {theirs}\r\nCall-ID: {call_id}\r\n"

    async def transact(self, head: str, has_sdp: bool = False) -> str:
        final = asyncio.get_running_loop().create_future()
        self.pending[header(head, "Call-ID") + header(head, "CSeq")] = final
        for _ in range(2 * PATIENCE_S):
            self.send(head, has_sdp)
            if (await asyncio.wait([final], timeout=0.5))[0]:
                if not final.result().startswith("SIP/2.0 200"):
                    raise Broken(f"a request was rejected: {final.result()}")
                return str(final.result())
        raise Broken(f"no response to {head}")

    async def call(self) -> str:
        uri, call_id = f"sip:support@{self.node}", secrets.token_hex(8)
        ours = f"<sip:phone@{self.host}>;tag=t"
        invite = self.head("INVITE", 1, self.dialog(uri, ours, f"<{uri}>", call_id))
        answer = await self.transact(invite, has_sdp=True)
        target = header(answer, "Contact").strip("<").partition(">")[0]
        dialog = self.dialog(target, ours, header(answer, "To"), call_id)
        self.send(self.head("ACK", 1, dialog))
        return dialog

    async def hang_up(self, dialog: str) -> None:
        await self.transact(self.head("BYE", 2, dialog))

    def datagram_received(self, data: bytes, _source: object) -> None:
        message = data.decode()
        call_id, to = header(message, "Call-ID"), header(message, "To")
        if message.startswith("SIP/2.0"):
            name = call_id + header(message, "CSeq")
            if not message.startswith("SIP/2.0 1") and name in self.pending:
                self.pending.pop(name).set_result(message)
        elif not message.startswith("ACK"):
            copied = re.findall(r"(?im)^(?:Via|From|Call-ID|CSeq):.*\n", message)
            ours = to if ";tag=" in to else f"{to};tag=t"
            is_invite = message.startswith("INVITE")
            self.send(f"SIP/2.0 200 OK\r\n{''.join(copied)}To: {ours}\r\n", is_invite)
            if is_invite and ours != to and call_id not in self.seen:
                self.seen.add(call_id)
                target = header(message, "Contact").strip("<").partition(">")[0]
                self.invites.put_nowait(self.dialog(target, ours, header(message, "From"), call_id))


class Bench:
    """Three nodes, and an application that puts each caller into the same queue."""

    def __init__(self, machine: Machine) -> None:
        self.host = machine.host(204)
        table = f'[app]\nkind = "a"\n[app.a]\nurl = "http://{self.host}:9000/"\n'
        self.nodes = servers.Nodes(machine, 3, routes=table)
        self.phones = Phones(machine.host(200), self.nodes.host)
        self.waiting: deque[str] = deque()
        self.talking: deque[str] = deque()
        self.has_refused = asyncio.Event()
        self.placed: set[str] = set()
        self.entered = 0

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            while head := await reader.readuntil(b"\r\n\r\n"):
                length = int(header(head.decode(), "Content-Length"))
                body = json.dumps(self.respond(json.loads(await reader.readexactly(length))))
                writer.write(
                    f"HTTP/1.1 200 OK\r\nContent-Length: {len(body)}\r\n\r\n{body}".encode()
                )
        except (OSError, EOFError, asyncio.CancelledError):
            writer.close()

    def respond(self, event: dict[str, str]) -> dict[str, object]:
        if event["event"] == "queued":
            self.placed.add(event["call"])
        if event["event"] == "dequeued" and event["why"] == "full":
            self.has_refused.set()
        if event["event"] != "incoming":
            return {}
        return {"do": [{"enqueue": {"name": "support", "music": ""}}]}

    async def enter(self) -> None:
        self.entered += 1
        self.waiting.append(await self.phones.call())

    async def leave_and_enter(self, is_first: bool) -> None:
        await self.phones.hang_up(self.waiting.popleft() if is_first else self.waiting.pop())
        await self.enter()

    async def all_are_placed(self) -> None:
        deadline = time.monotonic() + PATIENCE_S
        while len(self.placed) < self.entered:
            if time.monotonic() > deadline:
                raise Broken(f"only {len(self.placed)} of {self.entered} callers got a place")
            await asyncio.sleep(0.01)

    async def fill(self, size: int) -> None:
        while missing := size - len(self.waiting):
            batch = (self.enter() for _ in range(min(missing, RATE // 2)))
            await asyncio.gather(asyncio.sleep(0.1), *batch)
        await self.all_are_placed()

    async def cost(self, is_first: bool, seconds: int, settling_s: int) -> float:
        """Returns the CPU time per caller that leaves and is replaced, in microseconds."""
        await asyncio.sleep(settling_s)
        before = cpu(self.nodes.programs)
        await asyncio.sleep(seconds)
        idling = (cpu(self.nodes.programs) - before) / seconds

        began, before = time.monotonic(), cpu(self.nodes.programs)
        for _ in range(10 * seconds):
            batch = (self.leave_and_enter(is_first) for _ in range(RATE // 10))
            await asyncio.gather(asyncio.sleep(0.1), *batch)
            await self.all_are_placed()
        used = cpu(self.nodes.programs) - before - idling * (time.monotonic() - began)
        return float(1e6 * used / (RATE * seconds))

    def log_in(self, number: int) -> int:
        """Logs an agent in through the admin API, and returns the status."""
        agent = f"sip:agent{number}@{self.phones.host}"
        query = urlencode({"name": "support", "agent": agent, "state": "available"})
        with closing(HTTPConnection(self.nodes.host, 8060, timeout=PATIENCE_S)) as admin:
            admin.request(
                "POST", f"/v1/queues/agents?{query}", "{}", {"Content-Type": "application/json"}
            )
            return admin.getresponse().status

    async def next_conversation(self) -> str:
        try:
            return await asyncio.wait_for(self.phones.invites.get(), PATIENCE_S)
        except TimeoutError:
            raise Broken(f"no agent rings beside the {len(self.talking)} that talk") from None

    async def reach_limits(self) -> None:
        """Lets all agents talk while the queue is full. A further one of either must be refused."""
        statuses = await asyncio.gather(*(asyncio.to_thread(self.log_in, n) for n in range(AGENTS)))
        if set(statuses) != {200} or await asyncio.to_thread(self.log_in, AGENTS) != 409:
            raise Broken(f"the queue does not take exactly {AGENTS} agents: {Counter(statuses)}")
        while len(self.talking) < AGENTS:
            self.talking.append(await self.next_conversation())
            self.waiting.popleft()

        await self.fill(SIZES[-1])
        await self.phones.call()
        try:
            await asyncio.wait_for(self.has_refused.wait(), PATIENCE_S)
        except TimeoutError:
            raise Broken("the full queue has not refused a caller") from None

    async def ringing_delays(self, count: int) -> list[float]:
        """Returns the times from an agent's BYE to its next INVITE, in milliseconds."""
        delays = []
        for _ in range(count):
            await asyncio.sleep(0.3)
            ended_at = time.monotonic()
            await self.phones.hang_up(self.talking.popleft())
            self.talking.append(await self.next_conversation())
            delays.append(1000 * (time.monotonic() - ended_at))
        return delays


def queues(quick: bool) -> Iterator[tuple[str, float]]:
    """Yields each figure as soon as it is known, because a round takes seven minutes."""
    seconds, settling_s = (2, 0) if quick else (20, SETTLING_S)
    short, full = SIZES

    # The nodes end before the loop, so that they open no connection while it closes.
    with asyncio.Runner() as loop, closing(Machine()) as machine:
        bench = Bench(machine)
        loop.run(asyncio.start_server(bench.serve, bench.host, 9000, backlog=1024))
        loop.run(bench.phones.listen())

        # When the first caller leaves, all others get a new position.
        costs = {}
        for size in SIZES:
            # The margin is for callers whose successors reach the host before their own exit.
            loop.run(bench.fill(size - RATE // 5))
            for place in "last", "first":
                cost = loop.run(bench.cost(place == "first", seconds, settling_s))
                if size == short:
                    costs[place] = cost
                    yield f"A caller enters, and the {place} of {short} leaves, µs", cost
                else:
                    yield f"The same with the {place} of {full:,}, as a ratio", cost / costs[place]

        loop.run(bench.reach_limits())
        delays = loop.run(bench.ringing_delays(10 if quick else 100))
        yield "From an agent's BYE to its next INVITE at p50, ms", statistics.median(delays)
        yield "The longest of those times, ms", max(delays)
