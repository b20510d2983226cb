"""Measures the same bridged call under a TwiML application and under a webhook application."""

import asyncio
import json
import re
import sys
from collections.abc import Iterator
from contextlib import closing

import servers
from load import measure
from machine import Machine, wait_for

RATE = 200


def respond(head: bytes, body: bytes, callee: str) -> str:
    if head.startswith(b"POST /voice"):
        return f'<Response><Dial answerOnBridge="true"><Sip>{callee}</Sip></Dial></Response>'
    if head.startswith(b"POST /events") and json.loads(body)["event"] == "incoming":
        return json.dumps({"do": [{"dial": {"to": callee, "join": "caller"}}]})
    return ""


async def serve(host: str, callee: str) -> None:
    async def on_connection(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        while head := await reader.readuntil(b"\r\n\r\n"):
            length = sum(map(int, re.findall(rb"(?i)content-length: (\d+)", head)))
            body = respond(head, await reader.readexactly(length), callee).encode()
            writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n%b" % (len(body), body))

    server = await asyncio.start_server(on_connection, host, 9000)
    print("listening", flush=True)
    await server.serve_forever()


def cost(settings: str, seconds: int) -> float:
    """Returns the CPU time of three nodes per call, in microseconds."""
    with closing(Machine()) as machine:
        host, callee = machine.host(204), f"sip:called@{machine.host(200)}:5060"
        servers.called(machine)
        app = machine.start("app", sys.executable, __file__, host, callee)
        wait_for("the application listens", app.log.read_text, program=app)
        table = settings.replace("URL", f"http://{host}:9000")
        nodes = servers.Nodes(machine, 3, routes=f'[app]\nkind = "a"\n[app.a]\n{table}\n')
        outcome = measure(nodes, RATE, seconds)
    return float("nan") if outcome.failed else float(outcome.us)


def twiml(quick: bool) -> Iterator[tuple[str, float]]:
    seconds = 3 if quick else 6
    own = cost('url = "URL/events"', seconds)
    other = cost('twiml_url = "URL/voice"\nstatus_callback = "URL/status"', seconds)
    yield "A call of a webhook application, µs", own
    yield "The same call with TwiML, as a ratio to that", other / own


if __name__ == "__main__":
    asyncio.run(serve(*sys.argv[1:]))
