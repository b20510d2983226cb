"""A client for the `[api]` listener: starts, signals and reads calls, controls rooms and queues."""

from __future__ import annotations

import json
import urllib.parse
import uuid
from collections.abc import Iterator, Sequence
from typing import Any, Literal

from ._members import ApiError, Members, Request, TooManyRequests

__all__ = ["Api", "ApiError", "TooManyRequests"]


class Api:
    """The API of a cluster, at the URLs of its members, such as `https://node1:8443`.

    After a 503, a timeout or a broken connection, a request goes to the next member with the same
    idempotency key, for about `timeout_s` in total. `ca` is the path of a PEM file.
    """

    def __init__(
        self,
        url: str | Sequence[str],
        token: str | None = None,
        *,
        ca: str | None = None,
        timeout_s: float = 30,
    ) -> None:
        self._members = Members([url] if isinstance(url, str) else url, token, ca, timeout_s)

    def start_call(
        self, to: str | Sequence[str], *, idempotency_key: str | None = None, **arguments: Any
    ) -> str:
        """Starts an outbound call and returns its key.

        Takes `app`, `state`, `wait_s` and the arguments of `dial`. Raises `TooManyRequests` if too
        many calls wait for the trunk.
        """
        body = {"to": to, **{name.rstrip("_"): value for name, value in arguments.items()}}
        return str(self._post_once("calls", body, idempotency_key)["call"])

    def cancel_call(self, call: str) -> None:
        """Ends a call, also one that waits for its trunk. It may have ended already."""
        self._find(_path(call), "DELETE")

    def signal(self, call: str, body: Any, *, idempotency_key: str | None = None) -> None:
        """Sends a `signal` event to a call."""
        self._post_once(f"{_path(call)}/signal", body, idempotency_key)

    def get_call(self, call: str) -> dict[str, Any] | None:
        """Returns the current state of a call, or None if it does not exist any more."""
        return self._find(_path(call))

    def list_calls(self, app: str | None = None) -> dict[str, Any]:
        """Returns the application's `calls`, oldest first, and whether there are `more`."""
        return self._members.send(Request("GET", f"calls{_query(app)}"))

    def events(self, app: str | None = None) -> Iterator[dict[str, Any]]:
        """Yields the application's events for ever. It misses those during a reconnection."""
        return self._members.stream(f"events{_query(app)}")

    def list_conferences(self, app: str | None = None) -> dict[str, Any]:
        """Returns the application's `conferences`, and the members that are `unreachable`."""
        return self._members.send(Request("GET", f"conferences{_query(app)}"))

    def get_conference(self, room: str, app: str | None = None) -> dict[str, Any] | None:
        """Returns a room with its `participants`, or None if it does not exist."""
        return self._find(_path(room, "conferences") + _query(app))

    def control_conference(
        self, room: str, action: str, *, app: str | None = None, **arguments: Any
    ) -> None:
        """Changes a participant, with `call` and `leg`, plays `prompts`, or ends the room.

        `start_recording`, `pause_recording`, `resume_recording` and `stop_recording` control the
        room's recording. A `play` that a member may have received is not repeated.
        """
        path = _path(room, "conferences") + _query(app)
        body = json.dumps({"action": action, **arguments})
        self._members.send(Request("POST", path, body, is_repeatable=action != "play"))

    def list_queues(self, app: str | None = None) -> dict[str, Any]:
        """Returns the application's `queues`."""
        return self._members.send(Request("GET", f"queues{_query(app)}"))

    def get_queue(
        self, queue: str, app: str | None = None, *, skip: int = 0
    ) -> dict[str, Any] | None:
        """Returns a queue with its `agents` and 1,000 `callers` after `skip`, or else None."""
        return self._find(_path(queue, "queues") + _query(app, skip))

    def set_agent(
        self,
        queue: str,
        agent: str,
        state: Literal["available", "paused", "logged_out"],
        *,
        app: str | None = None,
    ) -> None:
        """Logs an agent in, pauses it or logs it out. `agent` is a target of `dial`."""
        path = f"{_path(queue, 'queues')}/agents{_query(app)}"
        self._members.send(Request("POST", path, json.dumps({"agent": agent, "state": state})))

    def delete_queue(self, queue: str, app: str | None = None) -> None:
        """Removes a queue without callers, with its logins, if it exists."""
        self._find(_path(queue, "queues") + _query(app), "DELETE")

    def _post_once(self, path: str, body: Any, idempotency_key: str | None) -> dict[str, Any]:
        key = idempotency_key or uuid.uuid4().hex
        return self._members.send(Request("POST", path, json.dumps(body), key))

    def _find(self, path: str, method: str = "GET") -> dict[str, Any] | None:
        try:
            return self._members.send(Request(method, path))
        except ApiError as error:
            if error.status == 404:
                return None
            raise


def _path(name: str, collection: str = "calls") -> str:
    return f"{collection}/{urllib.parse.quote(name, safe='')}"


def _query(app: str | None, skip: int = 0) -> str:
    given = {name: value for name, value in {"app": app, "skip": skip}.items() if value}
    return f"?{urllib.parse.urlencode(given, quote_via=urllib.parse.quote)}" if given else ""
