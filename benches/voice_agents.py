"""Measures two-way audio streams between callers, rtpengine, one node and an echo bot."""

import json
import resource
import subprocess
import time
from collections.abc import Iterator
from contextlib import closing

import servers
from machine import Broken, Machine, bound, cpu, memory, wait_for

# The transactions of call setup have ended by then.
WARM_UP_S = 40


def raise_file_limit() -> None:
    _, most = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))


def start_engine(machine: Machine) -> subprocess.Popen[str]:
    media = machine.host(100)
    raise_file_limit()
    options = "--config-file=none -f -E -L 4 --table=-1 --num-threads=1 -m 20000 -M 29999".split()
    ports = "-i", media, "-n", f"{media}:2223", "-N", f"{media}:2224"
    # With the batch policy, the engine does not preempt the sender of each packet.
    engine: subprocess.Popen[str] = machine.start(
        "engine", "chrt", "--batch", 0, "rtpengine", *options, *ports
    )
    wait_for("rtpengine listens", lambda: bound(media, 2223), program=engine)
    return engine


def start_node(machine: Machine, settings: str) -> list[subprocess.Popen[str]]:
    """Starts the engine, and a node whose application has these settings."""
    sip, media = map(machine.host, (1, 100))
    engine = start_engine(machine)
    config = machine.folder / "node.toml"
    config.write_text(f"""
        admin.listen = "{sip}:8060"
        sip.listener = [{{ listen = "udp://{sip}:5060" }}]
        app = {{ kind = "agent", agent = {{ {settings}, timeout_ms = 30000 }} }}
        media = [{{ ng = "{media}:2223", ng_tcp = "{media}:2224", dead_ms = 10000 }}]
    """)
    node = machine.start("node", servers.BUILT / "callring", "node", "--config", config)
    wait_for("the node is ready", lambda: "ready name" in node.log.read_text(), program=node)
    return [engine, node]


def start_load(machine: Machine, command: str, *arguments: object) -> subprocess.Popen[str]:
    tool = servers.TOOLS, command, f"{machine.host(1)}:5060", *arguments
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": None}
    return machine.start("load", *tool, **pipes)


def read_line(load: subprocess.Popen[str]) -> str:
    if not load.stdout or not (line := load.stdout.readline()):
        raise Broken("the load generator has stopped")
    return str(line)


def round_trips(load: subprocess.Popen[str]) -> dict[str, int]:
    """Returns the statistics since the last call of this function."""
    print(file=load.stdin, flush=True)
    return dict(json.loads(read_line(load)))


def measure(count: int, seconds: int, samples: int) -> Iterator[tuple[str, float]]:
    with closing(Machine()) as machine:
        bot = f"{machine.host(200)}:8765"
        engine, node = start_node(machine, f'stream = "ws://{bot}/"')
        load = start_load(machine, "streams", bot, count)
        read_line(load)
        time.sleep(min(seconds, WARM_UP_S))
        round_trips(load)
        began, before = time.monotonic(), (cpu([node]), cpu([engine]))
        for sample in range(samples + 1):
            at = seconds * sample // samples
            time.sleep(max(0, began + at - time.monotonic()))
            yield f"Memory of the node after {at} s, MB", memory([node]) / 1e6
        own, peer = cpu([node]) - before[0], cpu([engine]) - before[1]
        trips = round_trips(load)
    yield "Streams per core of the node", count * seconds / own
    yield "CPU time of the node, as a ratio to rtpengine's", own / peer
    yield "Round trip at p50, ms", trips["p50"]
    yield "Round trip at p99, ms", trips["p99"]
    yield "Frames that returned, %", 100 * trips["received"] / trips["sent"]


def streams(quick: bool) -> Iterator[tuple[str, float]]:
    return measure(500, 5 if quick else 30, 1)


def streams_soak(quick: bool) -> Iterator[tuple[str, float]]:
    """Leaves some of two cores idle, so that the round trip is not a wait for the CPU."""
    return measure(250, 30 if quick else 1800, 3)
