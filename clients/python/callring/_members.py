"""Sends a request to the members of a cluster in turn, until one of them serves it."""

from __future__ import annotations

import json
import logging
import socket
import ssl
import time
import urllib.error
import urllib.request
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from http import HTTPStatus
from http.client import HTTPException, HTTPResponse
from typing import Any

# How long one of several members may be silent before the next one is tried.
ATTEMPT_S = 5
# The pause after a round in which no member has served the request.
PAUSE_S = 0.25
# A member sends a comment on an idle event stream every 15 s.
STREAM_SILENCE_S = 20

log = logging.getLogger("callring")


class ApiError(Exception):
    """The node rejected a request. `status` is the HTTP status."""

    def __init__(self, status: int, reason: str) -> None:
        super().__init__(f"{status}: {reason}")
        self.status = status


class TooManyRequests(ApiError):
    """A backlog is full (429). The request had no effect; repeat it after `retry_after_s`."""

    def __init__(self, reason: str, retry_after_s: int) -> None:
        super().__init__(HTTPStatus.TOO_MANY_REQUESTS.value, reason)
        self.retry_after_s = retry_after_s


@dataclass(frozen=True)
class Request:
    """A request below `/v1/`. It is repeatable if a second copy has no further effect."""

    method: str
    path: str
    body: str | None = None
    idempotency_key: str | None = None
    is_repeatable: bool = True


class Members:
    """The API listeners of a cluster. A request starts at the one that has served the last."""

    def __init__(
        self, urls: Sequence[str], token: str | None, ca: str | None, timeout_s: float
    ) -> None:
        if not urls or not all(url.startswith(("http://", "https://")) for url in urls):
            raise ValueError(f"expected one or more URLs such as https://node1:8443, not {urls!r}")
        self._urls = [url.rstrip("/") for url in urls]
        self._token, self._timeout_s = token and token.strip(), timeout_s
        has_tls = any(url.startswith("https:") for url in urls)
        self._tls = ssl.create_default_context(cafile=ca) if has_tls else None
        self._preferred = 0

    def send(self, request: Request) -> dict[str, Any]:
        """Returns the JSON of the response, or raises the last failure."""
        deadline = time.monotonic() + self._timeout_s
        attempt_s = self._timeout_s
        if len(self._urls) > 1:
            attempt_s = min(ATTEMPT_S, self._timeout_s / len(self._urls))

        while True:
            failures = []
            for index in self._round():
                timeout_s = max(PAUSE_S, min(attempt_s, deadline - time.monotonic()))
                try:
                    with self._open(index, request, timeout_s) as response:
                        body = response.read()
                except (ApiError, OSError, HTTPException) as error:
                    if not _allows_retry(request, error):
                        raise
                    failures.append(error)
                else:
                    self._preferred = index
                    return dict(json.loads(body or "{}"))

            if all(map(_is_absent, failures)) or time.monotonic() + PAUSE_S >= deadline:
                raise next((one for one in failures if isinstance(one, ApiError)), failures[-1])
            time.sleep(PAUSE_S)

    def stream(self, path: str) -> Iterator[dict[str, Any]]:
        """Yields the data of server-sent events, and continues at the next member after a loss."""
        while True:
            for index in self._round():
                try:
                    with self._open(index, Request("GET", path), STREAM_SILENCE_S) as response:
                        for line in response:
                            if line.startswith(b"data:") and line.endswith(b"\n"):
                                yield json.loads(line.removeprefix(b"data:"))
                    reason = "closed"
                except (ApiError, OSError, HTTPException) as error:
                    # Each member has its own limit of streams.
                    if isinstance(error, ApiError) and error.status not in (429, 503):
                        raise
                    reason = str(error)
                log.warning("%s: %s; connecting again", self._urls[index], reason)
            time.sleep(PAUSE_S)

    def _round(self) -> list[int]:
        first, count = self._preferred, len(self._urls)
        return [(first + step) % count for step in range(count)]

    def _open(self, index: int, request: Request, timeout_s: float) -> HTTPResponse:
        data = None if request.body is None else request.body.encode()
        url = f"{self._urls[index]}/v1/{request.path}"
        message = urllib.request.Request(url, data, method=request.method)
        message.add_header("Content-Type", "application/json")
        if self._token:
            message.add_unredirected_header("Authorization", f"Bearer {self._token}")
        if request.idempotency_key:
            message.add_header("Idempotency-Key", request.idempotency_key)

        try:
            response: HTTPResponse = urllib.request.urlopen(
                message, timeout=timeout_s, context=self._tls
            )
        except urllib.error.HTTPError as error:
            with error:
                reason = error.read(1024).decode(errors="replace")
            if error.code != HTTPStatus.TOO_MANY_REQUESTS:
                raise ApiError(error.code, reason) from None
            delay = error.headers.get("Retry-After", "")
            raise TooManyRequests(reason, int(delay) if delay.isdecimal() else 1) from None
        return response


def _allows_retry(request: Request, error: Exception) -> bool:
    if isinstance(error, ApiError):
        return error.status == HTTPStatus.SERVICE_UNAVAILABLE
    # urllib wraps only the errors that occur before the whole request has been sent.
    return request.is_repeatable or isinstance(error, urllib.error.URLError)


def _is_absent(error: Exception) -> bool:
    """Returns whether the error shows that the URL has no member, so that waiting is pointless."""
    causes = ConnectionRefusedError, socket.gaierror, ssl.SSLCertVerificationError
    return isinstance(error, urllib.error.URLError) and isinstance(error.reason, causes)
