"""Counts the wake-ups and datagrams of a cluster, which vary less between machines than times."""

import re
import time
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

from load import measure
from machine import Machine, processes
from servers import Nodes

RATE = 50
# Gossip about the start of the nodes has ended by then.
SETTLE_S = 5


def count_wakeups(nodes: Nodes) -> int:
    """Returns how often the threads of all nodes have blocked."""
    total = 0
    for process in processes(nodes.programs):
        for thread in process.glob("task/*/status"):
            try:
                status = thread.read_text()
            except OSError:
                continue  # The thread has just ended.
            total += sum(map(int, re.findall(r"(?m)^voluntary_ctxt_switches:\s*(\d+)", status)))
    return total


def count_datagrams() -> int:
    """Returns the UDP datagrams that all programs in this network namespace have sent."""
    lines = Path("/proc/net/snmp").read_text().splitlines()
    names, values = (line.split() for line in lines if line.startswith("Udp:"))
    return int(values[names.index("OutDatagrams")])


def wakeups(quick: bool) -> Iterator[tuple[str, float]]:
    seconds = 3 if quick else 6
    with closing(Machine()) as machine:
        nodes = Nodes(machine, 3, joins=True)
        time.sleep(SETTLE_S)

        woken, sent = count_wakeups(nodes), count_datagrams()
        time.sleep(seconds)
        woken, sent = count_wakeups(nodes) - woken, count_datagrams() - sent
        node_seconds = len(nodes.programs) * seconds
        yield "A node without calls: wake-ups per second", woken / node_seconds
        yield "A node without calls: datagrams per second", sent / node_seconds

        woken, sent = count_wakeups(nodes), count_datagrams()
        outcome = measure(nodes, RATE, seconds)
        woken, sent = count_wakeups(nodes) - woken, count_datagrams() - sent
    calls = float("nan") if outcome.failed else outcome.placed
    yield f"A `b2bua` call at {RATE} calls/s: wake-ups of all nodes", woken / calls
    yield f"A `b2bua` call at {RATE} calls/s: datagrams, including 13 of SIP", sent / calls
