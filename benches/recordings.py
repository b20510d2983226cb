"""Measures what three nodes need to record both directions of calls with an echo bot."""

import asyncio
import json
import os
import re
import sys
import time
from collections.abc import Iterator
from contextlib import closing
from unittest.mock import patch

import servers
from machine import Machine, cpu, memory, wait_for
from voice_agents import WARM_UP_S, read_line, start_engine, start_load

CALLS = 200
# The size of one second of a recording in a spool.
SECOND_BYTES = 50 * 321


async def serve(host: str, commands: str) -> None:
    """Responds to each incoming call with these commands."""

    async def on_connection(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        while head := await reader.readuntil(b"\r\n\r\n"):
            length = sum(map(int, re.findall(rb"(?i)content-length: (\d+)", head)))
            is_incoming = b'"event":"incoming"' in await reader.readexactly(length)
            body = commands.encode() * is_incoming
            writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n%b" % (len(body), body))

    server = await asyncio.start_server(on_connection, host, 9000)
    print("listening", flush=True)
    await server.serve_forever()


def measure(record: list[dict[str, object]], seconds: int) -> tuple[float, float, float]:
    """Returns the cores that the nodes use, the growth of their memory in bytes, and the share of
    two complete copies that they spool."""
    with closing(Machine()) as machine, patch.dict(os.environ, TMPDIR=str(machine.folder)):
        host, bot, media = machine.host(204), f"{machine.host(200)}:8765", machine.host(100)
        start_engine(machine)
        commands = json.dumps({"do": [*record, {"stream": {"url": f"ws://{bot}/"}}]})
        app = machine.start("app", sys.executable, __file__, host, commands)
        wait_for("the application listens", app.log.read_text, program=app)
        tables = f"""[app]\nkind = "a"
            [app.a]\nurl = "http://{host}:9000/"\nrecordings = "http://{host}:9000/"
            [[media]]\nng = "{media}:2223"\nng_tcp = "{media}:2224"\ndead_ms = 10000
        """
        nodes = servers.Nodes(machine, 3, routes=tables).programs
        read_line(start_load(machine, "streams", bot, CALLS))
        time.sleep(min(seconds, WARM_UP_S))

        def sample() -> list[float]:
            files = machine.folder.glob("callring-recordings-*/*")
            spooled = sum(file.stat().st_size for file in files)
            return [time.monotonic(), cpu(nodes), memory(nodes), spooled]

        first = sample()
        time.sleep(seconds)
        elapsed, used, grown, spooled = (b - a for a, b in zip(first, sample(), strict=True))
    return used / elapsed, grown, spooled / (2 * CALLS * SECOND_BYTES * elapsed)


def recordings(quick: bool) -> Iterator[tuple[str, float]]:
    seconds = 10 if quick else 60
    plain, _, _ = measure([], seconds)
    cores, grown, share = measure([{"record": {"channels": 2}}], seconds)
    yield "Recordings per core, over all nodes", CALLS / (cores - plain)
    yield "Recorded calls with a bot per core, over all nodes", CALLS / cores
    yield f"Growth of the nodes' memory in {seconds} s, kB per recording", grown / CALLS / 1e3
    yield "Audio that was spooled twice, %", 100 * share


if __name__ == "__main__":
    asyncio.run(serve(*sys.argv[1:]))
