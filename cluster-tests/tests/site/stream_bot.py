"""A Media Streams bot: stream_bot.py HOST PORT [CERTIFICATE]. It echoes audio on the path /echo,
prints what it receives as JSON Lines, and sends each input line on its latest connection. With the
query ?replace, a new connection closes the previous one normally. A number closes the latest
connection with that code, and 0 without a close frame."""

import asyncio
import contextlib
import json
import ssl
import sys

import websockets

connections = []


async def serve(socket):
    number, request = len(connections), getattr(socket, "request", None)
    connections.append(socket)
    headers = request.headers if request else socket.request_headers

    def report(message):
        print(json.dumps([number, message]), flush=True)

    report({"event": "upgrade", "host": socket.remote_address[0], **headers})
    path, _, query = (request or socket).path.partition("?")
    if number and query == "replace":
        socket.closer = asyncio.create_task(connections[number - 1].close())
    with contextlib.suppress(websockets.ConnectionClosed):
        async for text in socket:
            report(message := json.loads(text))
            if message.get("event") == "media" and path == "/echo":
                with contextlib.suppress(websockets.ConnectionClosed):
                    await socket.send(text)
    report({"event": "closed", "code": socket.close_code})


async def main(host, port, certificate=None):
    context = certificate and ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    if context:
        context.load_cert_chain(f"{certificate}.pem", f"{certificate}.key")
    async with websockets.serve(serve, host, int(port), ssl=context, ping_interval=None):
        print("listening", flush=True)
        while line := (await asyncio.to_thread(sys.stdin.readline)).strip():
            socket = connections[-1]
            if line == "0":
                socket.transport.close()
                continue
            with contextlib.suppress(websockets.ConnectionClosed):
                await (socket.close(int(line)) if line.isdigit() else socket.send(line))


asyncio.run(main(*sys.argv[1:]))
