"""The parts of `report`. Each runs one round, and yields its figures by label."""

import re
import shutil
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import closing
from functools import partial

import asterisk
import opensips
import servers
from conferences import conferences
from conversations import conversations
from detection import detection
from history import history
from load import Callers, Crowd, Outcome, measure
from machine import Broken, Machine, cpu, memory, wait_for
from pbx import pbx
from recordings import recordings
from servers import ROOT, Nodes, Server
from speech import speech
from stores import stores
from twiml import twiml
from voice_agents import streams, streams_soak
from wakeups import wakeups

Figures = Iterator[tuple[str, float]]
Starter = Callable[[Machine], Server]

STANDALONE: Starter = partial(Nodes, count=1)
B2BUA: Starter = partial(Nodes, count=3, joins=True)
# A comparison is void if more than this share of the calls fails.
FAILURES_MAX = 0.01


def valid_cost(outcome: Outcome) -> float:
    return outcome.us if outcome.failed <= outcome.placed * FAILURES_MAX else float("nan")


def cost(start: Starter, rate: int, quick: bool) -> float:
    """Returns the CPU time per call of a new server, in microseconds."""
    with closing(Machine()) as machine:
        return valid_cost(measure(start(machine), rate, 3 if quick else 6))


def rates(quick: bool) -> Figures:
    peers: dict[str, Starter] = {"SIPp's UAS": servers.sipp}
    if shutil.which("kamailio"):
        peers["Kamailio"] = servers.kamailio_dialogs
    if asterisk.fetch():
        peers["Asterisk"] = asterisk.start
    if opensips.BUILD:
        peers["OpenSIPS"] = partial(opensips.start, opensips.BUILD.resolve())

    comparisons: list[tuple[str, Starter, int, list[str]]] = [
        ("Standalone `answer`", STANDALONE, 4000, ["SIPp's UAS"]),
        ("Replicated `b2bua`", B2BUA, 500, ["OpenSIPS", "Kamailio"]),
        ("Replicated `b2bua`", B2BUA, 50, ["OpenSIPS", "Kamailio", "Asterisk"]),
    ]
    for name, start, rate, compared in comparisons:
        own = cost(start, rate, quick)
        yield f"{name} at {rate:,} calls/s, µs", own
        for peer in compared:
            other = cost(peers[peer], rate, quick) if peer in peers else float("nan")
            yield f"{name} at {rate:,} calls/s, ratio to {peer}", own / other


def shards(quick: bool) -> Figures:
    starters = [partial(Nodes, count=3, joins=True, shards=count) for count in (1, 8)]
    one, eight = (cost(start, 500, quick) for start in starters)
    yield "Replicated `b2bua` at 500 calls/s, eight shards to one", eight / one


def routes(quick: bool) -> Figures:
    route = "[[route]]\nmatch = {{ uri = '^sip:49{:05}@' }}\nto = ['sip:a@127.0.0.1:9']\n"
    tables = ["".join(map(route.format, range(count))) for count in (10, 10000)]
    starters = [partial(Nodes, count=1, joins=True, routes=one) for one in tables]
    few, many = (cost(one, 1000, quick) for one in starters)
    yield "CPU time of a call behind 10,000 number routes, ratio to 10 routes", many / few


def baselines(quick: bool) -> Figures:
    yield "A minimal stateless UAS at 4,000 calls/s, µs", cost(servers.floor, 4000, quick)
    if shutil.which("kamailio"):
        stateless = cost(servers.kamailio_stateless, 4000, quick)
        yield "Kamailio as a stateless UAS at 4,000 calls/s, µs", stateless
        yield "Two Kamailios with DMQ at 500 calls/s, µs", cost(servers.kamailio_dmq, 500, quick)


def offer(start: Starter, rate: int, quick: bool) -> tuple[float, float]:
    """Returns the calls that a new server completes per second, and the p99 of their setup time."""
    seconds = 3 if quick else 6
    with closing(Machine()) as machine:
        callers = Callers(machine, start(machine).host, rate, seconds * 2)
        time.sleep(seconds)
        callers.seconds = 0  # Only the calls under way are awaited.
        outcome = callers.end()
    if outcome.placed < 0.9 * rate * seconds:
        return float("nan"), float("nan")  # SIPp has not kept up.
    return (outcome.placed - outcome.failed) / seconds, outcome.p99_ms


def overload(quick: bool) -> Figures:
    for name, start, rate in (
        ("Standalone", STANDALONE, 8000),
        ("Replicated", B2BUA, 2000),
    ):
        peak, p99 = offer(start, rate, quick)
        yield f"{name}, {rate:,} calls/s offered: completed per second", peak
        yield f"{name}, {rate:,} calls/s offered: p99, ms", p99
        # SIPp's start takes a part of the time, so the full rate is never reached.
        while peak >= 0.95 * rate:
            rate = rate * 4 // 3
            peak = max(peak, offer(start, rate, quick)[0])
        yield f"{name}: capacity, calls/s", peak
        if peak > 0:
            completed, p99 = offer(start, int(2 * peak), quick)
            yield f"{name}, twice that offered: completed, % of capacity", 100 * completed / peak
            yield f"{name}, twice that offered: p99, ms", p99


def held(quick: bool) -> Figures:
    count = 5000 if quick else 20000
    with closing(Machine()) as machine:
        nodes, crowd = Nodes(machine, 3), Crowd(machine)
        sizes = []
        for _ in range(3):
            crowd.call(count, 3000, [nodes.host])
            time.sleep(5 if quick else 36)  # The INVITE transactions last 32 s.
            sizes.append([memory([node]) for node in nodes.programs])

    # The first burst also leaves memory with the allocator, which the later ones reuse.
    grown = [(last - first) / (2 * count) for first, _, last in zip(*sizes, strict=True)]
    yield "Each further established `answer` call on the owner, kB", grown[0] / 1e3
    yield "Each of its two replicas, kB", sum(grown[1:]) / 2 / 1e3

    with closing(Machine()) as machine:
        server = B2BUA(machine)
        empty = memory(server.programs)
        size = measure(server, 1000, count // 1000).memory - empty
    yield f"Each of {count:,} ended `b2bua` calls on all nodes together, kB", size / count / 1e3


def scenario(name: str, label: str) -> Figures:
    play = [sys.executable, f"{ROOT}/cluster-tests/tests/site/play.py"]
    command = [*play, f"{servers.BUILT}/callring", name]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    times = re.search(r"first after ([0-9.]+) s, the last after ([0-9.]+) s", done.stdout)
    if done.returncode or not times:
        raise Broken(done.stdout + done.stderr)
    yield f"{label}: first endpoint, s", float(times[1])
    yield f"{label}: last endpoint, s", float(times[2])


def recovery(quick: bool) -> Figures:
    yield from scenario("full-recovery-killed", "The process is killed")
    yield from scenario("full-recovery-vanished", "The host vanishes")
    if not quick:
        yield from scenario("full-recovery-stopped", "SIGTERM")


def redials(_quick: bool) -> Figures:
    yield from scenario("full-redial", "Connected to the other server")


def takeover(calls: int, rate: int) -> Figures:
    """Places calls on one node at this rate, and kills that node."""
    with closing(Machine()) as machine:
        # Three must remain for the three copies of each call.
        nodes, crowd = Nodes(machine, 4), Crowd(machine)
        crowd.call(calls, rate, [nodes.host])
        count = crowd.order("told")["standing"]
        if count < 10000:
            raise Broken(f"only {count} calls were answered, but the sample needs 10,000")
        wait_for("all calls are replicated", lambda: nodes.status()["under_replicated"] == 0)
        callers = Callers(machine, machine.host(2), 200, 300)
        time.sleep(1)
        start = time.monotonic()
        nodes.kill(1)

        def has_recovered() -> bool:
            time.sleep(0.2)  # After a change of members, a request counts all calls again.
            status = nodes.status(2)
            return bool(status["calls_owned"] >= count and status["under_replicated"] == 0)

        wait_for("all calls are taken over and replicated", has_recovered, 300)
        elapsed = time.monotonic() - start
        moved, new = crowd.order("told")["moved"], callers.end()
        sample = crowd.check(10000, 3000, [machine.host(2), machine.host(3)])
    yield "Calls on the killed node", count
    yield "Time until all are taken over and replicated again, s", elapsed
    yield "Endpoints that have the new address by then", moved
    yield "Calls that do not respond afterwards, of 10,000", 10000 - sample["answered"]
    yield "New calls that fail meanwhile", new.failed
    yield "p99 of their setup time, ms", new.p99_ms


def deaths(quick: bool) -> Figures:
    return takeover(20000, 1500) if quick else takeover(100000, 6000)


def resting(nodes: Nodes, seconds: float) -> list[float]:
    """Returns the cores that each node uses, once gossip about earlier changes has ended."""
    time.sleep(5)
    before = [cpu([node]) for node in nodes.programs]
    time.sleep(seconds)
    return [(cpu([node]) - old) / seconds for node, old in zip(nodes.programs, before, strict=True)]


def idle(quick: bool) -> Figures:
    with closing(Machine()) as machine:
        nodes = Nodes(machine, 3)
        empty = resting(nodes, 3 if quick else 10)[0]
        Crowd(machine).call(1000, 1000, [nodes.host])
        time.sleep(0 if quick else 30)  # The INVITE transactions last 32 s.
        holding = resting(nodes, 3 if quick else 10)[0]
    yield "Without calls, ms/s", empty * 1e3
    yield "With 1,000 calls, to that", holding / empty


def scaling(quick: bool) -> Figures:
    rate, seconds = 500, 3 if quick else 6
    costs: dict[str, list[float]] = {"empty": [], "idle": []}
    for count in (3, 10, 30):
        with closing(Machine()) as machine:
            nodes = Nodes(machine, count)
            bases = [sum(resting(nodes, 2))]
            # A node sends heartbeats only while it has a record.
            Crowd(machine).call(300, 1000, [nodes.host])
            bases.append(sum(resting(nodes, 2)))
            start = time.monotonic()
            total = valid_cost(measure(nodes, rate, seconds))
            us_per_core = 1e6 * (time.monotonic() - start) / (rate * seconds)
        for (name, figures), base in zip(costs.items(), bases, strict=True):
            figures.append(total - base * us_per_core)
            yield f"{count} nodes, above {name}, µs", figures[-1]
    for name, figures in costs.items():
        yield f"30 nodes to 3, above {name}", figures[-1] / figures[0]


def turns(_quick: bool) -> Figures:
    for line in subprocess.check_output([servers.TOOLS, "turns"], text=True).splitlines():
        value, label = line.split(maxsplit=1)
        yield label, float(value)


# The parts that run by default. Each has a table in docs/contributing/performance.md.
DOCUMENTED = (
    *(rates, shards, wakeups, idle, overload, scaling, held, recovery, redials, deaths),
    *(stores, history, streams, speech, conversations, detection, conferences, twiml, pbx),
)
PARTS: dict[str, Callable[[bool], Figures]] = {
    part.__name__: part
    for part in (*DOCUMENTED, baselines, recordings, routes, streams_soak, turns)
}
