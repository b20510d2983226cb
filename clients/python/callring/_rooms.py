"""The conference rooms of a test double. Legs of other calls are only counted, as guests."""

from __future__ import annotations

import uuid
from dataclasses import dataclass, field
from typing import Any, Callable


@dataclass
class _Room:
    id: str = field(default_factory=lambda: uuid.uuid4().hex[:16])
    guests: int = 0
    has_started: bool = False


@dataclass
class _Seat:
    options: dict[str, Any]
    room: _Room | None = None
    began: int = 0
    has_started: bool = False


class Rooms:
    """The legs in rooms. `tell` queues an event, with its leg and its fields."""

    def __init__(self, tell: Callable[..., None]) -> None:
        self.seats: dict[str, _Seat] = {}
        self._rooms: dict[str, _Room] = {}
        self._emptied: list[tuple[str, str]] = []
        self._tell = tell

    def enter(self, leg: str, options: dict[str, Any], now: int) -> None:
        assert options.get("name"), "conference: missing field `name`"
        if leg in self.seats and self.seats[leg].options["name"] != options["name"]:
            self.leave(leg, "stopped", now)
        seat = self.seats.setdefault(leg, _Seat({}))
        seat.options.update({name: one for name, one in options.items() if name != "leg"})

    def _present(self, room: _Room) -> dict[str, _Seat]:
        return {leg: seat for leg, seat in self.seats.items() if seat.room is room}

    def admit(self, leg: str, now: int) -> None:
        """Seats a leg that is answered and gets no prompt."""
        seat = self.seats.get(leg)
        if not seat or seat.room:
            return
        name = seat.options["name"]
        room = self._rooms.setdefault(name, _Room())
        present = self._present(room).values()
        size = len(present) + room.guests
        if any(size >= one.options.get("max", 250) for one in (seat, *present)):
            self.leave(leg, "full", now)
            return
        seat.room, seat.began = room, now
        self._tell(
            "conference_joined", leg, room=name, conference_id=room.id, participants=size + 1
        )

    def settle(self) -> None:
        """Queues the events of the rooms that have started or ended."""
        for name, room in self._rooms.items():
            present = self._present(room)
            speakers = [one.options for one in present.values() if not one.options.get("coach")]
            count = room.guests + sum(1 + (one.get("bot") is not None) for one in speakers)
            starts = room.guests > 0 or any(one.get("start_on_entry", True) for one in speakers)
            room.has_started |= count >= 2 and starts
            for leg, seat in present.items():
                if room.has_started and not seat.has_started:
                    seat.has_started = True
                    self._tell("conference_started", leg, room=name, conference_id=room.id)
        for name, conference_id in self._emptied:
            self._tell("conference_ended", room=name, conference_id=conference_id)
        self._emptied.clear()

    def end_bot(self, leg: str, why: str, now: int, **more: str) -> bool:
        seat = self.seats.get(leg)
        if not seat or seat.options.pop("bot", None) is None:
            return False
        self._tell("streamed", leg, ms=now - seat.began if seat.room else 0, why=why, **more)
        return True

    def leave(self, leg: str, why: str, now: int) -> None:
        self.end_bot(leg, "stopped", now)
        if not (seat := self.seats.pop(leg, None)):
            return
        name, room = seat.options["name"], seat.room
        self._tell("conference_left", leg, room=name, ms=now - seat.began if room else 0, why=why)
        if room and not room.guests and not self._present(room):
            self._emptied.append((name, self._rooms.pop(name).id))
        elif room and seat.options.get("end_on_exit") and why != "ended":
            self.end(name, now)

    def change_guests(self, name: str, change: int) -> None:
        room = self._rooms.setdefault(name, _Room())
        room.guests += change
        assert room.guests >= 0, f"the room {name!r} has no guest"
        if not room.guests and not self._present(room):
            del self._rooms[name]

    def end(self, name: str, now: int) -> None:
        assert name in self._rooms, f"there is no room {name!r}"
        for leg in self._present(self._rooms[name]):
            self.leave(leg, "ended", now)
        self._rooms.pop(name, None)
