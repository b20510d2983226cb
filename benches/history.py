"""What the call history costs, and how long a search of it takes."""

import json
import time
from collections.abc import Iterator
from contextlib import closing

from load import measure
from machine import Broken, Machine, cpu, processes
from servers import Nodes

FILL_RATE = 5000
FILL_SECONDS = 20


def thread_cpu(nodes: Nodes, name: str) -> float:
    """Returns the CPU seconds of the nodes' threads that have this name."""
    threads = [one for node in processes(nodes.programs) for one in node.glob("task/*")]
    named = [one for one in threads if (one / "comm").read_text().strip() == name]
    return sum(int((one / "schedstat").read_text().split()[0]) for one in named) / 1e9


def writing_share(seconds: int) -> float:
    """Returns the CPU time of the history's threads as a percentage of all other CPU time."""
    with closing(Machine()) as machine:
        nodes = Nodes(machine, 3, joins=True, has_state=True)
        total_before, writing_before = cpu(nodes.programs), thread_cpu(nodes, "history")
        measure(nodes, 500, seconds)
        time.sleep(1)  # The last calls are written within a second.
        writing = thread_cpu(nodes, "history") - writing_before
        return 100 * writing / (cpu(nodes.programs) - total_before - writing)


def search_seconds(nodes: Nodes, criteria: list[str]) -> float:
    began = time.monotonic()
    admin = f"http://{nodes.host}:8060"
    output = nodes.command("why", "--json", "--admin", admin, *criteria)
    elapsed = time.monotonic() - began
    if criteria[0] == "--until" and not json.loads(output):
        raise Broken("the history lacks its first calls")
    return elapsed


def history(quick: bool) -> Iterator[tuple[str, float]]:
    yield "Writing, at 500 `b2bua` calls/s: added CPU time, %", writing_share(3 if quick else 10)

    count = 100_000 if quick else 1_000_000
    with closing(Machine()) as machine:
        nodes = Nodes(machine, 1, has_state=True)
        first_second = time.strftime("%Y-%m-%dT%H:%M:%S", time.gmtime(time.time() + 1))
        for _ in range(count // (FILL_RATE * FILL_SECONDS)):
            measure(nodes, FILL_RATE, FILL_SECONDS)
        size = sum(file.stat().st_size for file in machine.folder.glob("n1.state/history/*"))
        yield "An `answer` call on disk, kB", size / count / 1e3

        # The first finds the oldest calls, and each of the others reads all calls.
        searches = {
            "by time": ["--until", first_second],
            "by number": ["--number", "+49 30 555 1008"],
            "by another number": ["--number", "+49 30 555 1009"],
            "by peer": ["--peer", "carrier"],
            "by MOS": ["--mos-below", "3"],
        }
        for name, criteria in searches.items():
            yield f"Search of {count:,} calls {name}, s", search_seconds(nodes, criteria)
