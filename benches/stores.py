"""The cost of a store, and what a store that hangs does to a shard."""

import signal
import socket
import time
from collections.abc import Iterator
from contextlib import closing

from load import Callers, measure
from machine import Machine, wait_for
from servers import Nodes

WAITS = 'ack = "disk"\n'
OPTIONS = """OPTIONS sip:{host} SIP/2.0\r
Via: SIP/2.0/UDP {me};branch=z9hG4bK{number};rport\r
From: <sip:bench@{me}>;tag=1\r
To: <sip:{host}>\r
Call-ID: {number}\r
CSeq: 1 OPTIONS\r
Max-Forwards: 70\r
Content-Length: 0\r
\r
"""


def slowest_options(machine: Machine, host: str, seconds: float) -> float:
    """Sends one OPTIONS after the other, and returns the longest response time in seconds."""
    slowest, until, me = 0.0, time.monotonic() + seconds, machine.host(204)
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
        probe.bind((me, 5060))
        probe.settimeout(5)
        while (start := time.monotonic()) < until:
            request = OPTIONS.format(host=host, me=me, number=time.monotonic_ns())
            probe.sendto(request.encode(), (host, 5060))
            try:
                probe.recv(4096)
            except TimeoutError:
                return 5
            slowest = max(slowest, time.monotonic() - start)
            time.sleep(0.02)
    return slowest


def stores(quick: bool) -> Iterator[tuple[str, float]]:
    for name, store in ("no store", ""), ('`ack = "disk"`', 'disk = "NODE.store"\n' + WAITS):
        with closing(Machine()) as machine:
            nodes = Nodes(machine, 3, store=store)
            time.sleep(3)  # A node accepts no call until all have read their stores.
            outcome = measure(nodes, 200, 3 if quick else 5)
        yield f"p99 of the setup time with {name}, ms", outcome.p99_ms
    with closing(Machine()) as machine:
        host = machine.host(205)
        redis = machine.start(
            "redis", "redis-server", "--bind", host, "--protected-mode", "no", "--save", ""
        )
        wait_for("Redis starts", lambda: "Ready to accept" in redis.log.read_text(), program=redis)
        nodes = Nodes(machine, 3, store=f'redis = "redis://{host}"\n{WAITS}')
        callers = Callers(machine, nodes.host, 50, 6)
        time.sleep(2)
        redis.send_signal(signal.SIGSTOP)
        slowest = slowest_options(machine, nodes.host, 3)
        failed = callers.outcome().failed
    yield "Redis hangs: slowest response to an OPTIONS, ms", slowest * 1e3
    yield "Redis hangs: calls that fail, of 300", failed
