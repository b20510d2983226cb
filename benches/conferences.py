"""Measures conference rooms on one node with its rtpengine, and in Asterisk's ConfBridge."""

import math
import subprocess
import time
from collections.abc import Callable, Iterator
from contextlib import closing

import asterisk
from machine import Machine, cpu
from voice_agents import raise_file_limit, read_line, round_trips, start_load, start_node

PARTICIPANTS = 250
WARM_UP_S = 5

Starter = Callable[[Machine], list[subprocess.Popen[str]]]


def start_callring(machine: Machine) -> list[subprocess.Popen[str]]:
    return start_node(machine, "conference = {}")


def start_asterisk(machine: Machine) -> list[subprocess.Popen[str]]:
    raise_file_limit()
    return list(asterisk.start(machine, mixes=True).programs)


def measure(start: Starter, size: int, seconds: int) -> tuple[list[float], dict[str, int]]:
    """Returns the share of a core that each program has used, and the delays."""
    with closing(Machine()) as machine:
        programs = start(machine)
        load = start_load(machine, "rooms", machine.host(200), PARTICIPANTS, size)
        read_line(load)
        time.sleep(WARM_UP_S)
        round_trips(load)
        before = [cpu([one]) for one in programs]
        time.sleep(seconds)
        used = [(cpu([one]) - at) / seconds for one, at in zip(programs, before, strict=True)]
        return used, round_trips(load)


def conferences(quick: bool) -> Iterator[tuple[str, float]]:
    seconds = 5 if quick else 15
    for size, name in ((5, "Rooms of 5"), (PARTICIPANTS, f"One room of {PARTICIPANTS}")):
        (engine, node), delays = measure(start_callring, size, seconds)
        yield f"{name}: participants per core", PARTICIPANTS / node
        yield f"{name}: added delay at p50, ms", delays["p50"]
        yield f"{name}: added delay at p99, ms", delays["p99"]
        yield f"{name}: frames that arrived, %", 100 * delays["received"] / delays["sent"]
        peer = math.nan
        if asterisk.fetch():
            (peer,), _ = measure(start_asterisk, size, seconds)
        yield f"{name}: CPU time, to ConfBridge's", node / peer
        yield f"{name}: the same with rtpengine's", (node + engine) / peer
