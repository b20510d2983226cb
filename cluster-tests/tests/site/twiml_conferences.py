"""A conference and its participants at each stage of their lives, in the REST API and callbacks."""

import asyncio

from conferences import all_receive, each_other, receives
from hosts import until
from twilio_app import BASE, Application, say
from twiml import distinct

EVENTS = "start end join leave hold"
ROOM = f'<Dial><Conference beep="false" statusCallback="/room" statusCallbackEvent="{EVENTS}">'
ROOM += "desk</Conference></Dial>"
LONG_NAME = "Büro " * 25 + "128"


async def ringing_participants(app):
    """Two are dialled into a new conference. One is removed while it rings, and one answers."""
    rest, conferences = app.rest, app.client.conferences
    app.trunk.answers = False
    added = [
        await rest(conferences("new").participants.create, to=to, from_="+4940", label=to[2:])
        for to in ("+1550", "+1551")
    ]
    first, second = await app.trunk.call_for("550"), await app.trunk.call_for("551")
    (sid,) = {one.conference_sid for one in added}
    participants = conferences(sid).participants
    assert (await rest(conferences(sid).fetch)).status == "init"
    assert {one.label for one in await rest(participants.list)} == {"550", "551"}

    async def has_status(status):
        return (await rest(participants("551").fetch)).status == status

    await until("it rings", lambda: has_status("ringing"))
    twin = await rest(participants.create, to="+1553", from_="+4940", label="551")
    assert twin == (400, 16025)
    assert await rest(participants(added[0].call_sid).delete) is True
    await first.hears("CANCEL")

    app.trunk.answers = True
    second.accept(second.heard[0])
    await second.gets(300)
    await until("it has entered", lambda: has_status("connected"))
    (listed,) = await rest(conferences.list, friendly_name="new", status="in-progress")
    assert listed.sid == sid
    await rest(conferences(sid).update, status="completed")
    await second.hears("BYE")
    assert (await rest(conferences(sid).fetch)).status == "completed"


async def unanswered(app):
    app.trunk.answers = False
    create = app.client.conferences("empty").participants.create
    added = await app.rest(create, to="+1554", from_="+4940")
    callee = await app.trunk.call_for("554")
    await app.rest(app.client.calls(added.call_sid).update, status="canceled")
    await callee.hears("CANCEL")
    app.trunk.answers = True

    async def has_ended():
        room = await app.rest(app.client.conferences(added.conference_sid).fetch)
        return room.status == "completed"

    await until("the conference has ended", has_ended)


async def endings(app):
    """The reason comes from another call than the last participant's, or from none."""
    for name, reason in [
        ("host", "participant-with-end-conference-on-exit-left"),
        (LONG_NAME, "conference-ended-via-api"),
    ]:
        room = ROOM.replace("desk", name).replace("/room", "/end")
        guest = await app.call(room)
        host = await app.call(room.replace("beep", 'endConferenceOnExit="true" beep'), hz=500)
        await all_receive(each_other(guest, host))
        sid = app.sent("/voice")[-1].form["CallSid"]
        joined = await app.gets("/end", CallSid=sid)
        conference = app.client.conferences(joined["ConferenceSid"])
        (listed,) = await app.rest(app.client.conferences.list, friendly_name=name)
        assert (listed.sid, listed.friendly_name) == (joined["ConferenceSid"], name)
        assert len(await app.rest(app.client.conferences(name).participants.list)) == 2

        await (host.end() if name == "host" else app.rest(conference.update, status="completed"))
        end = await app.gets("/end", FriendlyName=name, StatusCallbackEvent="conference-end")
        stored = await app.rest(conference.fetch)
        assert stored.friendly_name == name
        expected = reason, sid if name == "host" else None
        assert (end["ReasonConferenceEnded"], end.get("CallSidEndingConference")) == expected
        assert (stored.reason_conference_ended, stored.call_sid_ending_conference) == expected
        await app.gets("/end", 2, FriendlyName=name, ParticipantCallStatus="completed")


async def coached_callee(app):
    """An agent that `Dial` has called is moved into a conference with the caller, and coached."""
    room = '<Dial><Conference beep="false"{}>help</Conference></Dial>'
    app.pages["/help"] = room.format("")
    caller = await app.call('<Dial action="/help">+1555</Dial>')
    agent = await app.trunk.call_for("555")
    await caller.gets(600)
    parent = app.sent("/voice")[-1].form["CallSid"]
    (leg,) = await app.rest(app.client.calls.list, parent_call_sid=parent)
    await app.rest(app.client.calls(leg.sid).update, url=f"{BASE}/help")

    async def has_both():
        listed = await app.rest(app.client.conferences("help").participants.list)
        return isinstance(listed, list) and len(listed) == 2

    await until("both have entered", has_both)
    coach = await app.call(room.format(f' coach="{leg.sid}"'), hz=500)
    await all_receive({agent: [400, 500], caller: [600], coach: [400, 600]})
    await asyncio.gather(caller.end(), agent.end(), coach.end())


async def first_meeting(app):
    """Its callbacks are numbered across its calls and across a kill."""
    rest = app.rest
    caller = await app.call(ROOM)
    joined = await app.gets("/room", SequenceNumber="1", StatusCallbackEvent="participant-join")
    room = app.client.conferences(joined["ConferenceSid"])
    agent = await app.call(hz=500)
    await all_receive(each_other(caller, agent))

    app.pages.update({"/hold": '<Say loop="0">700 5</Say>', "/news": say(800, 9)})
    held = room.participants(joined["CallSid"])
    assert (await rest(held.update, hold=True, hold_url=f"{BASE}/hold")).hold
    await receives(caller, 700)
    await app.kill_owner(joined["CallSid"])
    await receives(caller, 700)
    await rest(room.update, announce_url=f"{BASE}/news")
    await receives(agent, 800)
    await app.gets("/news", ConferenceSid=joined["ConferenceSid"])
    await rest(held.update, hold=False)
    await all_receive(each_other(caller, agent))

    await asyncio.gather(caller.end(), agent.end())
    await until("all is reported", lambda: len(distinct(app.sent("/room"))) == 8)
    callbacks = distinct(app.sent("/room", ConferenceSid=joined["ConferenceSid"]))
    assert sorted(int(one["SequenceNumber"]) for one in callbacks) == [*range(1, 9)], callbacks
    return room


async def lives(site):
    app = await Application(site).open()
    await ringing_participants(app)
    await unanswered(app)
    await endings(app)
    await coached_callee(app)
    old = await first_meeting(app)

    callers = [await app.call(ROOM), await app.call(hz=500)]
    await all_receive(each_other(*callers))

    async def has_ended():
        return getattr(await app.rest(old.fetch), "status", None) == "completed"

    await until("the first meeting is stored", has_ended)
    ended = await app.rest(old.update, status="completed")
    assert await app.rest(old.participants.list) == []
    assert await app.rest(old.participants.create, to="+1552", from_="+4940") == (404, 20404)
    await all_receive(each_other(*callers))

    listed = await app.rest(app.client.conferences.list, friendly_name="desk", status="completed")
    assert [(one.sid, one.date_created) for one in listed] == [(ended.sid, ended.date_created)]
    (running,) = await app.rest(app.client.conferences.list, friendly_name="desk")
    assert running.sid != ended.sid


SCENES = {"twiml-conferences": lives}
