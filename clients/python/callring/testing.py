"""Plays a call against an application, without a server and without waiting."""

from __future__ import annotations

import json
import uuid
from collections import defaultdict, deque
from dataclasses import dataclass, field
from typing import Any, Callable

from .app import App


@dataclass
class _Leg:
    stage: str
    charge: dict[str, Any]
    partner: str | None = None
    targets: list[str] = field(default_factory=list)
    ring_s: float = 60
    collect: dict[str, Any] | None = None
    digits: str = ""
    playing: list[str] | None = None
    record: dict[str, Any] | None = None
    leaving: bool = False


def _listed(texts: Any) -> list[str]:
    return [texts] if isinstance(texts, str) else list(texts)


class FakeCall:
    """Somebody calls `app`: an App, or a function from an event to its answer.

    The test is the phones and the clock. Each sound takes one second. With `order`, the body of
    `POST /v1/calls`, the call is begun from outside. Further arguments are fields of `incoming`.

    Look at `heard[leg]`, `dialled`, `legs`, `joined`, `state`, `events`, `commands` and `over`.
    """

    def __init__(self, app: App | Callable[[Any], Any], from_: str = "sip:alice@example.com",
                 to: str = "sip:app@example.com", *, order: dict[str, Any] | None = None,
                 **incoming: Any) -> None:
        self.heard: dict[str, list[str]] = defaultdict(list)
        self.dialled: list[str] = []
        self.events: list[dict[str, Any]] = []
        self.commands: list[dict[str, Any]] = []
        self.state: Any = (order or {}).get("state", {})
        self.over = False
        self._step = app.step if isinstance(app, App) else app
        self._key, self._now = uuid.uuid4().hex, 0
        self._version: dict[str, str] = {}
        self._legs: dict[str, _Leg] = {}
        self._charges: list[dict[str, Any]] = []
        self._waiting: deque[dict[str, Any]] = deque()
        self._clocks: dict[tuple[str, str], tuple[int, Callable[[], None]]] = {}
        if order:
            self._dial(order)
        else:
            self._add("caller", "ringing", from_, to)
            self._tell("incoming", "caller", **{
                "from": from_, "to": to, "uri": to, "call_id": self._key, "peer": None,
                "user": None, "headers": {}, **incoming})
        self._run()

    @property
    def legs(self) -> dict[str, str]:
        """As in an event."""
        return {name: leg.stage for name, leg in self._legs.items()}

    @property
    def joined(self) -> set[str]:
        """The legs that talk to another."""
        return {name for name, leg in self._legs.items() if leg.partner and leg.stage == "up"}

    def press(self, keys: str, leg: str = "caller") -> None:
        """Presses keys, one after the other."""
        own = self._in("up", leg)
        for key in keys:
            if own.record is not None and key in own.record.get("end", ""):
                self._recorded(leg, "key")
            elif own.collect is not None:
                own.playing = None
                self._stop_clocks(leg, "play", "collect")
                if key in own.collect.get("end", "" if own.collect.get("max") == 1 else "#"):
                    self._collected(leg, "end")
                else:
                    own.digits += key
                    if len(own.digits) >= own.collect.get("max", 64):
                        self._collected(leg, "full")
            self._run()

    def pick_up(self, leg: str = "callee") -> None:
        """The phone that is dialled answers."""
        own = self._in("dialing", leg)
        self._stop_clocks(leg, "ring")
        self._up(leg)
        self._tell("answered", leg, status=200, to=own.charge["to"])
        if partner := own.partner:
            self._join(leg, partner)
            self._legs[partner].playing = None
            self._stop_clocks(partner, "play")
            for rival in set(self._bound_to(partner)) - {leg}:
                self._leave(rival, "hangup")
        self._run()

    def refuse(self, leg: str = "callee", status: int = 486) -> None:
        """The phone that is dialled says no; the next target is dialled."""
        self._in("dialing", leg)
        self._next_target(leg, status)
        self._run()

    def hang_up(self, leg: str = "caller") -> None:
        """The phone hangs up."""
        self._leave(leg, "bye" if self._legs[leg].stage == "up" else "cancelled")
        self._run()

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
            self._run()
        self._now = until

    def _in(self, stage: str, name: str) -> _Leg:
        assert self.legs.get(name) == stage, f"{name} is not {stage}; the legs are {self.legs}"
        return self._legs[name]

    def _tell(self, event: str, leg: str | None = None, /, **fields: Any) -> None:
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
            if not (self._waiting or self._legs or self._clocks):
                self.over = True
                recordings = [one["name"] for one in self.events if one["event"] == "recorded"]
                self._tell("over", cdr={
                    "started_ms": 0, "ms": self._now, "events": len(self.events) + 1, "fallbacks": 0,
                    "digits_dropped": 0, "legs": self._charges, "legs_omitted": 0,
                    "recordings": recordings})
            if not self._waiting:
                return
            self._ask(self._waiting.popleft())

    def _settle(self, name: str) -> None:
        leg = self._legs.get(name)
        if not leg or leg.stage != "up":
            return
        if leg.playing:
            return self._after(len(leg.playing), "play", name, self._played, "end")
        if leg.leaving:
            return self._leave(name, "hangup")
        if leg.collect is not None:
            span = leg.collect.get("next_s", 5) if leg.digits else leg.collect.get("first_s", 10)
            self._after(span, "collect", name, self._collected, "time")
        if leg.record is not None:
            leg.record.setdefault("began", self._now)
            self._after(leg.record.get("max_s", 3600), "record", name, self._recorded, "time")

    def _ask(self, event: dict[str, Any]) -> None:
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
        addressed = set()
        for command in answer.get("do") or []:
            self.commands.append(command)
            (verb, value), = (item for item in command.items() if item[0] != "leg")
            inner = value if isinstance(value, dict) and verb != "timer" else {}
            named = inner.get("leg") or command.get("leg")
            for one in value if verb == "join" else filter(None, [named, inner.get("join")]):
                known = any(one == charge["leg"] for charge in self._charges)
                assert known, f"{verb}: the call has never had a leg {one!r}"
            name = named or default or next(iter(self._legs), "")
            if verb == "play":
                addressed.add(name)
            if verb == "hangup":
                ending = [one for one in self._legs if named in (None, one)]
                for one in addressed.intersection(ending):
                    self._legs[one].leaving = True
                for one in ending:
                    if one not in addressed:
                        self._leave(one, "hangup")
            else:
                self._obey(verb, value, name)

    def _obey(self, verb: str, value: Any, name: str) -> None:
        rings = self.legs.get("caller") == "ringing"
        if verb == "answer" and rings:
            self._up("caller")
        elif verb == "reject" and rings:
            self._leave("caller", "rejected", value.get("status", 603))
        elif verb == "dial":
            self._dial(value)
        elif verb == "join":
            self._join(*value)
        elif verb == "timer":
            for timer, seconds in value.items():
                self._stop_clocks(timer, "timer")
                if seconds is not None:
                    self._after(seconds, "timer", timer, lambda it: self._tell("timer", name=it))
        elif verb in ("play", "collect", "record", "hold", "stop"):
            if name in self._legs:
                self._prompt(verb, value, name)
        else:
            known = verb in ("answer", "reject", "ring", "request", "transfer", "tell")
            assert known, f"there is no command {verb!r}"

    def _prompt(self, verb: str, value: Any, name: str) -> None:
        leg = self._legs[name]
        if leg.stage == "ringing" and verb != "stop":
            self._up(name)
        if verb == "play":
            leg.playing = _listed(value)
            self.heard[name] += leg.playing
            self._stop_clocks(name, "play", "collect")
        elif verb == "collect":
            leg.collect, leg.digits = value, ""
            self._stop_clocks(name, "collect")
        elif verb == "record":
            self._recorded(name, "stopped")
            leg.record = dict(value)
        elif verb == "hold":
            self._part(name)
        else:
            if value.get("what", "play") == "play":
                self._played(name, "stopped")
            if value.get("what", "collect") == "collect":
                leg.collect, leg.digits = None, ""
                self._stop_clocks(name, "collect")
            if value.get("what", "record") == "record":
                self._recorded(name, "stopped")

    def _played(self, name: str, why: str) -> None:
        leg = self._legs[name]
        leads = leg.collect is not None or leg.record is not None and "began" not in leg.record
        if leg.playing and not leads and not leg.leaving:
            self._tell("played", name, name=leg.playing[-1], ms=1000 * len(leg.playing), why=why)
        leg.playing = None
        self._stop_clocks(name, "play")

    def _collected(self, name: str, why: str) -> None:
        leg = self._legs[name]
        self._tell("digits", name, digits=leg.digits, why=why)
        leg.collect, leg.digits = None, ""

    def _recorded(self, name: str, why: str) -> None:
        record, self._legs[name].record = self._legs[name].record, None
        self._stop_clocks(name, "record")
        if record is not None:
            ms = self._now - record.get("began", self._now)
            self._tell("recorded", name, name=record.get("name", "call"), ms=ms, why=why)

    def _add(self, name: str, stage: str, from_: str, to: str) -> _Leg:
        assert name not in self._legs, f"dial: the call has a leg {name!r} already"
        self._charges.append({"leg": name, "incoming": stage == "ringing", "from": from_, "to": to,
                              "call_id": None, "peer": None, "began_ms": self._now,
                              "answered_ms": None})
        return self._legs.setdefault(name, _Leg(stage, self._charges[-1]))

    def _up(self, name: str) -> None:
        self._legs[name].stage = "up"
        self._legs[name].charge.update(answered_ms=self._now, status=200)

    def _dial(self, dial: dict[str, Any]) -> None:
        names = ["callee", *(f"callee{count}" for count in range(2, 10))]
        name = dial.get("as") or next(one for one in names if one not in self._legs)
        leg = self._add(name, "dialing", dial.get("from", ""), "")
        leg.targets, leg.partner = _listed(dial["to"]), dial.get("join")
        leg.ring_s = dial.get("ring_s", 60)
        assert all(":" in to for to in leg.targets), "dial: to: expected sip:USER@HOST"
        if leg.partner and leg.partner not in self._legs:
            return self._leave(name, "hangup")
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
            if self._legs[name].stage == "ringing":
                self._up(name)

    def _leave(self, name: str, cause: str, status: int = 487) -> None:
        if name not in self._legs:
            return
        self._recorded(name, "left")
        self._stop_clocks(name, "play", "collect", "ring")
        leg = self._legs.pop(name)
        if leg.stage == "ringing" and cause == "hangup":
            cause, status = "rejected", 480
        leg.collect = None
        leg.charge.update(ended_ms=self._now, cause=cause, status=leg.charge.get("status", status))
        if cause == "failed":
            self._tell("failed", name, status=status)
        else:
            self._tell("left", name, cause=cause, **({"digits": leg.digits} if leg.digits else {}))
        for other in self._bound_to(name):
            if not self._legs[other].leaving:
                self._leave(other, "hangup")
