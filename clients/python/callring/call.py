"""One event of a call, and the commands that answer it. Knows no network."""

from __future__ import annotations

from types import MappingProxyType
from typing import Any, Literal, Mapping, Sequence

Inputs = Literal["none", "dtmf", "speech", "any"]


class Call:
    """What a handler gets. Commands are done in order once it has returned, and wait for nothing.

    The fields of the event are attributes: `call.digits`, `call.leg`; `from` is `call.from_`.
    Change `call.state`, or replace it: the next event brings it back.
    """

    call: str
    n: int
    id: str
    event: str
    legs: dict[str, Literal["ringing", "dialing", "up"]]
    bridged: Mapping[str, str] = MappingProxyType({})
    state: Any
    state_version: str | None = None
    leg: str | None = None
    fallback: bool = False
    prompt_failed: dict[str, str] | None = None
    from_: str
    from_name: str | None = None
    to: str
    uri: str
    call_id: str
    source: str | None = None
    peer: str | None
    user: str | None
    headers: dict[str, str]
    status: int | Literal["unknown"]
    answered_by: str
    handoff: str | None = None
    digits: str
    digit: str
    text: str
    confidence: float | None = None
    last: bool
    why: str
    name: str
    ms: int
    number: int
    method: str
    type: str | None
    body: Any
    command: str
    signal_id: str | None
    value: Any
    version: str | None
    written: bool
    room: str
    conference_id: str
    participants: int
    queue: str
    position: int
    size: int
    max: int
    wait_s: int
    expected_wait_s: int | None
    average_wait_s: int
    agent: str | None = None
    taker_call: str | None = None
    queued_call: str | None = None
    queued_ms: int | None = None
    cause: str
    ago_ms: int | None = None
    error: str | None = None
    cdr: dict[str, Any]
    quality: Sequence[dict[str, Any]] = ()

    def __init__(self, event: Mapping[str, Any]) -> None:
        if event.get("event") == "streamed":
            self.name = None  # type: ignore[assignment]  # Only a listener has one.
        for name, value in event.items():
            setattr(self, name + "_" if name in ("from", "try") else name, value)
        self.commands: list[dict[str, Any]] = []

    def _do(self, verb: str, leg: str | None = None, /, **arguments: Any) -> None:
        given = {name.rstrip("_"): value for name, value in arguments.items() if value is not None}
        self._add(verb, given, leg)

    def _add(self, verb: str, value: Any, leg: str | None = None, **options: Any) -> None:
        given = {name: one for name, one in {"leg": leg, **options}.items() if one is not None}
        self.commands.append({verb: value, **given})

    def ring(self) -> None:
        """The caller hears that it rings."""
        self._do("ring")

    def answer(self) -> None:
        """Picks up."""
        self._do("answer")

    def reject(self, status: int = 603, *, headers: Mapping[str, str] | None = None) -> None:
        """Refuses the caller: 486 is busy, 404 no such number."""
        self._do("reject", status=status, headers=headers)

    def dial(self, to: str | Sequence[str], *, as_: str | None = None, join: str | None = None,
             from_: str | None = None, ring_s: float | None = None,
             headers: Mapping[str, str] | None = None,
             media: Literal["rtp", "srtp", "webrtc"] | None = None, from_name: str | None = None,
             keep: str | Sequence[str] | None = None, early_media: bool | None = None,
             on_lost: Literal["hangup", "redial"] | None = None, cut_prompt: bool | None = None,
             detect: Mapping[str, Any] | None = None) -> None:
        """Calls one target after the other. Leads to `answered` or `failed`.

        With `detect`, which may be empty, `detected` then tells a person from a machine. The target
        `queue:NAME` is the first caller of that queue.
        """
        self._do("dial", to=to, as_=as_, join=join, from_=from_, ring_s=ring_s, headers=headers,
                 media=media, from_name=from_name, keep=keep, early_media=early_media, on_lost=on_lost,
                 cut_prompt=cut_prompt, detect=detect)

    def play(self, sounds: str | Sequence[str], *, leg: str | None = None,
             voice: str | None = None, language: str | None = None) -> None:
        """Plays files or URLs in the place of what plays. Leads to `played`."""
        self._add("play", sounds, leg, voice=voice, language=language)

    def say(self, texts: str | Sequence[str], *, leg: str | None = None,
            voice: str | None = None, language: str | None = None) -> None:
        """Like `play`, with speech that the application's `tts_url` synthesises."""
        self._add("say", texts, leg, voice=voice, language=language)

    def dtmf(self, digits: str, *, leg: str | None = None) -> None:
        """Like `play`, with DTMF digits. `w` is a pause of half a second."""
        self._add("dtmf", digits, leg)

    def collect(self, max: int | None = None, *, end: str | None = None,
                first_s: float | None = None, next_s: float | None = None,
                secret: bool | None = None, leg: str | None = None, speech: bool | None = None,
                digits: bool | None = None, language: str | None = None,
                hints: Sequence[str] | None = None, pause_s: float | None = None,
                barge_in: bool | None = None) -> None:
        """Takes keys, or with `speech` also one utterance. Leads to `digits` or `speech`."""
        self._do("collect", leg, max=max, end=end, first_s=first_s, next_s=next_s, secret=secret,
                 speech=speech, digits=digits, language=language, pause_s=pause_s, barge_in=barge_in,
                 hints=[hints] if isinstance(hints, str) else hints)

    def record(self, name: str | None = None, *, max_s: float | None = None,
               end: str | None = None, silence_s: float | None = None,
               scope: Literal["call", "leg"] | None = None, channels: Literal[1, 2] | None = None,
               prompts: bool | None = None, leg: str | None = None,
               transcribe: bool | None = None, language: str | None = None) -> None:
        """Records the call, or one leg. Leads to `recorded`, and with `transcribe` to `transcribed`."""
        self._do("record", leg, name=name, max_s=max_s, end=end, silence_s=silence_s, scope=scope,
                 channels=channels, prompts=prompts, transcribe=transcribe, language=language)

    def pause_recording(self, name: str | None = None, *, leg: str | None = None) -> None:
        """Pauses the recording or the room with this name, or the call's and the leg's room's."""
        self._do("pause_recording", leg, name=name)

    def resume_recording(self, name: str | None = None, *, leg: str | None = None) -> None:
        """Continues what `pause_recording` has paused."""
        self._do("resume_recording", leg, name=name)

    def stream(self, url: str | Sequence[str] | None = None, *,
               listen: Literal["inbound", "outbound", "both"] | None = None,
               parameters: Mapping[str, str] | None = None, connect_first: bool | None = None,
               name: str | None = None, leg: str | None = None) -> None:
        """Connects the leg's audio to a bot, two-way unless `listen` is set. Leads to `streamed`.

        With `name` and `listen` it is a listener, which runs beside the leg's other streams and room.
        """
        self._do("stream", leg, url=url, listen=listen, parameters=parameters,
                 connect_first=connect_first, name=name)

    def conversation(self, url: str | Sequence[str] | None = None, *, greeting: str | None = None,
                     parameters: Mapping[str, str] | None = None, connect_first: bool | None = None,
                     language: str | None = None, tts_language: str | None = None,
                     stt_language: str | None = None, voice: str | None = None,
                     voices: Mapping[str, str] | None = None, hints: Sequence[str] | None = None,
                     pause_s: float | None = None, interruptible: Inputs | None = None,
                     greeting_interruptible: Inputs | None = None,
                     report_while_speaking: Inputs | None = None, preemptible: bool | None = None,
                     digits: bool | None = None,
                     events: Sequence[Literal["speaker-events", "tokens-played"]] | None = None,
                     leg: str | None = None) -> None:
        """Connects the leg to a bot that exchanges text. Leads to `streamed`."""
        self._do("conversation", leg, url=url, greeting=greeting, parameters=parameters,
                 connect_first=connect_first, language=language, tts_language=tts_language,
                 stt_language=stt_language, voice=voice, voices=voices, pause_s=pause_s,
                 hints=[hints] if isinstance(hints, str) else hints, interruptible=interruptible,
                 greeting_interruptible=greeting_interruptible, preemptible=preemptible,
                 report_while_speaking=report_while_speaking, digits=digits, events=events)

    def conference(self, name: str, *, muted: bool | None = None, hold: bool | None = None,
                   coach: Any = ..., tone: bool | None = None, music: str | None = None,
                   start_on_entry: bool | None = None, end_on_exit: bool | None = None,
                   max: int | None = None, record: bool | None = None,
                   play: str | Sequence[str] | None = None, bot: Any = ...,
                   pass_digits: bool | None = None, leg: str | None = None) -> None:
        """Puts the leg into a room, or changes its options there. None removes `coach` or `bot`."""
        self._do("conference", leg, name=name, muted=muted, hold=hold, tone=tone, music=music,
                 start_on_entry=start_on_entry, end_on_exit=end_on_exit, max=max, record=record, play=play,
                 pass_digits=pass_digits)
        given = {"coach": coach, "bot": bot}
        self.commands[-1]["conference"].update({key: one for key, one in given.items() if one is not ...})

    def enqueue(self, name: str, *, agents: str | Sequence[str] | None = None,
                priority: int | None = None, max: int | None = None,
                max_wait_s: float | None = None, music: str | None = None,
                strategy: Literal["longest_idle", "all"] | None = None, ring_s: float | None = None,
                wrap_up_s: float | None = None, keep: bool | None = None,
                leg: str | None = None) -> None:
        """Puts the leg into a queue. Leads to `queued`, `queue_position` and `dequeued`."""
        self._do("enqueue", leg, name=name, agents=agents, priority=priority, max=max,
                 max_wait_s=max_wait_s, music=music, strategy=strategy, ring_s=ring_s,
                 wrap_up_s=wrap_up_s, keep=keep)

    def stop(self, what: Literal["play", "collect", "record", "stream", "conference", "queue"] | None = None, *,
             name: str | None = None, leg: str | None = None) -> None:
        """Stops one of these, or all. `name` selects one recording or one listener."""
        self._do("stop", leg, what=what, name=name)

    def request(self, body: str | None = None, *, type: str | None = None,
                method: Literal["INFO", "MESSAGE", "OPTIONS"] | None = None,
                headers: Mapping[str, str] | None = None, leg: str | None = None) -> None:
        """Sends a SIP request to the phone. Leads to `done`."""
        self._do("request", leg, body=body, type=type, method=method, headers=headers)

    def transfer(self, to: str, *, headers: Mapping[str, str] | None = None,
                 leg: str | None = None) -> None:
        """Asks the phone to call somebody else. Leads to `done`."""
        self._do("transfer", leg, to=to, headers=headers)

    def timer(self, name: str, seconds: float | None) -> None:
        """Sets a timer, or stops it with None. Leads to `timer`."""
        self._add("timer", {name: seconds})

    def tell(self, call: str, body: Any) -> None:
        """Another call of this application hears `signal`."""
        self._do("tell", call=call, body=body)

    def shared(self, name: str, value: Any = ..., *, if_version: Any = ...,
               ttl_s: float | None = None) -> None:
        """Reads a shared record, or writes `value`. None removes it. Leads to `shared`."""
        given = {"value": value, "if_version": if_version, "ttl_s": ... if ttl_s is None else ttl_s}
        self._add("shared", {"name": name, **{key: one for key, one in given.items() if one is not ...}})

    def join(self, one: str, other: str, *, keep: str | Sequence[str] | None = None) -> None:
        """Bridges two legs. When one ends, the other is hung up unless `keep` names it."""
        self.commands.append({"join": [one, other], **({} if keep is None else {"keep": keep})})

    def hold(self, leg: str | None = None) -> None:
        """The leg is joined to nobody, and hears the `hold` sound."""
        self._do("hold", leg)

    def hangup(self, leg: str | None = None) -> None:
        """Ends one leg, or all."""
        self._do("hangup", leg)
