"""A user agent by script: the other end of a real phone's call, a trunk's stand-in, one of a crowd.
Like real phones it says nothing twice over a connection, and comes back with a REGISTER alone."""

import asyncio
import re
import secrets
import ssl
import time

from hosts import HERE, PASSWORD, PATIENCE, PORTS, md5, until

ANYBODY = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
ANYBODY.check_hostname, ANYBODY.verify_mode = False, ssl.CERT_NONE
ALLOW = "Allow: INVITE, ACK, BYE, CANCEL, OPTIONS, INFO, UPDATE"
TASKS = set()
# All phones share one thread: with more handshakes at once, on a busy machine, each takes more than its 5 s.
HANDSHAKES = asyncio.Semaphore(16)


def beside(work):
    """Runs it meanwhile; asyncio itself keeps no task alive."""
    task = asyncio.ensure_future(work)
    TASKS.add(task)
    task.add_done_callback(TASKS.discard)
    return task


def inside(value):
    return re.search("<(.*?)>", value)[1]


def parameters(value):
    return {name: quoted or bare for name, quoted, bare in re.findall(r'(\w+)=(?:"(.*?)"|([^,\s]*))', value)}


def digest(said, method, password):
    """The response that goes with these parameters (RFC 2617, qop=auth)."""
    known = md5(said["username"], said["realm"], password)
    return md5(known, said["nonce"], said["nc"], said["cnonce"], "auth", md5(method, said["uri"]))


def text(lines, body=""):
    kind = ["Content-Type: application/sdp"] if body else []
    return "\r\n".join([*lines, *kind, f"Content-Length: {len(body)}", "", body]).encode()


class Message:
    def __init__(self, data, source):
        self.head, _, self.body = data.decode().partition("\r\n\r\n")
        first, self.uri, _ = self.head.split(" ", 2)
        self.status = int(self.uri) if first == "SIP/2.0" else None
        self.source, self.method = source, self["CSeq"].split()[1]
        self.transaction = (re.search("branch=([^;,]*)", self["Via"])[1], self.method)

    def all(self, name):
        return re.findall(rf"(?im)^{name}: *(.*?)\r?$", self.head)

    def __getitem__(self, name):
        return "".join(self.all(name)[:1])


class Call:
    def __init__(self, agent, name, ours, theirs, target, web):
        self.agent, self.name, self.ours, self.theirs, self.target = agent, name, ours, theirs, target
        self.number, self.version, self.heard, self.web, self.setup = 0, 0, [], web, "active"
        agent.calls[name] = self
        # The other side's newest description.
        self.told = ""

    def describe(self, direction, setup="actpass"):
        self.version += 1
        media = f"m=audio 9 {'UDP/TLS/RTP/SAVPF' if self.web else 'RTP/AVP'} 0"
        lines = ["v=0", f"o=- 1 {self.version} IN IP4 {HERE}", "s=-", f"c=IN IP4 {HERE}", "t=0 0", media]
        lines += ["a=rtpmap:0 PCMU/8000", f"a={direction}"]
        if self.web:  # what a browser insists on; no packet ever flows
            lines += ["a=mid:0", "a=rtcp-mux", "a=ice-ufrag:none", f"a=ice-pwd:{'n' * 24}", f"a=setup:{setup}"]
            lines += ["a=fingerprint:sha-256 " + ":".join(["AB"] * 32)]
        return "\r\n".join(lines) + "\r\n"

    def write(self, method, branch, fields=(), body=""):
        agent = self.agent
        via = f"SIP/2.0/{agent.by.upper()} {agent.place};rport;branch={branch}"
        lines = [f"{method} {self.target} SIP/2.0", f"Via: {via}", f"From: {self.ours}", f"To: {self.theirs}"]
        lines += [f"Call-ID: {self.name}", f"CSeq: {self.number} {method}", "Max-Forwards: 70"]
        return text([*lines, *agent.about(), *fields], body)

    async def ask(self, method, direction="sendrecv", proof=()):
        """The final response to a request; a question for the password is answered once."""
        self.number += 1
        branch = "z9hG4bK" + secrets.token_hex(8)
        request = self.write(method, branch, proof, self.describe(direction) if method == "INVITE" else "")
        final = await self.agent.transact((branch, method), request, self)
        asked = parameters(final["WWW-Authenticate"])
        if method == "INVITE":
            before, self.theirs = self.theirs, final["To"]
            if final.status == 200:
                self.target, branch = inside(final["Contact"]), branch + "k"
                self.told = final.body
            self.agent.said[final.transaction] = ack = self.write("ACK", branch)
            self.agent.send(ack, final.source)
            self.theirs = before if asked else self.theirs
        if not asked or proof and not self.answers_again(asked):
            return final
        said = dict(username=self.agent.user, realm=asked["realm"], nonce=asked["nonce"], uri=self.target)
        said.update(nc="00000001", cnonce="c", qop="auth")
        said.update({"opaque": asked["opaque"]} if "opaque" in asked else {})
        said["response"] = digest(said, method, self.agent.password)
        self.proof = ["Authorization: Digest " + ", ".join(f'{name}="{value}"' for name, value in said.items())]
        return await self.ask(method, direction, self.proof)

    def answers_again(self, challenge):
        """Whether it answers this challenge to a request that already had credentials."""
        return False

    async def does(self, method, direction="sendrecv"):
        """The same for what has to succeed, at the latest when nothing else is under way."""
        for _ in range(10):
            final = await self.ask(method, direction)
            if final.status != 491:
                break
            await asyncio.sleep(1)
        assert final.status == 200, final.head
        return final

    def count(self, method, words=""):
        return sum(one.method == method and words in one.body for one in self.heard)

    async def hears(self, method, words="", times=1, patience=PATIENCE):
        await until(f"{self.name} hears {method} {words}", lambda: self.count(method, words) >= times, patience)

    def accept(self, request):
        direction = "recvonly" if "a=sendonly" in request.body else "sendrecv"
        offers = request.method == "INVITE" or request.method == "UPDATE" and request.body
        self.told = offers and request.body or self.told
        acks = self.count("ACK")
        reply = self.agent.reply(request, 200, body=self.describe(direction, self.setup) if offers else "")

        async def repeat():
            for pause in 0.5, 1, 2, 4, 4, 4, 4:
                await asyncio.sleep(pause)
                if self.count("ACK") > acks:
                    return
                self.agent.send(reply, request.source)

        if request.method == "INVITE" and self.agent.by == "udp":
            beside(repeat())


class Agent(asyncio.DatagramProtocol):
    """Over UDP it speaks to the addresses that `doors` gives, or where a URI says."""

    new_call, password = Call, PASSWORD

    def __init__(self, user, by="udp", doors=None):
        self.user, self.by, self.doors, self.place = user, by, doors, f"{user}.invalid"
        self.calls, self.called, self.open, self.said = {}, {}, {}, {}
        # Whether it answers INVITEs by itself; when its connections ended; what it does then.
        self.answers, self.ends, self.last_word = True, [], lambda: None
        self.registered = asyncio.Event()
        self.has_ringback = False

    def about(self):
        way = "" if self.by == "udp" else f";transport={self.by}"
        return [f"Contact: <sip:{self.user}@{self.place}{way}>", ALLOW]

    def objection(self, request):
        """A status and fields to refuse a request with."""

    async def listen(self, address, context=None):
        self.place = "%s:%d" % address
        if self.by == "udp":
            self.socket, _ = await asyncio.get_running_loop().create_datagram_endpoint(lambda: self, address)
        else:
            self.socket = await asyncio.start_server(self.read, *address, ssl=context)
        return self

    async def register(self):
        """Registers, and does so again whenever its connection has ended."""
        beside(self.stay())
        await asyncio.wait_for(self.registered.wait(), 2 * PATIENCE)
        return self

    def binding(self):
        me = f"<sip:{self.user}@example.com>"
        return Call(self, secrets.token_hex(8), f"{me};tag=r", me, "sip:example.com", False)

    async def stay(self):
        binding = self.binding()

        async def bind():
            await binding.does("REGISTER")
            self.registered.set()

        while True:
            try:
                async with HANDSHAKES:
                    self.door = secrets.choice(self.doors())
                    ends = await connect(self.door, self.by)
            except (OSError, EOFError):
                await asyncio.sleep(0.2)
                continue
            binds = beside(bind())
            await self.read(*ends)
            binds.cancel()
            if self.registered.is_set():
                self.ends.append(time.monotonic())
            self.registered.clear()

    async def read(self, reader, writer):
        self.writer = writer
        try:
            while True:
                message = await (unframe(reader) if self.by == "wss" else cut(reader))
                self.datagram_received(message, None)
        except (OSError, EOFError):
            self.last_word()
            writer.close()

    def send(self, data, to):
        if self.by == "udp":
            self.socket.sendto(data, to)
        else:  # the mask of a WebSocket's frame changes nothing here
            kind = b"\x81" if data.decode(errors="ignore").encode() == data else b"\x82"
            head = kind + b"\xfe" + len(data).to_bytes(2, "big") + bytes(4) if self.by == "wss" else b""
            self.writer.write(head + data)

    async def transact(self, name, request, call):
        final = self.open[name] = asyncio.get_running_loop().create_future()
        host = re.match(r"sip:(?:.*@)?([^:;]*)", call.target)[1]
        for turn in range(2 * PATIENCE):
            if turn == 0 or self.by == "udp":
                self.send(request, (secrets.choice(self.doors()) if self.doors else host, 5060))
            if (await asyncio.wait([final], timeout=0.5))[0]:
                return final.result()
        raise AssertionError(f"no answer to {request.decode()}")

    def dial(self, uri, web=False):
        name = secrets.token_hex(8)
        call = self.new_call(self, name, f"<sip:{self.user}@example.com>;tag=t", f"<{uri}>", uri, web)
        call.setup = "passive"
        return call

    async def call(self, uri, web=False):
        call = self.dial(uri, web)
        await call.does("INVITE")
        return call

    async def call_for(self, user):
        return await until(f"a call for {user}", lambda: self.called.pop(user, None))

    def reply(self, request, status, fields=(), body=""):
        copied = [f"{name}: {value}" for name in ("Via", "From", "Call-ID", "CSeq") for value in request.all(name)]
        to = request["To"] + ("" if ";tag=" in request["To"] else ";tag=t")
        reply = text([f"SIP/2.0 {status} So", *copied, f"To: {to}", *self.about(), *fields], body)
        self.said[request.transaction] = reply
        self.send(reply, request.source)
        return reply

    def datagram_received(self, data, source):
        message = Message(data, source)
        self.has_ringback |= message.status == 180
        if message.transaction in self.said:
            self.send(self.said[message.transaction], source)
        elif not message.status:
            self.serve(message)
        elif message.status >= 200 and message.transaction in self.open:
            self.open.pop(message.transaction).set_result(message)
        elif message.body and message.transaction in self.open:
            self.calls[message["Call-ID"]].told = message.body

    def serve(self, request):
        call, method = self.calls.get(request["Call-ID"]), request.method
        objection = self.objection(request)
        if method == "ACK":
            if call and request.body:
                call.told = request.body
            return call and not objection and call.heard.append(request)
        if objection:
            return self.reply(request, *objection)
        if not call and method == "INVITE" and ";tag=" not in request["To"]:
            call = self.new_call(self, request["Call-ID"], request["To"] + ";tag=t", request["From"], "", "SAVPF" in request.body)
            self.called[re.match("sip:([^@]*)", request.uri)[1]] = call
        if not call:
            return self.reply(request, 200 if method == "OPTIONS" else 481)
        call.heard.append(request)
        if method in ("INVITE", "UPDATE"):
            call.target = inside(request["Contact"])
        if method == "INVITE" and not self.answers:
            return self.reply(request, 100 if call.version else 180)
        call.accept(request)
        if method == "CANCEL" and not call.version:
            self.reply(call.heard[0], 487)


async def connect(door, by):
    reader, writer = await asyncio.open_connection(door, PORTS[by], ssl=None if by == "tcp" else ANYBODY)
    if by == "wss":
        writer.write(
            b"GET / HTTP/1.1\r\nHost: example.com\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n"
            b"Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\nSec-WebSocket-Version: 13\r\n"
            b"Sec-WebSocket-Protocol: sip\r\n\r\n"
        )
        await reader.readuntil(b"\r\n\r\n")
    return reader, writer


async def cut(reader):
    head = await reader.readuntil(b"\r\n\r\n")
    return head + await reader.readexactly(int(re.search(rb"Content-Length: *(\d+)", head)[1]))


async def unframe(reader):
    while True:
        kind, length = await reader.readexactly(2)
        if length == 126:
            length = int.from_bytes(await reader.readexactly(2), "big")
        body = await reader.readexactly(length)
        if kind == 0x81:
            return body
