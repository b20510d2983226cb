"""A UDP relay that puts a server at a distance."""

import asyncio
import socket

from agent import beside

Address = tuple[str, int]
DATAGRAM_MAX = 65_536


def relay_slowly(address: Address, server: Address, delay_s: float) -> None:
    """Passes each request at `address` to the server after a delay, and its response back."""
    loop = asyncio.get_running_loop()
    listener = socket.socket(type=socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)
    listener.bind(address)

    async def forward(request: bytes, client: Address) -> None:
        await asyncio.sleep(delay_s)
        with socket.socket(type=socket.SOCK_DGRAM | socket.SOCK_NONBLOCK) as upstream:
            upstream.sendto(request, server)
            listener.sendto(await loop.sock_recv(upstream, DATAGRAM_MAX), client)

    async def serve() -> None:
        while True:
            beside(forward(*await loop.sock_recvfrom(listener, DATAGRAM_MAX)))

    beside(serve())
