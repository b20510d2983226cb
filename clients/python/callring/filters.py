"""Finds handler filters that no event can match."""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Callable


@dataclass(frozen=True)
class _Values:
    """The values that a field can have."""

    description: str
    includes: Callable[[Any], bool]


def _one_of(*values: object) -> _Values:
    return _Values("one of " + ", ".join(map(repr, values)), lambda value: value in values)


def _either(one: _Values, other: _Values) -> _Values:
    return _Values(
        f"{one.description} or {other.description}",
        lambda value: one.includes(value) or other.includes(value),
    )


def _optional(values: _Values) -> _Values:
    return _either(values, _Values("None", lambda value: value is None))


_ANY = _Values("any value", lambda value: True)
_TEXT = _Values("a string", lambda value: isinstance(value, str))
_NUMBER = _Values("a number", lambda value: isinstance(value, (int, float)))
_OBJECT = _Values("a dict", lambda value: isinstance(value, Mapping))
_LIST = _Values("a list", lambda value: isinstance(value, list))
_DIGITS = _Values(
    "a string of DTMF digits",
    lambda value: isinstance(value, str) and bool(re.fullmatch("[0-9*#A-D]*", value)),
)

_COMMON_FIELDS = {
    "call": _TEXT,
    "n": _NUMBER,
    "id": _TEXT,
    "try_": _NUMBER,
    "legs": _OBJECT,
    "bridged": _OBJECT,
    "state": _ANY,
    "state_version": _optional(_TEXT),
    "refused": _optional(_TEXT),
    "fallback": _one_of(True, False),
}
_AFTER_PROMPT = {"leg": _TEXT, "prompt_failed": _optional(_OBJECT)}
_ROOM = {"room": _TEXT, "conference_id": _TEXT}
_PLACE = {
    "leg": _TEXT,
    "queue": _TEXT,
    "position": _NUMBER,
    "size": _NUMBER,
    "max": _NUMBER,
    "wait_s": _NUMBER,
    "expected_wait_s": _optional(_NUMBER),
    "average_wait_s": _NUMBER,
}

# The fields of each event, by their attribute names in `Call`.
FIELDS: dict[str, dict[str, _Values]] = {
    "incoming": {
        "leg": _one_of("caller"),
        "from_": _TEXT,
        "from_name": _optional(_TEXT),
        "to": _TEXT,
        "uri": _TEXT,
        "call_id": _TEXT,
        "source": _TEXT,
        "peer": _optional(_TEXT),
        "user": _optional(_TEXT),
        "headers": _OBJECT,
    },
    "ringing": {"leg": _TEXT, "status": _NUMBER},
    "answered": {
        "leg": _TEXT,
        "status": _NUMBER,
        "to": _TEXT,
        "queued_call": _optional(_TEXT),
        "queued_ms": _optional(_NUMBER),
    },
    "detected": {
        "leg": _TEXT,
        "answered_by": _one_of(
            "human",
            "machine_start",
            "machine_end_beep",
            "machine_end_silence",
            "machine_end_other",
            "fax",
            "unknown",
        ),
        "ms": _NUMBER,
        "error": _optional(_TEXT),
    },
    "redialled": {"leg": _TEXT, "number": _NUMBER, "to": _TEXT},
    "failed": {"leg": _TEXT, "status": _NUMBER},
    "digits": {
        **_AFTER_PROMPT,
        "digits": _DIGITS,
        "why": _one_of("full", "end", "time", "failed"),
        "error": _optional(_TEXT),
    },
    "speech": {**_AFTER_PROMPT, "text": _TEXT, "confidence": _optional(_NUMBER)},
    "played": {
        **_AFTER_PROMPT,
        "name": _TEXT,
        "ms": _NUMBER,
        "why": _one_of("end", "stopped", "failed"),
    },
    "streamed": {
        "leg": _TEXT,
        "name": _optional(_TEXT),
        "ms": _NUMBER,
        "why": _one_of("closed", "failed", "stopped", "joined", "left"),
        "handoff": _optional(_TEXT),
        "error": _optional(_TEXT),
    },
    "recorded": {
        **_AFTER_PROMPT,
        "digit": _TEXT,
        "name": _TEXT,
        "ms": _NUMBER,
        "why": _one_of("key", "time", "silence", "stopped", "left", "failed"),
    },
    "transcribed": {
        "name": _TEXT,
        "text": _TEXT,
        "last": _one_of(True, False),
        "error": _optional(_TEXT),
    },
    "conference_joined": {**_ROOM, "leg": _TEXT, "participants": _NUMBER},
    "conference_started": {**_ROOM, "leg": _TEXT},
    "conference_left": {
        "leg": _TEXT,
        "room": _TEXT,
        "ms": _NUMBER,
        "why": _one_of("left", "stopped", "joined", "removed", "ended", "full", "failed"),
        "error": _optional(_TEXT),
    },
    "conference_ended": _ROOM,
    "queued": _PLACE,
    "queue_position": _PLACE,
    "dequeued": {
        "leg": _TEXT,
        "queue": _TEXT,
        "ms": _NUMBER,
        "why": _one_of("connected", "full", "timeout", "stopped", "joined", "left"),
        "agent": _optional(_TEXT),
        "taker_call": _optional(_TEXT),
    },
    "request": {"leg": _TEXT, "method": _TEXT, "type": _optional(_TEXT), "body": _TEXT},
    "done": {
        "leg": _TEXT,
        "command": _one_of("request", "transfer"),
        "status": _either(_NUMBER, _one_of("unknown")),
    },
    "timer": {"name": _TEXT},
    "signal": {"signal_id": _optional(_TEXT), "body": _ANY},
    "shared": {
        "name": _TEXT,
        "value": _ANY,
        "version": _optional(_TEXT),
        "written": _one_of(True, False),
        "error": _optional(_TEXT),
    },
    "left": {
        **_AFTER_PROMPT,
        "cause": _one_of("bye", "hangup", "cancelled", "rejected", "lost"),
        "digits": _optional(_DIGITS),
        "ago_ms": _optional(_NUMBER),
    },
    "over": {"cdr": _OBJECT, "quality": _optional(_LIST)},
}

_PLAIN_TYPES = (str, int, float, dict, list, tuple, set, frozenset, bytes, re.Pattern, type(None))


def check_filter(event: str, fields: Mapping[str, Any]) -> None:
    """Raises ValueError if no `event` can have these values in these fields."""
    known = {**FIELDS[event], **_COMMON_FIELDS}
    for name, value in fields.items():
        # Another type may define its own equality, as `unittest.mock.ANY` does.
        equality: object = type(value).__eq__
        is_comparable = type(value) in _PLAIN_TYPES or equality is object.__eq__
        if name not in known:
            # A missing field compares as None.
            if value is not None:
                raise ValueError(f"{event} has no field {name!r}; it has {', '.join(known)}")
        elif is_comparable and not known[name].includes(value):
            expected = known[name].description
            raise ValueError(f"{name}={value!r} never matches {event}; expected {expected}")
