"""Plays a call against an application, without a server and without waiting."""

from __future__ import annotations

import json
import uuid
import warnings
from collections import defaultdict, deque
from dataclasses import dataclass, field
from typing import Any, Callable, Sequence

from ._rooms import Bot, Rooms, is_same_bot
from .app import App


@dataclass
class _Leg:
    stage: str
    charge: dict[str, Any]
    partner: str | None = None
    targets: list[str] = field(default_factory=list)
    ring_s: float = 60
    detect: dict[str, Any] | None = None
    collect: dict[str, Any] | None = None
    digits: str = ""
    blank_utterances: int = 0
    playing: list[str] | None = None
    records: list[dict[str, Any]] = field(default_factory=list)
    stream: dict[str, Any] | None = None
    stream_began: int | None = None
    queue: dict[str, Any] | None = None
    queue_began: int = 0
    listeners: dict[str, Bot] = field(default_factory=dict)
    held: bool = False
    early_media: bool = False
    leaving: bool = False
    announcing: bool = False
    survives: set[str] = field(default_factory=set)
    failure: dict[str, str] | None = None


def _listed(texts: Any) -> list[str]:
    return [texts] if isinstance(texts, str) else list(texts)


def _milliseconds(prompt: str) -> int:
    if not prompt.startswith("dtmf:"):
        return 1000
    return sum(500 if digit == "w" else 300 for digit in prompt[len("dtmf:"):])


def _event_name(prompt: str) -> str:
    return "dtmf" if prompt.startswith("dtmf:") else prompt


def _check_early_media(commands: list[dict[str, Any]]) -> None:
    for at, dial in enumerate(one.get("dial", {}) for one in commands):
        if dial.get("early_media") and not dial.get("join"):
            seated = [one["conference"].get("leg") or one.get("leg") for one in commands[at:] if "conference" in one]
            assert dial.get("as") and dial["as"] in seated, "dial: early_media requires join, or a later conference for the leg"


def _check_requires(verb: str, arguments: dict[str, Any], switch: str, *dependents: str) -> None:
    for name in dependents:
        assert name not in arguments or arguments.get(switch), f'{verb}: {name} requires "{switch}": true'


def _check_detect(detect: Any) -> None:
    known = "message_end", "speech_s", "pause_s", "silence_s", "max_s"
    is_valid = detect is None or (isinstance(detect, dict) and detect.keys() <= set(known))
    assert is_valid, f"dial: detect: expected a dict with any of {', '.join(known)}"


class FakeCall:
    """Somebody calls `app`: an App, or a function from an event to its answer.

    The test is the phones and the clock. Each sound takes one second. With `order`, the body of
    `POST /v1/calls`, the call is begun from outside. Further arguments are fields of `incoming`.
    The prompts in `missing` cannot be played. Calls with the same dict as `shared` share records.

    Look at `heard[leg]`, `dialled`, `legs`, `joined`, `state`, `events`, `commands` and `over`, and
    for the audio at `hears`, `streams`, `listeners`, `recordings` and `room_recordings`.
    """

    def __init__(self, app: App | Callable[[Any], Any], from_: str = "sip:alice@example.com",
                 to: str = "sip:app@example.com", *, order: dict[str, Any] | None = None,
                 missing: Sequence[str] = (), cut_prompts: bool = False,
                 shared: dict[str, Any] | None = None, **incoming: Any) -> None:
        self.shared = {} if shared is None else shared
        self._operations: deque[dict[str, Any]] = deque()
        self._missing = _listed(missing)
        self._was_ringing = False  # An answer is sent only after the whole response.
        self._cut_prompts = cut_prompts
        self.heard: dict[str, list[str]] = defaultdict(list)
        self.passed_digits: dict[str, str] = defaultdict(str)
        self.dialled: list[str] = []
        self.transcribing: list[str] = []
        self.events: list[dict[str, Any]] = []
        self.commands: list[dict[str, Any]] = []
        self.state: Any = (order or {}).get("state", {})
        self.over = False
        self._step = app.step if isinstance(app, App) else app
        self._key, self._now = uuid.uuid4().hex, 0
        self._rooms = Rooms(self._key, self._tell, self._cancel_ringing)
        self._version: dict[str, str] = {}
        self._legs: dict[str, _Leg] = {}
        self._charges: list[dict[str, Any]] = []
        self._waiting: deque[dict[str, Any]] = deque()
        self._clocks: dict[tuple[str, str], tuple[int, Callable[[], None]]] = {}
        if order:
            _check_early_media([{"dial": order}])
            self._dial(order)
        else:
            self._add("caller", "ringing", from_, to)
            self._tell("incoming", "caller", **{
                "from": from_, "to": to, "uri": to, "call_id": self._key, "peer": None,
                "from_name": None, "user": None, "headers": {}, "source": "192.0.2.9:5060",
                **incoming})
        self._run()

    @property
    def legs(self) -> dict[str, str]:
        """As in an event."""
        return {name: leg.stage for name, leg in self._legs.items()}

    @property
    def joined(self) -> set[str]:
        """The legs that talk to another."""
        quiet = {name for name, leg in self._legs.items() if leg.stage == "up" and not leg.playing}
        return {name for name in quiet if self._legs[name].partner in quiet}

    @property
    def streams(self) -> dict[str, dict[str, Any]]:
        """The arguments of each leg's current `stream` command without a name.

        Those of a `conversation` command also have `"conversation": True`.
        """
        return {name: leg.stream for name, leg in self._legs.items() if leg.stream is not None}

    @property
    def listeners(self) -> dict[str, dict[str, dict[str, Any]]]:
        """The arguments of the named streams of each leg that has any, by name."""
        return {name: {key: one.arguments for key, one in leg.listeners.items()}
                for name, leg in self._legs.items() if leg.listeners}

    @property
    def recordings(self) -> dict[str, str]:
        """The call's recordings by name: `running`, `paused`, or `waiting` for a prompt or an answer."""
        return {one["name"]: "paused" if one.get("paused") else "running" if "began" in one else "waiting"
                for leg in self._legs.values() for one in leg.records}

    @property
    def room_recordings(self) -> dict[str, str]:
        """The recorded rooms by name: `running` or `paused`."""
        return self._rooms.recordings

    @property
    def hears(self) -> dict[str, set[str]]:
        """The sources of the audio that each receiver gets now, without prompts and music.

        A leg appears under its name, its bot or unnamed stream as `bot:LEG`, a listener as
        `listener:LEG:NAME`, and the legs of other calls as the source `guest`.
        """
        up = {name: leg for name, leg in self._legs.items() if leg.stage == "up"}
        prompted = {name for name, leg in up.items() if leg.playing}
        ringing = {name for name, leg in self._legs.items() if leg.early_media and name not in up}
        paths = self._rooms.mix(prompted, ringing)
        paths |= {(name, up[name].partner or "") for name in self.joined if self._legs[up[name].partner or ""].partner == name}
        for name, leg in up.items():
            if self._has_bot(name) and not leg.held and name not in prompted:
                paths |= {(name, f"bot:{name}"), (f"bot:{name}", name)}

        bots = [name for name, seat in self._rooms.seats.items() if seat.bot and seat.room]
        receivers = [*up, *(f"bot:{name}" for name in [*bots, *filter(self._has_bot, up)])]
        hears = {name: {source for source, receiver in paths if receiver == name} for name in receivers}
        for name, leg in up.items():
            streams = {f"listener:{name}:{key}": one.arguments for key, one in leg.listeners.items()}
            for key, arguments in {**streams, f"bot:{name}": leg.stream or {}}.items():
                if listen := arguments.get("listen"):
                    hears[key] = set() if listen == "inbound" else set(hears[name])
                    hears[key] |= set() if listen == "outbound" else {name}
        return hears

    def close_stream(self, leg: str = "caller", *, name: str | None = None) -> None:
        """The leg's bot, or its listener with this name, closes the stream normally."""
        self._end_stream(leg, name, "closed")

    def fail_stream(self, leg: str = "caller", error: str = "no bot is reachable", *,
                    name: str | None = None) -> None:
        """That stream is given up."""
        self._end_stream(leg, name, "failed", error=error)

    def hand_over(self, data: str = "", leg: str = "caller") -> None:
        """The bot of the leg's conversation sends `end` with this `handoffData`."""
        assert self.streams.get(leg, {}).get("conversation"), f"{leg} has no conversation"
        self._end_stream(leg, None, "closed", handoff=data)

    def _end_stream(self, leg: str, name: str | None, why: str, **more: str) -> None:
        if name is not None:
            assert name in self.listeners.get(leg, ()), f"{leg} has no listener {name!r}"
            self._end_listener(leg, name, why, **more)
        else:
            assert self._rooms.end_bot(leg, why, self._now, **more) or leg in self.streams, f"{leg} has no stream"
            self._streamed(leg, why, **more)
        self._run()

    @property
    def conferences(self) -> dict[str, dict[str, Any]]:
        """The options of each leg that is in a room."""
        return {name: seat.options for name, seat in self._rooms.seats.items()}

    def guest_enters(self, room: str) -> None:
        """A leg of another call enters the room, with the default options."""
        self._rooms.change_guests(room, 1)
        self._run()

    def guest_leaves(self, room: str) -> None:
        """Such a leg leaves the room."""
        self._rooms.change_guests(room, -1)
        self._run()

    def control_recording(self, room: str, action: str) -> None:
        """The API applies an action such as `pause_recording` to the room."""
        self._rooms.control_recording(room, action)

    def end_conference(self, room: str) -> None:
        """The room is ended through the API, or by the exit of a guest."""
        self._rooms.end(room, self._now)
        self._run()

    def remove_from_conference(self, leg: str = "caller") -> None:
        """The leg is removed from its room through the API."""
        assert leg in self.conferences, f"{leg} is in no room"
        self._rooms.leave(leg, "removed", self._now)
        self._run()

    @property
    def queues(self) -> dict[str, dict[str, Any]]:
        """The arguments of `enqueue` of each leg that waits."""
        return {name: leg.queue for name, leg in self._legs.items() if leg.queue is not None}

    def move_in_queue(self, position: int, leg: str = "caller") -> None:
        """The leg, which is the last in its queue, gets this position."""
        self._tell_place("queue_position", leg, position)
        self._run()

    def fill_queue(self, leg: str = "caller") -> None:
        """The leg's queue turns out to be full."""
        self._queue_of(leg)
        self._dequeue(leg, "full")
        self._run()

    def connect_agent(self, agent: str = "sip:agent@example.com", leg: str = "caller") -> None:
        """An agent that the queue has rung for the leg answers."""
        keep = [leg] if self._queue_of(leg).get("keep") else []
        name = self._free_name("agent")
        self._dequeue(leg, "connected", agent=agent)
        self._legs[leg].collect, self._legs[leg].announcing = None, False
        self._stop_clocks(leg, "collect")
        self._dial({"to": agent, "as": name, "join": leg, "keep": keep})
        self.pick_up(name)

    def _queue_of(self, name: str) -> dict[str, Any]:
        assert name in self.queues, f"{name} is in no queue"
        return self.queues[name]

    def _tell_place(self, event: str, name: str, position: int) -> None:
        queue, wait_s = self._queue_of(name), (self._now - self._legs[name].queue_began) // 1000
        self._tell(event, name, queue=queue["name"], position=position, size=position, max=queue.get("max", 5000),
                   wait_s=wait_s, expected_wait_s=None, average_wait_s=wait_s)

    def _enqueue(self, name: str, arguments: dict[str, Any]) -> None:
        leg = self._legs[name]
        is_new = self.queues.get(name, {}).get("name") != arguments["name"]
        if is_new:
            self._dequeue(name, "stopped")
            leg.queue_began = self._now
        if self._has_bot(name):
            self._streamed(name, "stopped")
        self._rooms.leave(name, "stopped", self._now)
        self._part(name)
        leg.queue = arguments
        self._stop_clocks(name, "queue")
        if "max_wait_s" in arguments:
            left_s = arguments["max_wait_s"] - (self._now - leg.queue_began) / 1000
            self._after(max(0, left_s), "queue", name, self._dequeue, "timeout")
        if is_new:
            self._tell_place("queued", name, 1)

    def _dequeue(self, name: str, why: str, **more: str) -> None:
        leg = self._legs[name]
        if leg.queue is not None:
            self._tell("dequeued", name, queue=leg.queue["name"], ms=self._now - leg.queue_began, why=why, **more)
        leg.queue = None
        self._stop_clocks(name, "queue")

    def press(self, keys: str, leg: str = "caller") -> None:
        """Presses keys, one after the other."""
        own = self._in("up", leg)
        for key in keys:
            self._pass_digit(leg, key)
            if ended := [one for one in own.records if key in one.get("end", "")]:
                own.playing = None
                self._stop_clocks(leg, "play")
                self._recorded(leg, "key", ended, digit=key)
            elif own.collect is not None and own.collect.get("digits", True):
                own.playing = None
                self._stop_clocks(leg, "play", "collect")
                if key in own.collect.get("end", "" if own.collect.get("max") == 1 else "#"):
                    self._collected(leg, "end")
                else:
                    own.digits += key
                    if len(own.digits) >= own.collect.get("max", 64):
                        self._collected(leg, "full")
            self._run()

    def speak(self, text: str, leg: str = "caller", *, confidence: float | None = None) -> None:
        """The leg speaks, and the recogniser returns `text`. An empty text stands for a cough."""
        own = self._in("up", leg)
        if not self._accepts_speech(own):
            return
        self._stop_clocks(leg, "play", "collect")

        if text.strip():
            self._tell("speech", leg, text=text.strip(), **({} if confidence is None else {"confidence": confidence}))
            own.playing = own.collect = None
        else:
            own.blank_utterances += 1
            if own.blank_utterances == 3:
                own.playing = None
                self._collected(leg, "time")
            elif own.playing:
                own.collect = {**(own.collect or {}), "barge_in": False}
                self.heard[leg] += [prompt for prompt in own.playing if prompt not in self._missing]
        self._run()

    def fail_speech(self, leg: str = "caller", error: str = "the recogniser is unreachable") -> None:
        """The leg speaks, and the recogniser fails."""
        own = self._in("up", leg)
        assert self._accepts_speech(own), f"{leg} accepts no speech now"
        own.playing = None
        self._stop_clocks(leg, "play", "collect")
        self._collected(leg, "failed", error=error)
        self._run()

    def _accepts_speech(self, leg: _Leg) -> bool:
        collect = leg.collect or {}
        return bool(collect.get("speech") and not leg.digits and (not leg.playing or collect.get("barge_in", True)))

    def transcribe(self, text: str, name: str | None = None, *, last: bool = True) -> None:
        """The recogniser returns a part of a recording in `transcribing`, by default of the first."""
        self._transcribed(name, last, text=text)

    def fail_transcription(self, name: str | None = None, error: str = "the recogniser is unreachable") -> None:
        """That transcription is given up."""
        self._transcribed(name, True, text="", error=error)

    def _transcribed(self, name: str | None, last: bool, **fields: str) -> None:
        name = name or next(iter(self.transcribing), "")
        assert name in self.transcribing, f"no such recording awaits its text; these do: {self.transcribing}"
        if last:
            self.transcribing.remove(name)
        self.send("transcribed", name=name, last=last, **fields)

    def pick_up(self, leg: str = "callee") -> None:
        """The phone that is dialled answers, or the queue that is dialled has a caller."""
        own = self._in("dialing", leg)
        self._stop_clocks(leg, "ring")
        self._up(leg)
        taken = {"queued_call": uuid.uuid4().hex, "queued_ms": 0} if own.charge["to"].startswith("queue:") else {}
        self._tell("answered", leg, status=200, to=own.charge["to"], **taken)
        if own.detect is not None:
            self._after(own.detect.get("max_s", 30), "detect", leg, self._detected, "unknown")
        if partner := own.partner:
            self._join(leg, partner)
            if not self._legs[partner].announcing:
                self._legs[partner].playing = None
                self._stop_clocks(partner, "play")
            for rival in set(self._bound_to(partner)) - {leg}:
                self._leave(rival, "hangup")
        self._run()

    def detect(self, answered_by: str, leg: str = "callee") -> None:
        """The machine detection of a leg that has answered gets this result."""
        options = self._in("up", leg).detect
        assert options is not None, f"{leg} has no detection"
        machines = ("end_beep", "end_silence", "end_other") if options.get("message_end") else ("start",)
        results = ["human", "fax", "unknown", *(f"machine_{one}" for one in machines)]
        assert answered_by in results, f"this detection reports one of {', '.join(results)}"
        self._detected(leg, answered_by)
        self._run()

    def _detected(self, name: str, answered_by: str) -> None:
        leg = self._legs[name]
        leg.detect = None
        self._stop_clocks(name, "detect")
        self._tell("detected", name, answered_by=answered_by, ms=self._now - leg.charge["answered_ms"])

    def refuse(self, leg: str = "callee", status: int = 486) -> None:
        """The phone that is dialled says no; the next target is dialled."""
        self._in("dialing", leg)
        self._next_target(leg, status)
        self._run()

    def hang_up(self, leg: str = "caller") -> None:
        """The phone hangs up."""
        self._leave(leg, "bye" if self._legs[leg].stage == "up" else "cancelled")
        self._run()

    def stay_silent(self, seconds: float) -> None:
        """Like `wait`, but nobody speaks, so a recording with `silence_s` ends."""
        for name, leg in self._legs.items():
            for record in filter(lambda one: one.get("silence_s") and not one.get("paused"), leg.records):
                prompt_ends = self._clocks.get(("play", name), (self._now,))[0]
                starts_in = 0 if "began" in record else (prompt_ends - self._now) / 1000
                limit, kind = starts_in + record["silence_s"], f"silence {record['name']}"
                self._after(limit, kind, name, self._recorded, "silence", [record])
        self.wait(seconds)
        for name, leg in self._legs.items():
            self._stop_clocks(name, *(f"silence {one['name']}" for one in leg.records))

    def signal(self, body: Any) -> None:
        """Something is said from outside."""
        self.send("signal", signal_id=uuid.uuid4().hex, body=body)

    def send(self, event: str, **fields: Any) -> None:
        """Any other event: `ringing`, `request`, `done`."""
        self._tell(event, **fields)
        self._run()

    def wait(self, seconds: float) -> None:
        """Time passes: sounds end, timers go off, phones ring in vain."""
        until = self._now + round(seconds * 1000)
        while due := [name for name, (at, _) in self._clocks.items() if at <= until]:
            self._now, act = self._clocks.pop(min(due, key=lambda name: self._clocks[name][0]))
            act()
            if all(at > self._now for at, _ in self._clocks.values()):
                self._run()
        self._now = until

    def _in(self, stage: str, name: str) -> _Leg:
        assert self.legs.get(name) == stage, f"{name} is not {stage}; the legs are {self.legs}"
        return self._legs[name]

    def _tell(self, event: str, leg: str | None = None, /, **fields: Any) -> None:
        own = self._legs.get(leg or "")
        if own and own.failure and event in ("played", "digits", "speech", "recorded"):
            fields["prompt_failed"], own.failure = own.failure, None
        self._waiting.append({"event": event, **({"leg": leg} if leg else {}), **fields})

    def _after(self, seconds: float, kind: str, name: str, act: Callable[..., None], *how: Any) -> None:
        at = self._now + round(seconds * 1000)
        self._clocks.setdefault((kind, name), (at, lambda: act(name, *how)))

    def _stop_clocks(self, name: str, *kinds: str) -> None:
        for kind in kinds:
            self._clocks.pop((kind, name), None)

    def _run(self) -> None:
        while not self.over:
            for name in list(self._legs):
                self._settle(name)
            self._rooms.settle(self._now)
            if self._operations and all(one["event"] != "shared" for one in self._waiting):
                self._share(self._operations.popleft())
            if not (self._waiting or self._legs or self._clocks or self.transcribing):
                self.over = True
                recordings = [*{one["name"]: 0 for one in self.events if one["event"] == "recorded"}]
                self._tell("over", cdr={
                    "started_ms": 0, "ms": max(charge["ended_ms"] for charge in self._charges),
                    "events": len(self.events) + 1, "fallbacks": 0,
                    "digits_dropped": 0, "legs": self._charges, "legs_omitted": 0,
                    "recordings": recordings})
            if not self._waiting:
                return
            self._ask(self._waiting.popleft())

    def _share(self, command: dict[str, Any]) -> None:
        name = command["name"]
        version = self.shared.get(name, {}).get("version")
        written = "value" in command and command.get("if_version", version) == version
        if written and command["value"] is None:
            self.shared.pop(name, None)
        elif written:
            self.shared[name] = {"value": command["value"], "version": uuid.uuid4().hex[:16]}
        record = self.shared.get(name, {"value": None, "version": None})
        self._tell("shared", name=name, written=written, **record)

    def _settle(self, name: str) -> None:
        leg = self._legs.get(name)
        if not leg or leg.stage != "up":
            return
        for listener in leg.listeners.values():
            listener.began = self._now if listener.began is None else listener.began
        self._start_records(name, [one for one in leg.records if one.get("prompts")])
        if leg.playing:
            why = "failed" if leg.playing[-1] in self._missing else "end"
            if span := self._length(leg.playing):
                return self._after(span / 1000, "play", name, self._played, why)
            self._played(name, why)
        if leg.leaving:
            return self._leave(name, "hangup")
        self._rooms.admit(name, self._now)
        if leg.stream is not None and leg.stream_began is None:
            leg.stream_began = self._now
        if leg.collect is not None:
            span = leg.collect.get("next_s", 5) if leg.digits else leg.collect.get("first_s", 10)
            self._after(span, "collect", name, self._collected, "time")
        self._start_records(name, leg.records)

    def _start_records(self, name: str, records: list[dict[str, Any]]) -> None:
        for record in records:
            record.setdefault("began", self._now)
            kind = f"record {record['name']}"
            self._after(min(record.get("max_s", 86_400), 86_400), kind, name, self._recorded, "time", [record])

    def _length(self, prompts: list[str]) -> int:
        return sum(_milliseconds(one) for one in prompts if one not in self._missing)

    def _ask(self, event: dict[str, Any]) -> None:
        bridged = {name: leg.partner for name, leg in self._legs.items()
                   if leg.stage == "up" and leg.partner in self._bound_to(name)
                   and self._legs[leg.partner].stage == "up"}
        event = {**event, "bridged": bridged} if bridged else event
        event = {"call": self._key, "n": len(self.events) + 1, "id": uuid.uuid4().hex, "try": 0,
                 **event, "legs": self.legs, "state": self.state, **self._version}
        self.events.append(event)
        # Through JSON both ways, so that what would not survive it fails here.
        answer = json.loads(json.dumps(self._step(json.loads(json.dumps(event))), allow_nan=False))
        if self.over:
            return
        self.state = answer.get("state", self.state)
        assert len(json.dumps(self.state)) <= 16384, "state: more than 16 KiB"
        if answer.get("version"):
            self._version = {"state_version": answer["version"]}
        default = None if event["event"] in ("ringing", "failed", "left") else event.get("leg")
        addressed: dict[str, int] = {}  # the length of `heard` before each leg's prompt
        joining = set()
        self._was_ringing = self.legs.get("caller") == "ringing"
        commands = answer.get("do") or []
        _check_early_media(commands)
        for command in commands:
            self.commands.append(command)
            (verb, value), = (item for item in command.items() if item[0] not in ("leg", "keep", "voice", "language"))
            if verb in ("say", "dtmf"):
                verb, value = "play", [f"{verb}:{one}" for one in _listed(value)]
            if verb == "conversation":
                verb, value = "stream", {**value, "conversation": True}
            inner = value if isinstance(value, dict) and verb != "timer" else {}
            named = inner.get("leg") or command.get("leg")
            for one in value if verb == "join" else filter(None, [named, inner.get("join")]):
                known = any(one == charge["leg"] for charge in self._charges)
                assert known, f"{verb}: the call has never had a leg {one!r}"
            name = named or default or next(iter(self._legs), "")
            if verb == "play":
                if name in addressed and name in self._legs and self._legs[name].playing:
                    warnings.warn(f"a prompt for {name!r} is replaced in the same response and is "
                                  "never played; to play both, list them in one `play`")
                    del self.heard[name][addressed[name]:]
                addressed[name] = len(self.heard.get(name, ()))
            if not inner.get("cut_prompt", self._cut_prompts and verb == "dial"):
                joining.update(value if verb == "join" else [inner.get("join")])
            if verb == "join":
                self._keep(*value, command.get("keep", ()))
            if verb == "hangup":
                ending = [one for one in self._legs if named in (None, one)]
                for one in addressed.keys() & ending:
                    self._legs[one].leaving = True
                    self._dequeue(one, "left")
                for one in ending:
                    if one not in addressed:
                        self._leave(one, "hangup")
            else:
                self._obey(verb, value, name)
        self._was_ringing = False
        for name in addressed.keys() & joining & self._legs.keys():
            self._legs[name].announcing = True

    def _keep(self, one: str, other: str, keep: Any) -> None:
        assert {*_listed(keep)} <= {one, other}, f"keep: expected {one!r}, {other!r} or both"
        for name, partner in (one, other), (other, one):
            if name in self._legs and partner in self._legs:
                survives = self._legs[name].survives
                (survives.add if name in _listed(keep) else survives.discard)(partner)

    def _obey(self, verb: str, value: Any, name: str) -> None:
        rings = self.legs.get("caller") == "ringing"
        if verb == "answer" and rings:
            self._up("caller")
        elif verb == "reject" and self._was_ringing:
            self._leave("caller", "rejected", value.get("status", 603))
        elif verb == "dial":
            self._dial(value)
        elif verb == "join":
            self._join(*value)
        elif verb == "shared":
            self._operations.append(value)
        elif verb in ("pause_recording", "resume_recording"):
            self._pause(verb, value.get("name"), name)
        elif verb == "stream" and value.get("name"):
            assert value.get("listen"), "stream: name requires listen"
            if name in self._legs:
                self._listen(name, value)
        elif verb == "conference" and self._crosses_exit(name, value.get("name")):
            warnings.warn(f"a `conference` for {name!r} is skipped, because the leg has just left that room")
        elif verb == "stop" and value.get("name") and value.get("what") == "stream":
            self._end_listener(name, value["name"], "stopped")
        elif verb == "stop" and value.get("name"):
            self._stop_records(lambda one: one["name"] == value["name"])
        elif verb == "timer":
            for timer, seconds in value.items():
                self._stop_clocks(timer, "timer")
                self._waiting = deque(one for one in self._waiting if one != {"event": "timer", "name": timer})
                if seconds is not None:
                    self._after(seconds, "timer", timer, lambda it: self._tell("timer", name=it))
        elif verb in ("play", "collect", "record", "stream", "conference", "enqueue", "hold", "stop"):
            if name in self._legs:
                self._prompt(verb, value, name)
        else:
            known = verb in ("answer", "reject", "ring", "request", "transfer", "tell")
            assert known, f"there is no command {verb!r}"

    def _prompt(self, verb: str, value: Any, name: str) -> None:
        leg = self._legs[name]
        listens = verb == "stream" and value.get("listen")
        if leg.stage == "ringing" and verb != "stop" and not listens:
            self._up(name)
        if verb == "play":
            prompts = _listed(value)
            playable = next((at for at, one in enumerate(prompts) if one in self._missing), len(prompts))
            leg.playing, leg.announcing = prompts[:playable + 1], False
            self.heard[name] += prompts[:playable]
            self._stop_clocks(name, "play", "collect")
            for record in leg.records:
                record["precedes_prompt"] = True
        elif verb == "collect":
            _check_requires(verb, value, "speech", "digits", "language", "hints", "pause_s", "barge_in")
            leg.collect, leg.digits, leg.blank_utterances = value, "", 0
            self._stop_clocks(name, "collect")
        elif verb == "record":
            _check_requires(verb, value, "transcribe", "language")
            new = {"name": "call", "scope": "leg", **value}
            assert new.get("channels", 1) == 1 or new.get("scope") == "leg", 'record: channels: 2 requires "scope": "leg"'
            self._stop_records(lambda one: one["name"] == new["name"] or "leg" not in (one.get("scope"), new.get("scope")))
            leg.records.insert(len(leg.records) * (new.get("scope") == "leg"), new)
            if sum(len(one.records) for one in self._legs.values()) > 8:
                self._recorded(name, "failed", [new])
        elif verb == "enqueue":
            self._enqueue(name, value)
        elif verb == "conference":
            bot = None
            if self._has_bot(name) and value.get("bot") is not None and is_same_bot(leg.stream or {}, value["bot"]):
                bot, leg.stream = Bot(leg.stream or {}, leg.stream_began, follows=True), None
            self._streamed(name, "stopped")
            self._rooms.enter(name, value, self._now, bot=bot, waits=leg.stage != "up" or bool(leg.playing))
            leg.held = False
            self._part(name)
        elif verb == "stream":
            bot = None if listens else self._rooms.release_bot(name, value)
            self._streamed(name, "stopped")
            self._rooms.leave(name, "stopped", self._now)
            leg.stream, leg.stream_began = ({**bot.arguments, **value}, bot.began) if bot else (dict(value), None)
            if not listens:
                leg.held = False
                self._part(name)
        elif verb == "hold":
            if name in self._rooms.seats:
                self._rooms.seats[name].options["hold"] = True
            else:
                leg.held = True
            self._part(name)
        else:
            if value.get("what", "play") == "play":
                leg.held = False
                self._played(name, "stopped")
            if value.get("what", "collect") == "collect":
                leg.collect, leg.digits = None, ""
                self._stop_clocks(name, "collect")
            if value.get("what", "record") == "record":
                self._recorded(name, "stopped")
            if "what" not in value:
                self._end_listeners(name, "stopped")
            if value.get("what", "stream") == "stream":
                self._streamed(name, "stopped")
                self._rooms.end_bot(name, "stopped", self._now)
            if value.get("what", "conference") == "conference":
                self._rooms.leave(name, "stopped", self._now)
            if value.get("what") == "queue":
                self._dequeue(name, "stopped")

    def _has_bot(self, name: str) -> bool:
        stream = self._legs[name].stream
        return stream is not None and not stream.get("listen")

    def _crosses_exit(self, name: str, room: str) -> bool:
        return any(one["event"] == "conference_left" and (one["leg"], one["room"]) == (name, room)
                   and one["why"] in ("removed", "ended", "full", "failed") for one in self._waiting)

    def _cancel_ringing(self, room: str) -> None:
        for name, options in self.conferences.items():
            if options["name"] == room and self.legs.get(name) == "dialing":
                self._rooms.leave(name, "ended", self._now)
                self._leave(name, "hangup")

    def _pass_digit(self, name: str, key: str) -> None:
        passing = {leg for leg, options in self.conferences.items() if options.get("pass_digits")}
        if name in passing and not (self._legs[name].collect or {}).get("secret"):
            for other in passing:
                if name in self.hears.get(other, ()):
                    self.passed_digits[other] += key

    def _pause(self, verb: str, wanted: str | None, name: str) -> None:
        records = [one for leg in self._legs.values() for one in leg.records if wanted in (None, one["name"])]
        for record in records:
            record["paused"] = verb == "pause_recording"
            for leg in self._legs if record["paused"] else ():
                self._stop_clocks(leg, f"silence {record['name']}")
        room = wanted or self.conferences.get(name, {}).get("name")
        if not (room and self._rooms.request(room, verb)) and not records:
            warnings.warn(f"`{verb}` matches no recording")

    def _listen(self, name: str, arguments: dict[str, Any]) -> None:
        listeners = self._legs[name].listeners
        self._end_listener(name, arguments["name"], "stopped")
        listeners[arguments["name"]] = Bot(dict(arguments))
        if len(listeners) > 4:
            self._end_listener(name, arguments["name"], "failed", error="the leg has 4 listeners already")

    def _end_listener(self, name: str, listener: str, why: str, **more: str) -> None:
        if ended := name in self._legs and self._legs[name].listeners.pop(listener, None):
            ms = 0 if ended.began is None else self._now - ended.began
            self._tell("streamed", name, name=listener, ms=ms, why=why, **more)

    def _end_listeners(self, name: str, why: str) -> None:
        for listener in list(self._legs[name].listeners):
            self._end_listener(name, listener, why)

    def _streamed(self, name: str, why: str, **more: str) -> None:
        leg = self._legs[name]
        if leg.stream is not None:
            ms = 0 if leg.stream_began is None else self._now - leg.stream_began
            self._tell("streamed", name, ms=ms, why=why, **more)
        leg.stream = leg.stream_began = None

    def _played(self, name: str, why: str) -> None:
        leg = self._legs[name]
        waiting = [one for one in leg.records if "began" not in one and not one.get("prompts")]
        leads = leg.collect is not None or any("precedes_prompt" not in one for one in waiting)
        if leg.playing and why == "failed":
            leg.failure = {"name": _event_name(leg.playing[-1]), "error": "the prompt is missing"}
        if leg.playing and not leads and not leg.leaving:
            self._tell("played", name, name=_event_name(leg.playing[-1]), ms=self._length(leg.playing), why=why)
        leg.playing = None
        self._stop_clocks(name, "play")

    def _collected(self, name: str, why: str, **more: str) -> None:
        leg = self._legs[name]
        self._tell("digits", name, digits=leg.digits, why=why, **more)
        leg.collect, leg.digits = None, ""

    def _stop_records(self, matches: Callable[[dict[str, Any]], bool]) -> None:
        for name, leg in self._legs.items():
            self._recorded(name, "stopped", [one for one in leg.records if matches(one)])

    def _recorded(self, name: str, why: str, records: list[dict[str, Any]] | None = None,
                  **more: str) -> None:
        leg = self._legs[name]
        for record in list(leg.records if records is None else records):
            leg.records.remove(record)
            self._stop_clocks(name, f"record {record['name']}", f"silence {record['name']}")
            ms = self._now - record.get("began", self._now)
            self._tell("recorded", name, name=record["name"], ms=ms, why=why, **more)
            if record.get("transcribe") and "began" in record:
                self.transcribing.append(record["name"])

    def _add(self, name: str, stage: str, from_: str, to: str) -> _Leg:
        assert name not in self._legs, f"dial: the call has a leg {name!r} already"
        self._charges.append({"leg": name, "incoming": stage == "ringing", "from": from_, "to": to,
                              "call_id": None, "peer": None, "began_ms": self._now,
                              "answered_ms": None})
        return self._legs.setdefault(name, _Leg(stage, self._charges[-1]))

    def _up(self, name: str) -> None:
        self._legs[name].stage = "up"
        self._legs[name].charge.update(answered_ms=self._now, status=200)

    def _free_name(self, stem: str) -> str:
        return next(one for one in (stem, *(f"{stem}{count}" for count in range(2, 34))) if one not in self._legs)

    def _dial(self, dial: dict[str, Any]) -> None:
        name = dial.get("as") or self._free_name("callee")
        leg = self._add(name, "dialing", dial.get("from", ""), "")
        leg.targets, leg.partner = _listed(dial["to"]), dial.get("join")
        _check_detect(dial.get("detect"))
        leg.ring_s, leg.detect = dial.get("ring_s", 60), dial.get("detect")
        assert all(":" in to for to in leg.targets), "dial: to: expected sip:USER@HOST"
        if leg.partner and leg.partner not in self._legs:
            return self._leave(name, "hangup")
        assert leg.partner or not dial.get("keep"), "dial: keep requires join"
        leg.early_media = bool(dial.get("early_media"))
        if leg.partner:
            self._keep(name, leg.partner, dial.get("keep", ()))
        self._next_target(name, 480)

    def _next_target(self, name: str, status: int) -> None:
        leg = self._legs[name]
        self._stop_clocks(name, "ring")
        if not leg.targets:
            return self._leave(name, "failed", status)
        leg.charge["to"] = leg.targets.pop(0)
        self.dialled.append(leg.charge["to"])
        self._after(leg.ring_s, "ring", name, self._next_target, 408)

    def _bound_to(self, name: str) -> list[str]:
        return [other for other, leg in self._legs.items() if leg.partner == name]

    def _part(self, name: str) -> None:
        partner, self._legs[name].partner = self._legs[name].partner, None
        if partner and partner in self._bound_to(name):
            self._legs[partner].partner = None

    def _join(self, one: str, other: str) -> None:
        if one not in self._legs or other not in self._legs:
            return
        pairs = [(one, other), (other, one)]
        dialled = [pair for pair in pairs if self._legs[pair[0]].stage == "dialing"][:1]
        for name, _ in dialled or pairs:
            self._part(name)
        for name, partner in dialled or pairs:
            self._legs[name].partner = partner
            self._legs[name].held &= bool(dialled)
            if not dialled:
                self._dequeue(name, "joined")
            if not dialled and not self.streams.get(name, {}).get("listen"):
                self._streamed(name, "joined")
                self._rooms.leave(name, "joined", self._now)
            if self._legs[name].stage == "ringing":
                self._up(name)

    def _leave(self, name: str, cause: str, status: int = 487) -> None:
        if name not in self._legs:
            return
        self._dequeue(name, "left")
        self._recorded(name, "left")
        self._end_listeners(name, "left")
        self._streamed(name, "left")
        self._rooms.leave(name, "left", self._now)
        self._stop_clocks(name, "play", "collect", "ring", "detect")
        leg = self._legs.pop(name)
        if name == "caller" and self._was_ringing:
            leg.stage, leg.charge["answered_ms"] = "ringing", None
            leg.charge.pop("status", None)
        if leg.stage == "ringing" and cause == "hangup":
            cause, status = "rejected", 480
        leg.collect = None
        leg.charge.update(ended_ms=self._now, cause=cause, status=leg.charge.get("status", status))
        if cause == "failed":
            self._tell("failed", name, status=status)
        else:
            optional = {"digits": leg.digits, "prompt_failed": leg.failure}
            self._tell("left", name, cause=cause, **{key: value for key, value in optional.items() if value})
        for other in self._bound_to(name):
            bound = self._legs.get(other)
            if bound and bound.stage != "dialing" and name in bound.survives:
                bound.partner = None
            elif bound and not bound.leaving:
                self._leave(other, "hangup")
        for other in self._legs.values():
            other.survives.discard(name)
