"""Measures conversations in text on one node, whose speech servers respond at once.

As a program, it is the callers, the application, the bot and both servers, as in speech.py.
"""

import asyncio
import io
import json
import socket
import struct
import sys
import time
import wave
from collections.abc import Iterator
from importlib import import_module
from typing import Any

import speech
from speech import CALLERS, Load, find

BOT_PORT = 8765
SO_TIMESTAMP = 29
# The bot ends its turn this long after its clause, so the node cannot know that it is complete.
LAST_TOKEN_AFTER_S = 0.3


def spoken_clause() -> bytes:
    file = io.BytesIO()
    with wave.open(file, "w") as writer:
        writer.setparams((1, 2, 24_000, 0, "NONE", ""))
        writer.writeframes(struct.pack("<48h", *range(-9600, 9600, 400)) * 500)
    return file.getvalue()


class Conversations(Load):
    def __init__(self, node: str, host: str) -> None:
        super().__init__(node, host)
        self.audio = spoken_clause()
        # When the last token was sent, by the engine's address of each caller that waits.
        self.sent_at: dict[tuple[str, int], float] = {}

    def respond(self, head: bytes, body: bytes) -> bytes:
        if head.startswith(b"POST /speech"):
            return self.audio
        if not head.startswith(b"POST /events"):
            return b'{"text": "Please call me back tomorrow."}'
        conversation = {"url": f"ws://{self.host}:{BOT_PORT}/", "pause_s": speech.PAUSE_S}
        return json.dumps({"do": [{"conversation": conversation}]}).encode()

    def on_utterance_end(self, caller: speech.Caller) -> None:
        self.mistakes += self.sent_at.pop(caller.engine, None) is not None

    async def converse(self, connection: Any) -> None:
        number = int(find(r'"to":"(\d+)"', (await connection.recv()).encode()))
        async for text in connection:
            if json.loads(text)["type"] != "prompt":
                self.mistakes += 1
                continue
            for token in "Certainly", " caller", f" {time.monotonic_ns()}x", ",":
                await connection.send(json.dumps({"type": "text", "token": token}))
            self.sent_at[self.callers[number].engine] = time.time()
            await asyncio.sleep(LAST_TOKEN_AFTER_S)
            await connection.send(json.dumps({"type": "text", "token": "", "last": True}))

    def receive_audio(self, rtp: socket.socket) -> None:
        while True:
            try:
                packet, ((_, _, stamp),), _, engine = rtp.recvmsg(256, 64, socket.MSG_DONTWAIT)
            except BlockingIOError:
                return
            # The engine also sends silence, which is one value.
            if len(set(packet[12:])) > 2 and (sent_at := self.sent_at.pop(engine, None)):
                seconds, microseconds = struct.unpack("ll", stamp)
                self.delays_ms.append(1000 * (seconds + microseconds / 1e6 - sent_at))

    async def send_audio(self, rtp: socket.socket) -> None:
        rtp.setsockopt(socket.SOL_SOCKET, SO_TIMESTAMP, 1)
        asyncio.get_running_loop().add_reader(rtp, self.receive_audio, rtp)
        await super().send_audio(rtp)

    async def run(self, callers: int) -> None:
        async with import_module("websockets").serve(self.converse, self.host, BOT_PORT):
            await super().run(callers)


def conversations(quick: bool) -> Iterator[tuple[str, float]]:
    delay = "From the last token of a clause to its first packet"
    return speech.measure(CALLERS, 5 if quick else 30, __file__, delay)


if __name__ == "__main__":
    asyncio.run(Conversations(sys.argv[1], sys.argv[2]).run(int(sys.argv[3])))
