"""A worker's connection: as much of a WebSocket client (RFC 6455) as callring needs."""

from __future__ import annotations

import base64
import itertools
import json
import logging
import os
import socket
import ssl
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from typing import Any, Callable, Sequence
from urllib.parse import urlsplit

TEXT, CLOSE, PING, PONG = 1, 8, 9, 10
SILENCE_S = 12  # A member pings every 5 s, and an event waits for 20 s by default.

log = logging.getLogger("callring")


class Connection:
    def __init__(self, url: str, ca: str | None) -> None:
        self._url = where = urlsplit(url)
        secure = where.scheme in ("wss", "https")
        address = (where.hostname, where.port or (443 if secure else 80))
        self._socket = socket.create_connection(address, 3)
        self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        if secure:
            tls = ssl.create_default_context(cafile=ca)
            self._socket = tls.wrap_socket(self._socket, server_hostname=where.hostname)
        self._stream = self._socket.makefile("rb")
        self._writing = threading.Lock()

    def upgrade(self, token: str) -> None:
        self._socket.sendall(
            f"GET {self._url.path} HTTP/1.1\r\nHost: {self._url.netloc}\r\nUpgrade: websocket\r\n"
            f"Connection: Upgrade\r\nAuthorization: Bearer {token.strip()}\r\n"
            f"Sec-WebSocket-Key: {base64.b64encode(os.urandom(16)).decode()}\r\n"
            "Sec-WebSocket-Version: 13\r\nSec-WebSocket-Protocol: callring.1\r\n\r\n".encode())
        status = self._stream.readline(200).decode("latin-1").strip().partition(" ")[2]
        if status[:3] in ("401", "403"):
            raise PermissionError(f"the token may not work at {self._url.path}: {status}")
        if status[:3] != "101":
            raise ConnectionError(status or "closed")
        while self._stream.readline().strip():
            pass
        self._socket.settimeout(SILENCE_S)

    def send(self, data: bytes, kind: int = TEXT) -> None:
        size, mask = len(data), os.urandom(4)
        short, width = (size, 0) if size < 126 else (126, 2) if size < 1 << 16 else (127, 8)
        head = bytes([0x80 | kind, 0x80 | short]) + size.to_bytes(8, "big")[8 - width:]
        masked = bytes(a ^ b for a, b in zip(data, itertools.cycle(mask)))
        with self._writing:
            self._socket.sendall(head + mask + masked)

    def _read(self, size: int) -> bytes:
        data = self._stream.read(size)
        if len(data) < size:
            raise ConnectionError("closed")
        return data

    def receive(self) -> bytes:
        message = b""
        while True:
            first, size = self._read(2)
            if size >= 126:
                size = int.from_bytes(self._read(2 if size == 126 else 8), "big")
            kind, data = first & 15, self._read(size)
            if kind == CLOSE:
                raise ConnectionError(data[2:].decode() or "closed")
            if kind == PING:
                self.send(data, PONG)
            elif kind != PONG:
                message += data
                if first & 0x80:
                    return message

    def close(self) -> None:
        self._stream.close()
        self._socket.close()


def run(urls: Sequence[str], token: str, ca: str | None, hello: dict[str, Any],
        step: Callable[[Any], dict[str, Any]]) -> None:
    def answer(connection: Connection, event: dict[str, Any]) -> None:
        which = {"call": event["call"], "id": event["id"]}
        try:
            text = json.dumps({**which, **step(event)}, allow_nan=False)
        except Exception as error:
            log.exception("a handler has failed; callring will ask again")
            text = json.dumps({**which, "error": type(error).__name__})
        with suppress(OSError):  # then another worker is asked
            connection.send(text.encode())

    with ThreadPoolExecutor(hello["slots"]) as pool:
        for url in itertools.cycle(urls):
            try:
                with closing(Connection(url, ca)) as connection:
                    connection.upgrade(token)
                    connection.send(json.dumps(hello).encode())
                    while True:
                        event = json.loads(connection.receive())
                        if "event" in event:
                            pool.submit(answer, connection, event)
            except PermissionError:
                raise
            except OSError as error:
                log.warning("%s: %s; connecting again", url, error)
                time.sleep(0.25)
