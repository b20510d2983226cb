"""The owner of idle B2BUA calls fails, and each node has its own address. Prints when the first and
the last endpoint get the new address. These scenarios are a benchmark."""

import asyncio
import re
import signal
import socket
import time
from functools import partial

from hosts import FAR, HERE, until

COPIED = re.compile(r"(?im)^(?:via|from|to|call-id|cseq):.*\n")


def header(message, name):
    return re.search(rf"(?im)^{name}: *(.*)\r", message)[1]


class Endpoints(asyncio.DatagramProtocol):
    """One side of many calls. It accepts every request, and uses little CPU time."""

    def __init__(self, address):
        self.address, self.place = address, f"{address[0]}:{address[1]}"
        self.fields = f"Contact: <sip:{self.place}>\r\nAllow: INVITE, ACK, BYE, UPDATE\r\n"
        # By Call-ID: our To header, the time and source of the first refresh, and the last status.
        self.dialogs, self.refreshes, self.statuses = {}, {}, {}
        self.ended = set()

    async def start(self):
        loop = asyncio.get_running_loop()
        self.transport, _ = await loop.create_datagram_endpoint(lambda: self, self.address)
        own = self.transport.get_extra_info("socket")
        own.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1 << 22)
        return self

    def send(self, head, to, has_sdp):
        sdp = f"v=0\r\no=- 1 1 IN IP4 {HERE}\r\ns=-\r\nc=IN IP4 {self.address[0]}\r\nt=0 0\r\n"
        sdp = (sdp + "m=audio 4000 RTP/AVP 0\r\n") * has_sdp
        head += self.fields + "Content-Type: application/sdp\r\n" * has_sdp
        self.transport.sendto(f"{head}Content-Length: {len(sdp)}\r\n\r\n{sdp}".encode(), to)

    def request(self, method, call, to):
        head = (
            f"{method} sip:far@{to[0]} SIP/2.0\r\n"
            f"Via: SIP/2.0/UDP {self.place};branch=z9hG4bK{method}{call}\r\nMax-Forwards: 70\r\n"
            f"From: <sip:a@{HERE}>;tag=a\r\nTo: {self.dialogs.get(call, '<sip:far@site>')}\r\n"
            f"Call-ID: {call}\r\nCSeq: {1 + (method == 'BYE')} {method}\r\n"
        )
        self.send(head, to, method == "INVITE")

    def datagram_received(self, data, source):
        message = data.decode()
        first, second = message.split(" ", 2)[:2]
        call = header(message, "call-id")
        if first == "SIP/2.0":
            method = header(message, "cseq").split()[1]
            self.statuses[call, method] = max(second, self.statuses.get((call, method), ""))
            if (method, second) == ("INVITE", "200"):
                self.dialogs[call] = header(message, "to")
                self.request("ACK", call, source)
        elif first != "ACK":
            head = "SIP/2.0 200 OK\r\n" + "".join(COPIED.findall(message))
            if first == "BYE":
                self.ended.add(call)
            elif "tag=" in header(message, "to"):
                self.refreshes.setdefault(call, (time.monotonic(), source))
            else:
                head = re.sub(r"(?im)^(to:.*)\r", r"\1;tag=b\r", head)
            self.send(head, source, first == "INVITE")

    async def transact(self, method, call, to):
        async def final_status():
            self.request(method, call, to)
            await asyncio.sleep(0.5)
            return self.statuses.get((call, method), "") >= "200"

        await until(f"a response to {method} {call}", final_status)
        assert self.statuses[call, method] == "200", (call, method, self.statuses[call, method])

    async def transact_all(self, method, targets):
        tasks = []
        for call, to in targets.items():
            tasks.append(asyncio.ensure_future(self.transact(method, call, to)))
            await asyncio.sleep(0.004)
        await asyncio.gather(*tasks)


async def pause_repeatedly(site, owner):
    for _ in range(10):
        owner.freeze()
        await asyncio.sleep(0.2)
        owner.process.send_signal(signal.SIGCONT)
        await asyncio.sleep(0.3)
    print(f"  {site.metric('takeovers_total'):.0f} takeovers after ten pauses of 200 ms")


async def recovery(site, fault, count):
    site.shards = 1
    site.tables = f'[replication]\ncopies = 2\n[[peer]]\nname = "all"\nsources = ["{HERE}"]'
    owner, *_ = await site.cluster(["alice"], virtual=False)
    sides = callers, callees = [await Endpoints(one).start() for one in ((HERE, 5070), FAR)]
    await callers.transact_all("INVITE", {f"c{at}": (owner.address, 5060) for at in range(count)})
    await until("all calls are replicated", lambda: owner.command("safe-to-stop"))
    if fault == "paused":
        return await pause_repeatedly(site, owner)

    def refreshed_at():
        return [at for side in sides for at, _ in side.refreshes.values()]

    start = time.monotonic()
    if fault == "stopped":
        await owner.leave()
        assert len(refreshed_at()) == 2 * count, "the node exited before all endpoints had moved"
    elif fault == "killed":
        owner.kill()
    else:
        owner.away()
    await until("all endpoints have moved", lambda: len(refreshed_at()) == 2 * count)
    first, last = min(refreshed_at()) - start, max(refreshed_at()) - start
    print(f"  {2 * count} endpoints: the first after {first:.2f} s, the last after {last:.2f} s")
    await callers.transact_all("BYE", {call: to for call, (_, to) in callers.refreshes.items()})
    await until("all callees get a BYE", lambda: len(callees.ended) == count)
    assert not callers.ended


SCENES = {
    f"full-recovery-{fault}": partial(recovery, fault=fault, count=2000)
    for fault in ("killed", "vanished", "stopped", "paused")
}
