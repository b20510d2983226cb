"""A client for the `[api]` listener: starts, signals and reads calls, and controls rooms."""

from __future__ import annotations

import json
import ssl
import urllib.error
import urllib.parse
import urllib.request
from collections.abc import Sequence
from typing import Any


class ApiError(Exception):
    """The node rejected a request. `status` is the HTTP status."""

    def __init__(self, status: int, reason: str) -> None:
        super().__init__(f"{status}: {reason}")
        self.status = status


class Api:
    """The API of one member, such as `https://node1:8443`. `ca` is the path of a PEM file.

    After an `ApiError` with status 503 or an `OSError`, repeat the request with the same
    `idempotency_key`, on any member.
    """

    def __init__(
        self, url: str, token: str | None = None, *, ca: str | None = None, timeout_s: float = 30
    ) -> None:
        self._url, self._token, self._timeout_s = url.rstrip("/"), token, timeout_s
        self._tls = ssl.create_default_context(cafile=ca) if url.startswith("https:") else None

    def start_call(
        self, to: str | Sequence[str], *, idempotency_key: str | None = None, **arguments: Any
    ) -> str:
        """Starts an outbound call and returns its key. Takes `app`, `state` and those of `dial`."""
        body = {"to": to, **{name.rstrip("_"): value for name, value in arguments.items()}}
        return str(self._request("calls", json.dumps(body), idempotency_key)["call"])

    def signal(self, call: str, body: Any, *, idempotency_key: str | None = None) -> None:
        """Sends a `signal` event to a call."""
        self._request(f"{_path(call)}/signal", json.dumps(body), idempotency_key)

    def get_call(self, call: str) -> dict[str, Any] | None:
        """Returns the current state of a call, or None if it does not exist any more."""
        return self._find(_path(call))

    def list_calls(self, app: str | None = None) -> dict[str, Any]:
        """Returns the application's `calls`, oldest first, and whether there are `more`."""
        return self._request(f"calls{_query(app)}", None, None)

    def list_conferences(self, app: str | None = None) -> dict[str, Any]:
        """Returns the application's `conferences`, and the members that are `unreachable`."""
        return self._request(f"conferences{_query(app)}", None, None)

    def get_conference(self, room: str, app: str | None = None) -> dict[str, Any] | None:
        """Returns a room with its `participants`, or None if it does not exist."""
        return self._find(_path(room, "conferences") + _query(app))

    def control_conference(
        self, room: str, action: str, *, app: str | None = None, **arguments: Any
    ) -> None:
        """Changes a participant, with `call` and `leg`, plays `prompts`, or ends the room.

        `start_recording`, `pause_recording`, `resume_recording` and `stop_recording` control the
        room's recording.
        """
        body = json.dumps({"action": action, **arguments})
        self._request(_path(room, "conferences") + _query(app), body, None)

    def _find(self, path: str) -> dict[str, Any] | None:
        try:
            return self._request(path, None, None)
        except ApiError as error:
            if error.status == 404:
                return None
            raise

    def _request(self, path: str, body: str | None, idempotency_key: str | None) -> dict[str, Any]:
        data = None if body is None else body.encode()
        request = urllib.request.Request(f"{self._url}/v1/{path}", data)
        request.add_header("Content-Type", "application/json")
        if self._token:
            request.add_unredirected_header("Authorization", f"Bearer {self._token}")
        if idempotency_key:
            request.add_header("Idempotency-Key", idempotency_key)
        try:
            with urllib.request.urlopen(request, timeout=self._timeout_s, context=self._tls) as ok:
                return dict(json.load(ok))
        except urllib.error.HTTPError as error:
            with error:
                raise ApiError(error.code, error.read(1024).decode(errors="replace")) from None


def _path(name: str, collection: str = "calls") -> str:
    return f"{collection}/{urllib.parse.quote(name, safe='')}"


def _query(app: str | None) -> str:
    return f"?app={urllib.parse.quote(app, safe='')}" if app else ""
