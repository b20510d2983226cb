"""The conference rooms of a test double. Legs of other calls are only counted, as guests."""

from __future__ import annotations

import uuid
from dataclasses import dataclass, field
from typing import Any, Callable

# The state of a room's recording after an action, by the state before. None is no recording.
_RECORDING_ACTIONS: dict[str, dict[str | None, str | None]] = {
    "start_recording": {None: "running"},
    "pause_recording": {"running": "paused"},
    "resume_recording": {"paused": "running"},
    "stop_recording": {"running": None, "paused": None},
}


def is_same_bot(running: dict[str, Any], named: dict[str, Any]) -> bool:
    """Returns whether a command names the running bot, which then keeps its connection."""

    def urls(bot: dict[str, Any]) -> list[str]:
        url = bot.get("url", [])
        return [url] if isinstance(url, str) else list(url)

    if running.get("conversation") or named.get("conversation"):
        return False

    parameters = named.get("parameters")
    has_same_parameters = not parameters or parameters == running.get("parameters")
    return urls(running) == urls(named) and has_same_parameters


@dataclass
class Bot:
    """The arguments of a bot, and the time at which it has started."""

    arguments: dict[str, Any]
    began: int | None = None
    # Whether it has followed its leg from a stream. Only such a bot can follow it further.
    follows: bool = False


@dataclass
class _Room:
    id: str = field(default_factory=lambda: uuid.uuid4().hex[:16])
    guests: int = 0
    has_started: bool = False
    recording: str | None = None


@dataclass
class _Seat:
    options: dict[str, Any]
    room: _Room | None = None
    began: int = 0
    has_started: bool = False
    bot: Bot | None = None
    # The actions for the room's recording that wait for the leg's entry.
    changes: list[str] = field(default_factory=list)
    removes_bots: bool = False
    # Whether it was in the room before the legs that enter now.
    has_settled: bool = False


class Rooms:
    """The legs in rooms. `tell` queues an event, with its leg and its fields.

    `on_end` gets the name of each room that has ended or lost its last participant.
    """

    def __init__(self, call: str, tell: Callable[..., None], on_end: Callable[[str], None]) -> None:
        self.call = call
        self._on_end = on_end
        self.seats: dict[str, _Seat] = {}
        self._rooms: dict[str, _Room] = {}
        self._emptied: list[tuple[str, str]] = []
        self._tell = tell

    def enter(
        self, leg: str, options: dict[str, Any], now: int, *, bot: Bot | None, waits: bool
    ) -> None:
        """Executes a `conference` command.

        `bot` follows the leg from its stream. `waits` is whether the leg rings or gets a prompt.
        """
        assert options.get("name"), "conference: missing field `name`"
        had_bot = leg in self.seats and self.seats[leg].bot is not None
        bot = bot or self.release_bot(leg, options.get("bot"))
        if leg in self.seats and self.seats[leg].options["name"] != options["name"]:
            self.leave(leg, "stopped", now)
        is_entry = leg not in self.seats
        seat = self.seats.setdefault(leg, _Seat({}))

        if "bot" in options:
            self.end_bot(leg, "stopped", now)
            if options["bot"] is not None:
                seat.bot = bot or Bot(options["bot"])
            elif is_entry or not had_bot:
                seat.removes_bots = waits and not seat.room
                if not seat.removes_bots:
                    self._remove_bots(options["name"], now)
        seat.options.update({name: value for name, value in options.items() if name != "leg"})

        actions = []
        if options.get("record"):
            actions = ["start_recording"] if is_entry else ["start_recording", "resume_recording"]
        elif options.get("record") is False and not is_entry:
            actions = ["stop_recording"]
        for action in actions:
            if seat.room:
                self.request(options["name"], action)
            else:
                seat.changes.append(action)

    def release_bot(self, leg: str, named: dict[str, Any] | None) -> Bot | None:
        """Takes the leg's bot out of its room without an event, if it is the one that is named."""
        seat = self.seats.get(leg)
        if not seat or not seat.bot or not seat.bot.follows or named is None:
            return None
        return self._take_bot(seat) if is_same_bot(seat.bot.arguments, named) else None

    @staticmethod
    def _take_bot(seat: _Seat) -> Bot | None:
        bot, seat.bot = seat.bot, None
        if bot:
            del seat.options["bot"]
        return bot

    def _apply_changes(self, leg: str, now: int) -> None:
        seat = self.seats[leg]
        if not seat.room:
            return
        if seat.removes_bots:
            seat.removes_bots = False
            for other, own in self._present(seat.room).items():
                if own.has_settled:
                    self.end_bot(other, "stopped", now)
        if seat.bot and seat.bot.began is None:
            seat.bot.began = now
        while seat.changes:
            self.control_recording(seat.options["name"], seat.changes.pop(0))

    def _remove_bots(self, name: str, now: int) -> None:
        for leg, seat in self.seats.items():
            if seat.options.get("name") == name:
                self.end_bot(leg, "stopped", now)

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

    def settle(self, now: int) -> None:
        """Applies the legs' changes, and queues the events of rooms that have started or ended."""
        for leg in self.seats:
            self._apply_changes(leg, now)
        for seat in self.seats.values():
            seat.has_settled = seat.room is not None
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
        bot = seat and self._take_bot(seat)
        if not bot:
            return False
        ms = 0 if bot.began is None else now - bot.began
        self._tell("streamed", leg, ms=ms, why=why, **more)
        return True

    def leave(self, leg: str, why: str, now: int) -> None:
        self.end_bot(leg, "stopped", now)
        if not (seat := self.seats.pop(leg, None)):
            return
        name, room = seat.options["name"], seat.room
        self._tell("conference_left", leg, room=name, ms=now - seat.began if room else 0, why=why)
        if room and not room.guests and not self._present(room):
            self._emptied.append((name, self._rooms.pop(name).id))
            self._on_end(name)
        elif room and seat.options.get("end_on_exit") and why != "ended":
            self.end(name, now)

    def change_guests(self, name: str, change: int) -> None:
        room = self._rooms.setdefault(name, _Room())
        room.guests += change
        assert room.guests >= 0, f"the room {name!r} has no guest"
        if not room.guests and not self._present(room):
            del self._rooms[name]
            self._on_end(name)

    def end(self, name: str, now: int) -> None:
        assert name in self._rooms, f"there is no room {name!r}"
        for leg in self._present(self._rooms[name]):
            self.leave(leg, "ended", now)
        if self._rooms.pop(name, None):
            self._on_end(name)

    @property
    def recordings(self) -> dict[str, str]:
        return {name: room.recording for name, room in self._rooms.items() if room.recording}

    def control_recording(self, name: str, action: str) -> None:
        assert name in self._rooms, f"there is no room {name!r}"
        assert action in _RECORDING_ACTIONS, f"there is no action {action!r}"
        room = self._rooms[name]
        room.recording = _RECORDING_ACTIONS[action].get(room.recording, room.recording)

    def request(self, name: str, action: str) -> bool:
        """Applies a command's action to a room's recording. Returns whether there is one.

        A leg that will change the recording at its entry repeats the action then.
        """
        seats = [seat for seat in self.seats.values() if seat.options["name"] == name]
        is_inside = any(seat.room for seat in seats)
        if is_inside:
            self.control_recording(name, action)
        for seat in seats:
            if not seat.room and (seat.changes or not is_inside):
                seat.changes.append(action)
        starts = any("start_recording" in seat.changes for seat in seats)
        return starts or (bool(seats) and name in self.recordings)

    def _receivers(self, leg: str) -> set[str]:
        """Returns the other legs for which this leg's audio is meant."""
        seat = self.seats.get(leg)
        if not seat or not seat.room or not seat.room.has_started:
            return set()
        others = self._present(seat.room).keys() - {leg}
        coach = seat.options.get("coach")
        if not coach:
            return others
        return others & {coach["leg"]} if coach.get("call", self.call) == self.call else set()

    def mix(self, prompted: set[str], ringing: set[str]) -> set[tuple[str, str]]:
        """Returns each source with each of its receivers. `ringing` has the legs with ringback."""
        seated = {leg: seat for leg, seat in self.seats.items() if seat.room}
        attentive = {leg for leg, seat in seated.items() if not seat.options.get("hold")} - prompted
        paths = set()
        for leg, seat in seated.items():
            if not seat.room or not seat.room.has_started:
                continue
            others = self._receivers(leg)
            audience = others & attentive
            if not seat.options.get("coach"):
                audience |= {f"bot:{other}" for other in others if seated[other].bot}

            own = {leg} & attentive
            bot = {f"bot:{leg}"} if seat.bot else set()
            if own and not seat.options.get("muted"):
                paths |= {(leg, receiver) for receiver in audience | bot}
            paths |= {(source, receiver) for source in bot for receiver in audience | own}
            if seat.room.guests:
                paths |= {("guest", receiver) for receiver in own | bot}

        for leg in ringing & self.seats.keys():
            paths |= {(leg, other) for other in self._ringback_receivers(leg, attentive)}
        return paths

    def _ringback_receivers(self, leg: str, attentive: set[str]) -> set[str]:
        options = self.seats[leg].options
        room = self._rooms.get(options["name"])
        if not room:
            return set()
        present = self._present(room)
        if coach := options.get("coach"):
            is_own = coach.get("call", self.call) == self.call
            return present.keys() & attentive & {coach["leg"]} if is_own else set()
        bots = {f"bot:{other}" for other, seat in present.items() if seat.bot}
        return present.keys() & attentive | bots
