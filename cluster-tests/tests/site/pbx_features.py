"""Features of a PBX that proxies and SBCs are known to break, with and without callring.

As in office_day.py, the run without callring shows that the expectations are Asterisk's behaviour.
"""

import asyncio
import re
from functools import partial

from agent import beside, inside
from desk_phone import DeskPhone, Dialog
from hosts import Site, until
from office_day import lamp_shows, phones_start
from pbx_office import BRANCH, CUSTOMER, HOME, Layout, PbxOffice

DIALPLAN = """
[office](+)
exten => _[*#]!,1,Goto(202,1)
exten => 2020202020,1,Goto(202,1)
exten => page,1,Dial(PJSIP/202,,b(office^intercom^1))
exten => intercom,1,Set(PJSIP_HEADER(add,Call-Info)=<sip:10.9.0.30>\\;answer-after=0)
same => n,Set(PJSIP_HEADER(add,Alert-Info)=<http://127.0.0.1>\\;info=alert-autoanswer)
same => n,Return()
exten => s,1,Goto(202,1)
[from-pstn](+)
exten => s,1,Goto(office,202,1)
exten => +4930555718,1,Hangup(18)
"""


class SharedAddressOffice(PbxOffice):
    """BRANCH is an address of the PBX too, as if they were behind one NAT."""

    def configuration(self, *arguments) -> str:
        text = super().configuration(*arguments)
        return text.replace("sources = [", f'sources = ["{BRANCH}", ', 1)


async def ring(office: PbxOffice, caller: DeskPhone, callee: DeskPhone):
    """Returns the caller's dialog, its pending final response, and the callee's INVITE."""
    callee.ringing.clear()
    call = caller.dial(office.uri(caller, callee.user))
    response = beside(call.ask("INVITE"))
    await until(f"{callee.user} rings", lambda: callee.ringing)
    return call, response, callee.ringing[0].heard[0]


async def receives(phone: DeskPhone, method: str, text: str) -> None:
    def has_arrived():
        requests = (request for request in phone.requests if request.method == method)
        return any(text in request.head + request.body for request in requests)

    await until(f"{phone.user} receives {method} with {text}", has_arrived)


async def feature_codes_arrive_unchanged(office: PbxOffice) -> None:
    for number in "*45", "*45*201", "%2345", "#45", "*21*+4940123%23", "2020202020":
        call = await office.connect(office.reception, office.desk, uri=f"sip:{number}@example.com")
        dialled = re.search("sip:(.*)@", office.first.received("INVITE")[-1].uri)[1]
        office.observe("number", dialled.replace("%23", "#"), number.replace("%23", "#"))
        await call.hang_up()


async def intercom_requests_an_automatic_answer(office: PbxOffice) -> None:
    call = await office.talk(office.reception, office.desk, uri="sip:page@example.com")
    invite = call.incoming.heard[0]
    office.observe("Call-Info", invite["Call-Info"], "<sip:10.9.0.30>;answer-after=0")
    office.observe("Alert-Info", invite["Alert-Info"], "<http://127.0.0.1>;info=alert-autoanswer")


async def display_is_updated(office: PbxOffice) -> None:
    call = await office.connect(office.reception, office.mobile)
    for channel in await office.first.channels():
        await office.first.action(
            "Setvar", Channel=channel, Variable="CONNECTEDLINE(all)", Value="Sales <299>"
        )
    for dialog in call.outgoing, call.incoming:

        def shows_the_name(dialog=dialog):
            return any("Sales" in request["P-Asserted-Identity"] for request in dialog.heard)

        await until(f"{dialog.agent.user} shows the new name", shows_the_name)
    await call.check_audio()
    await call.hang_up()


async def phone_forwards_a_call(office: PbxOffice) -> None:
    office.mobile.ringing.clear()
    call, response, invite = await ring(office, office.carrier, office.desk)
    office.desk.contact = "<sip:203@example.com>"
    office.desk.reply(invite, 302, ["Diversion: <sip:202@example.com>;reason=no-answer"])
    office.desk.contact = None

    [forwarded] = await until("the target rings", lambda: office.mobile.ringing)
    office.observe("diverted by", "sip:202@" in forwarded.heard[0]["Diversion"], True)
    forwarded.accept(forwarded.heard[0])
    office.observe("forwarded call", (await response).status, 200)
    await forwarded.hears("ACK")
    await forwarded.does("BYE")
    await call.hears("BYE")


async def caller_gives_up(office: PbxOffice) -> None:
    for caller, callee in (office.carrier, office.desk), (office.reception, office.carrier):
        call, response, _ = await ring(office, caller, callee)
        await caller.transact((call.branch, "CANCEL"), call.write("CANCEL", call.branch), call)
        office.observe("cancelled call", (await response).status, 487)
        await callee.ringing[0].hears("CANCEL")


async def rejected_call_rings_once(office: PbxOffice) -> None:
    for caller, callee in (office.carrier, office.desk), (office.reception, office.carrier):
        for status in 486, 480, 503:
            _, response, invite = await ring(office, caller, callee)
            callee.reply(invite, status)
            office.observe(f"rejection by {callee.user}", (await response).status, status)
            office.observe("calls", len(callee.ringing), 1)


async def pbx_sends_requests_outside_calls(office: PbxOffice) -> None:
    await office.first.action("PJSIPNotify", Endpoint="203", Variable="Event=check-sync")
    await receives(office.mobile, "NOTIFY", "check-sync")
    await office.first.action("MessageSend", To="pjsip:202", From="sip:201@x", Body="Lunch?")
    await receives(office.desk, "MESSAGE", "Lunch?")


async def lamp_works_behind_nat(office: PbxOffice) -> None:
    phone = await DeskPhone("204", office.address, address=HOME).plug_in()
    phone.place = "10.0.0.204:5060"
    office.observe("SUBSCRIBE", await phone.subscribe("202"), 200)
    call = await office.connect(office.mobile, office.desk)
    await until("the lamp is on", lambda: phone.lamps.get("202") == "confirmed")
    await call.hang_up()


async def resubscribe(dialog: Dialog, expires: int) -> int:
    response = dialog.response
    dialog.theirs, dialog.target = response["To"], inside(response["Contact"])
    routes = [f"Route: {route}" for route in reversed(response.all("Record-Route"))]
    dialog.fields = ["Event: dialog", f"Expires: {expires}", *routes]
    return (await dialog.ask("SUBSCRIBE")).status


async def lamp_is_refreshed_and_replaced(office: PbxOffice) -> None:
    phone = office.mobile
    await phone.subscribe("202")
    office.observe("refresh", await resubscribe(phone.subscription, 600), 200)
    office.observe("removal", await resubscribe(phone.subscription, 0), 200)
    await until("the subscription has ended", lambda: phone.ended_subscriptions)

    await phone.subscribe("202")
    call = await office.connect(office.reception, office.desk)
    await until("the lamp is on", lambda: phone.lamps.get("202") == "confirmed")
    await call.hang_up()


async def slow_phone_keeps_its_lamp(office: PbxOffice) -> None:
    phone, held = office.reception, []
    await lamp_shows(office, "terminated")
    phone.serve = held.append
    call = await office.connect(office.mobile, office.desk)
    await asyncio.sleep(4)
    del phone.serve
    for request in {request.transaction: request for request in held}.values():
        phone.serve(request)

    await lamp_shows(office, "confirmed")
    await call.hang_up()
    await lamp_shows(office, "terminated")
    office.observe("ended subscriptions", phone.ended_subscriptions, 0)


async def expiry_is_unambiguous(office: PbxOffice) -> None:
    phone = await office.phone(206)
    for expires in 600, 600, 600, 60, 30, 86400:
        office.observe(f"REGISTER for {expires} s", await phone.register(expires), 200)
        stated = int(phone.response["Expires"] or phone.granted)
        office.observe(
            f"Expires: {stated}, {phone.granted}", stated - phone.granted in (0, 1), True
        )


async def each_form_of_removal_works(office: PbxOffice) -> None:
    for contact, fields in ("<sip:207@{}>;expires=0", []), ("*", ["Expires: 0"]):
        phone = await office.phone(207)
        phone.contact, phone.registration.fields = contact.format(phone.place), fields
        await phone.registration.does("REGISTER")
        office.observe(f"after {contact}", await office.contacts(office.first, "207"), [])
        await phone.unplug()


async def other_device_registers_at_the_pbx(office: PbxOffice) -> None:
    local = await DeskPhone("205", office.first.address).plug_in()
    await office.register(local)
    remote = await office.phone(205, address=HOME)
    await office.register(remote, 2)
    await office.talk(office.reception, remote, local)
    await office.talk(office.reception, local, remote)


async def phone_shares_the_address_of_the_pbx(office: PbxOffice) -> None:
    phone = await office.phone(208, address=BRANCH)
    await office.talk(phone, office.desk)
    await office.talk(office.desk, phone)
    office.observe("SUBSCRIBE", await phone.subscribe("202"), 200)


async def phone_is_not_taken_for_the_trunk(office: PbxOffice) -> None:
    for user in "carrier", "+4940999", "201":
        phone = await DeskPhone(user, office.address, address=HOME).plug_in()
        phone.password = "outdated"
        call = await office.call(phone, office.desk, uri="sip:+4930555202@example.com")
        office.observe(f"call by {user} without the password", call.status, 401)


async def outside_caller_has_any_identity(office: PbxOffice) -> None:
    for user in "anonymous", "0301234", CUSTOMER:
        office.carrier.user = user
        call = await office.talk(office.carrier, office.desk)
        office.observe(f"caller ID {user}", f"sip:{user}@" in call.incoming.theirs, True)


async def request_uri_has_no_user(office: PbxOffice) -> None:
    """Asterisk runs the extension `s`, which may read the number from To."""
    for caller, host in (office.carrier, office.trunk), (office.reception, "example.com"):
        office.desk.ringing.clear()
        call = caller.dial(f"sip:{host}")
        call.theirs = f"<sip:+4930555202@{host}>"
        response = beside(call.ask("INVITE"))
        await until("it rings or fails", lambda task=response: task.done() or office.desk.ringing)
        for incoming in office.desk.ringing:
            to = office.first.received("INVITE")[-1]["To"]
            office.observe(f"number in {to}", "+4930555202@" in to, True)
            office.desk.reply(incoming.heard[0], 486)
        office.observe(f"call by {caller.user}", (await response).status, 486)


async def timeout_in_the_dial_plan_is_final(office: PbxOffice) -> None:
    call = await office.call(office.carrier, office.desk, uri=office.uri(office.carrier, "718"))
    office.observe("status", call.status, 408)
    for spare in office.servers[1:]:
        office.observe("INVITEs at the spare", len(spare.received("INVITE")), 0)


async def pbx_detects_a_dead_carrier(office: PbxOffice) -> None:
    dropped = []
    office.carrier.serve = dropped.append
    try:
        await office.qualify_trunk(office.first, "Unavail")
        call = await office.call(office.reception, office.carrier)
    finally:
        del office.carrier.serve
    office.observe("the call fails", call.status >= 400, True)
    office.observe("requests", {request.method for request in dropped}, {"OPTIONS"})

    for request in dropped:
        office.carrier.serve(request)
    await office.qualify_trunk(office.first, "Avail")
    await office.talk(office.reception, office.carrier)


async def features(site: Site, layout: Layout) -> None:
    office = await SharedAddressOffice(site, layout).start(DIALPLAN)
    await phones_start(office)
    await office.play(
        feature_codes_arrive_unchanged,
        intercom_requests_an_automatic_answer,
        display_is_updated,
        phone_forwards_a_call,
        caller_gives_up,
        pbx_sends_requests_outside_calls,
        lamp_works_behind_nat,
        lamp_is_refreshed_and_replaced,
        slow_phone_keeps_its_lamp,
        expiry_is_unambiguous,
        each_form_of_removal_works,
        other_device_registers_at_the_pbx,
        rejected_call_rings_once,
        phone_shares_the_address_of_the_pbx,
        outside_caller_has_any_identity,
        phone_is_not_taken_for_the_trunk,
        request_uri_has_no_user,
        timeout_in_the_dial_plan_is_final,
        pbx_detects_a_dead_carrier,
    )
    assert not office.differences, f"{len(office.differences)} observations differ"


SCENES = {
    "asterisk-features-direct": partial(features, layout=Layout(nodes=0, servers=1)),
    "asterisk-features-trunk": partial(features, layout=Layout(trunk_through_callring=True)),
}
