"""Handlers by event, and the ways that questions reach them."""

from __future__ import annotations

import hmac
import json
import logging
import os
import time
import traceback
import warnings
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any, Callable, Iterable, Literal, Mapping, Sequence, get_args

from . import worker
from .call import Call
from .filters import check_filter

Event = Literal["incoming", "ringing", "answered", "failed", "digits", "played", "recorded",
                "request", "done", "timer", "signal", "redialled", "streamed", "shared", "left", "over",
                "conference_joined", "conference_started", "conference_left", "conference_ended",
                "speech", "transcribed", "detected", "queued", "queue_position", "dequeued"]
Handler = Callable[[Call], None]

QUESTION_MAX = 1 << 17
SIGNATURE_AGE_S = 300

log = logging.getLogger("callring")


class UnreadableVersion(Exception):
    """The call's state was written by a version that this one does not read."""


def _describe(error: Exception) -> str:
    """Returns an exception with the last line outside this library that has led to it."""
    frames = traceback.extract_tb(error.__traceback__)
    library = os.path.dirname(__file__)
    frame = ([one for one in frames if os.path.dirname(one.filename) != library] or frames)[-1]
    return f"{type(error).__name__}: {error} ({frame.filename}, line {frame.lineno})"


class App:
    """An application. It is a WSGI application too.

    `secret` is the text of `secret_file`: events that none of its lines has signed are rejected.
    `version` marks the states that it writes; `reads` names the other versions that it can read.
    """

    def __init__(self, *, secret: str | None = None, version: str | None = None,
                 reads: Sequence[str] = ()) -> None:
        lines = (secret or "").removeprefix("\ufeff").split("\n")
        self._secrets = [line.strip().encode() for line in lines if line.strip()]
        if secret is not None and not self._secrets:
            raise ValueError("the secret is empty")
        self._versions = [] if version is None else [version, *reads]
        self._handlers: list[tuple[dict[str, Any], Handler]] = []

    def on(self, event: Event, **fields: Any) -> Callable[[Handler], Handler]:
        """`@app.on("digits", digits="1")`. The first handler whose fields all fit is called.

        Warns if no such event can have these fields.
        """
        if event not in get_args(Event):
            raise ValueError(f"no event {event!r}; there are {', '.join(get_args(Event))}")
        try:
            check_filter(event, fields)
        except ValueError as error:
            warnings.warn(str(error), stacklevel=2)

        def add(handler: Handler) -> Handler:
            self._handlers.append(({"event": event, **fields}, handler))
            return handler
        return add

    def step(self, event: Mapping[str, Any]) -> dict[str, Any]:
        """The answer to one event."""
        call = Call(event)
        if self._versions and call.state_version not in (None, *self._versions):
            raise UnreadableVersion(call.state_version)
        if "refused" in event:
            log.error("callring has refused the answer to %s: %s", call.event, event["refused"])
        for fields, handler in self._handlers:
            if all(getattr(call, name, None) == value for name, value in fields.items()):
                if hasattr(handler(call), "__await__"):
                    raise TypeError("a handler is a plain function, not an async one")
                break
        else:
            return {}  # the state stays that of the version which wrote it
        version = {"version": self._versions[0]} if self._versions else {}
        return {"state": call.state, "do": call.commands, **version}

    def is_signed(self, body: bytes, signature: str | None) -> bool:
        """Whether `signature`, the header field Callring-Signature, fits the body and is fresh."""
        if not self._secrets:
            return True
        parts = [part.strip().partition("=")[::2] for part in (signature or "").split(",")]
        at = dict(parts).get("t", "")[:12]
        if not at.isdecimal() or abs(time.time() - int(at)) > SIGNATURE_AGE_S:
            return False
        signed = at.encode() + b"." + body
        valid = [hmac.digest(secret, signed, "sha256").hex().encode() for secret in self._secrets]
        macs = [mac.encode() for name, mac in parts if name == "v1"]
        return any(hmac.compare_digest(own, mac) for own in valid for mac in macs)

    def respond(self, body: bytes, signature: str | None) -> tuple[int, bytes]:
        """Status and body for a POST, whichever web framework has taken it."""
        return self._respond(body, signature, names_errors=False)

    def _respond(self, body: bytes, signature: str | None, names_errors: bool) -> tuple[int, bytes]:
        if not self.is_signed(body, signature):
            return 401, b""
        try:
            return 200, json.dumps(self.step(json.loads(body)), allow_nan=False).encode()
        except UnreadableVersion:
            return 421, b""
        except Exception as error:
            log.exception("a handler has failed")
            return 500, _describe(error).encode() if names_errors else b""

    def _read(self, stream: Any, length: str, signature: str | None,
              names_errors: bool = False) -> tuple[int, bytes]:
        if not length.isdecimal() or int(length[:9]) > QUESTION_MAX:
            return 413, b""
        body = stream.read(int(length[:9]))
        return self._respond(body, signature, True) if names_errors else self.respond(body, signature)

    def __call__(self, environ: dict[str, Any], start: Callable[..., Any]) -> Iterable[bytes]:
        status, body = self._read(environ["wsgi.input"], environ.get("CONTENT_LENGTH", ""),
                                  environ.get("HTTP_CALLRING_SIGNATURE"))
        start(f"{status} {HTTPStatus(status).phrase}", [("Content-Type", "application/json")])
        return [body]

    def serve(self, port: int = 9000, host: str = "127.0.0.1") -> None:
        """Answers over HTTP, for ever."""
        read = self._read

        class Questions(BaseHTTPRequestHandler):
            protocol_version = "HTTP/1.1"
            wbufsize = -1  # head and body in one packet: two would wait 40 ms for each other

            def do_POST(self) -> None:
                # `callring dev` shows a handler's exception. No other machine may learn of it.
                is_local = self.client_address[0] == "127.0.0.1"
                status, body = read(self.rfile, self.headers.get("Content-Length", ""),
                                    self.headers["Callring-Signature"],
                                    is_local and "Callring-Debug" in self.headers)
                self.send_response_only(status)
                self.send_header("Content-Type", "application/json")
                self.send_header("Content-Length", str(len(body)))
                self.end_headers()
                self.wfile.write(body)
                self.close_connection |= status == 413

        class Server(ThreadingHTTPServer):
            request_queue_size = 1024  # after a restart all that has waited comes at once

        Server((host, port), Questions).serve_forever()

    def work(self, urls: str | Sequence[str], token: str, *, slots: int = 32,
             ca: str | None = None) -> None:
        """Answers as a worker, for ever: at `wss://MEMBER:8443/v1/workers/APP`, or the next URL.

        Raises PermissionError if the token is refused.
        """
        hello = {"slots": slots, **({"versions": self._versions} if self._versions else {})}
        worker.run([urls] if isinstance(urls, str) else urls, token, ca, hello, self.step)
