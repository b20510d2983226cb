"""One office day, in which phones and carrier must observe the same with callring as without it.

The events do not depend on the layout. `asterisk-day-direct` has no callring, and so shows that
what they expect is Asterisk's own behaviour.
"""

import asyncio
import re
import signal
import time
from functools import partial
from pathlib import Path
from urllib.parse import quote

from agent import beside, inside
from desk_phone import DeskPhone
from hosts import PATIENCE, Site, until
from machine import shell
from pbx_office import BRANCH, HOME, Layout, PbxOffice, account

FREEZE_S = 6


async def lamp_shows(office: PbxOffice, state: str) -> None:
    await until(f"the lamp shows {state}", lambda: office.reception.lamps.get("202") == state)


async def phones_start(office: PbxOffice) -> None:
    office.reception = await office.phone(201)
    office.desk = await office.phone(202, "tcp")
    office.mobile = await office.phone(203, "tls")
    office.observe("busy lamp", await office.reception.subscribe("202"), 200)
    office.observe("mailbox", await office.reception.subscribe("201", "message-summary"), 200)
    await lamp_shows(office, "terminated")


async def colleagues_call(office: PbxOffice) -> None:
    call = await office.connect(office.mobile, office.desk)
    await lamp_shows(office, "confirmed")
    await call.incoming.does("INVITE", "sendonly")
    await call.incoming.does("INVITE")
    await call.check_audio()
    await call.hang_up()
    await lamp_shows(office, "terminated")


async def customer_is_transferred(office: PbxOffice) -> None:
    call = await office.connect(office.carrier, office.desk)
    await lamp_shows(office, "confirmed")
    consultation = await office.connect(office.desk, office.mobile)

    replaced = consultation.outgoing
    ours, theirs = (party.split(";tag=")[1] for party in (replaced.ours, replaced.theirs))
    replaces = quote(f"{replaced.name};to-tag={theirs};from-tag={ours}")
    call.incoming.fields = [f"Refer-To: <sip:203@example.com?Replaces={replaces}>"]
    office.observe("REFER", (await call.incoming.ask("REFER")).status, 202)
    await replaced.hears("BYE")
    await call.incoming.ask("BYE")

    call.incoming = consultation.incoming
    await call.check_audio()
    await call.hang_up()
    await lamp_shows(office, "terminated")


async def phones_call_back(office: PbxOffice) -> None:
    """A call list has the whole URI of From or, on other phones, of P-Asserted-Identity."""
    for caller, callee in (office.carrier, office.reception), (office.desk, office.mobile):
        invite = (await office.talk(caller, callee)).incoming.heard[0]
        for header in "From", "P-Asserted-Identity":
            assert f"<sip:{caller.user}@" in invite[header], invite.head
            call = await office.talk(callee, caller, uri=inside(invite[header]))
            office.observe(
                "caller ID", re.search("sip:(.*)@", call.incoming.theirs)[1], callee.user
            )


async def phone_restarts(office: PbxOffice) -> None:
    """The number of refreshes varies, because successive ones may go to different servers."""
    phone = await office.phone(204)
    for signs_off in True, False:
        for refreshes in 1, 2, 3:
            await office.register(phone, refreshes)
            if signs_off:
                await phone.register(0)
            await phone.unplug()
            await office.register(await phone.plug_in())
            await office.talk(office.reception, phone)


async def phone_signs_off(office: PbxOffice) -> None:
    for refreshes in 1, 2:
        phone = await office.phone(206)
        await office.register(phone, refreshes)
        await phone.register(0)
        office.observe(
            "contacts after signing off", await office.contacts(office.active, "206"), []
        )
        office.observe("call", (await office.call(office.reception, phone)).status, 480)
        await phone.unplug()


async def phone_moves(office: PbxOffice) -> None:
    """A laptop changes its network without signing off, and keeps its Call-ID."""
    laptop = await office.phone(207)
    for refreshes, address in (1, HOME), (2, BRANCH):
        await office.register(laptop, refreshes)
        await laptop.unplug()
        registration, laptop.address = laptop.registration, address
        await laptop.plug_in()
        laptop.registration = registration
        await office.register(laptop)
        await office.talk(office.reception, laptop)


async def second_device_rings_too(office: PbxOffice) -> None:
    desk = await office.phone(205)
    await office.register(desk, 2)
    for refreshes in 1, 2, 3:
        softphone = await office.phone(205, address=HOME)
        await office.register(softphone, refreshes)
        await office.talk(office.reception, softphone, desk)
        await desk.ringing[0].hears("CANCEL")
        reasons = desk.ringing[0].heard[1].all("Reason")
        office.observe("answered elsewhere", "cause=200" in "".join(reasons), True)

        await softphone.register(0)
        await softphone.unplug()
        await office.talk(office.reception, desk)


async def second_device_replaces_the_first(office: PbxOffice) -> None:
    desk = await office.phone(208)
    for refreshes in 2, 3:
        await office.register(desk, refreshes)
        await desk.unplug()
        laptop = await office.phone(208, address=HOME)
        await office.talk(office.reception, laptop)
        await laptop.register(0)
        await laptop.unplug()

        await office.register(await desk.plug_in())
        await office.talk(office.reception, desk)


async def phone_keeps_an_old_password(office: PbxOffice) -> None:
    """So does a console with 48 lamp keys. Both share their address with a colleague."""
    colleague = await office.phone(209, address=BRANCH)
    phone = await DeskPhone("206", office.address, address=BRANCH).plug_in()
    console = await DeskPhone("204", office.address, address=BRANCH).plug_in()
    phone.password = console.password = "outdated"
    for _ in range(3):
        office.observe("REGISTER with an old password", await phone.register(), 401)
        office.observe("SUBSCRIBE with an old password", await phone.subscribe("202"), 401)

    # Beyond the limit on password guesses, callring responds with 503 (docs/pbx.md, Protection).
    statuses = {await console.subscribe(str(user)) for user in range(201, 249)}
    office.observe("the console's lamps", statuses - {503}, {401})
    await office.register(colleague)
    await office.talk(colleague, office.reception)
    await office.talk(office.reception, colleague)

    phone.password = colleague.password
    await office.register(phone)
    await office.talk(phone, colleague)


async def voicemail_arrives(office: PbxOffice) -> None:
    """Only the active server has the message. One phone has subscribed, and the other has not."""
    for phone in office.reception, office.desk:
        message = Path(f"{office.active.name}/voicemail/office/{phone.user}/INBOX/msg0000.txt")
        message.parent.mkdir(parents=True, exist_ok=True)
        message.write_text("[message]\n")
        await office.active.action("VoicemailRefresh")
        await until("the voicemail lamp is on", lambda phone=phone: 1 in phone.voicemail)
        await office.register(phone, 3)


async def administrator_adds_an_extension(office: PbxOffice) -> None:
    """The spare gets its copy only at night. The reloads happen during a call."""
    call = await office.connect(office.carrier, office.desk)
    with open(f"{office.first.name}/pjsip.conf", "a") as file:
        file.write(account(210))
    for server in office.servers:
        await server.action("Command", Command="core reload")
    for node in office.site.living():
        assert await node.command("reload"), "the reload has failed"
    await call.check_audio()
    await call.hang_up()

    phone = office.newcomer = await office.phone(210)
    for _ in range(3):
        await office.talk(office.carrier, phone)
        await office.register(phone)
    await office.talk(phone, office.carrier)

    async def status_names_it():
        node = office.site.living()[-1]
        _, status = await shell(" ".join([*node.on_host, office.site.binary, "status"]))
        return re.search(rf"unknown at {office.servers[1].address}:[^-]*210@example.com", status)

    if office.layout.servers > 1:
        await until("the status names the phone that the spare lacks", status_names_it, every=0.5)


async def pbx_freezes(office: PbxOffice) -> None:
    """Two calls are up. Early and late in the freeze, one phone refreshes and another dials."""
    calls = [
        await office.connect(office.carrier, office.desk),
        await office.connect(office.mobile, office.reception),
    ]
    office.first.process.send_signal(signal.SIGSTOP)
    refreshes = [beside(office.mobile.register())]
    new_calls = [beside(office.talk(office.mobile, office.newcomer))]
    await asyncio.sleep(FREEZE_S - 1)
    refreshes.append(beside(office.desk.register()))
    new_calls.append(beside(office.talk(office.reception, office.carrier)))
    await asyncio.sleep(1)
    office.first.process.send_signal(signal.SIGCONT)

    await asyncio.wait(refreshes + new_calls)
    for when, refresh, call in zip(("early", "late"), refreshes, new_calls, strict=True):
        office.observe(f"REGISTER {when} in the freeze", refresh.result(), 200)
        office.observe(f"failure of a call {when} in the freeze", call.exception(), None)
    for call in calls:
        await call.outgoing.does("INVITE")
        await call.check_audio()
        await call.hang_up()


async def office_closes(office: PbxOffice) -> None:
    for phone in office.phones:
        has_voicemail = phone in (office.reception, office.desk)
        office.observe(f"voicemail of {phone.user}", phone.voicemail, [0, 1][: 1 + has_voicemail])
        office.observe(f"refusals of {phone.user}", phone.refusals, [])
        office.observe(f"ended subscriptions of {phone.user}", phone.ended_subscriptions, 0)
        if phone.registered.is_set():
            await office.talk(office.carrier, phone)

    for server in office.servers:
        await server.wait_idle()
    if office.layout.nodes:
        await office.site.rest()


async def node_dies(office: PbxOffice) -> None:
    calls = [
        await office.connect(office.carrier, office.desk),
        await office.connect(office.mobile, office.reception),
    ]
    connected = office.desk, office.mobile
    for phone in connected:
        phone.registered.clear()
    office.site.holder.kill()
    office.site.move_to(office.site.living()[0])

    for phone in connected:
        await until(f"{phone.user} has reconnected", phone.registered.is_set)
    for call in calls:
        await call.incoming.does("INVITE")
        await call.check_audio()
        await call.hang_up()


async def lamps_move(office: PbxOffice) -> None:
    """Each of the two subscriptions ends once, which docs/pbx.md lists as a loss."""
    await until("the lamps have moved", lambda: office.reception.ended_subscriptions >= 2)
    office.reception.ended_subscriptions -= 2
    await lamp_shows(office, "terminated")


async def spare_knows_the_phones(office: PbxOffice) -> None:
    for phone in office.registered():

        async def is_known(phone=phone):
            return "Avail" in await office.contacts(office.servers[1], phone.user)

        await until(f"the spare knows {phone.user}", is_known, every=0.3)


async def pbx_dies(office: PbxOffice) -> None:
    """Its calls end, and so does the service of a trunk that does not pass callring."""
    spare = office.servers[1]
    phones = office.registered()
    await spare_knows_the_phones(office)

    calls = [await office.connect(office.mobile, office.desk)]
    if office.layout.trunk_through_callring:
        calls.append(await office.connect(office.carrier, office.reception))
        calls.append(await office.connect(office.mobile, office.carrier))
    office.first.process.kill()
    killed_at, office.active = time.monotonic(), spare
    for call in calls:
        await call.outgoing.hears("BYE")
        await call.incoming.hears("BYE")
    await lamps_move(office)
    print(f"  calls have ended and lamps have moved after {time.monotonic() - killed_at:.1f} s")

    for phone in phones[1:]:
        await office.talk(office.reception, phone)
    if office.layout.trunk_through_callring:
        await office.play(customer_is_transferred, phones_call_back)


async def pbx_returns(office: PbxOffice) -> None:
    """It has lost its registrations, as after a long outage. No call may fail meanwhile."""
    phones = office.registered()
    # In a long outage, each phone refreshes.
    for phone in phones:
        await office.register(phone)
    Path(f"{office.first.name}/astdb.sqlite3").unlink()
    await office.first.run()
    started_at = time.monotonic()
    caller = office.carrier if office.layout.trunk_through_callring else office.reception

    async def has_the_calls():
        calls = [await office.talk(caller, phone) for phone in phones[1:]]
        return all(f"c=IN IP4 {office.first.address}" in call.outgoing.told for call in calls)

    await until("the first PBX has the calls", has_the_calls, 3 * PATIENCE, every=2)
    print(f"  the first PBX has the calls after {time.monotonic() - started_at:.1f} s")
    office.active = office.first
    await lamps_move(office)


async def day(site: Site, layout: Layout, fault=(), repair=()) -> None:
    office = await PbxOffice(site, layout).start()
    await phones_start(office)
    await office.play(colleagues_call, customer_is_transferred, phones_call_back, phone_restarts)
    await office.play(second_device_rings_too, *fault)
    await office.play(colleagues_call, phone_signs_off, phone_moves, *repair)
    await office.play(second_device_replaces_the_first, voicemail_arrives)
    await office.play(administrator_adds_an_extension, pbx_freezes, customer_is_transferred)
    await office.play(phone_keeps_an_old_password, office_closes)
    assert not office.differences, f"{len(office.differences)} observations differ"


async def maintenance(site: Site) -> None:
    """The commands of docs/pbx.md move the office, and the store outlasts a power cut."""
    office = await PbxOffice(site, Layout(trunk_through_callring=True)).start()
    [node], (first, spare) = site.nodes, office.servers
    await phones_start(office)
    await spare_knows_the_phones(office)

    for server, command in (spare, "drain --move"), (first, "undrain"):
        call = await office.connect(office.carrier, office.mobile)
        assert await node.command("peers", *command.split(), first.address)
        office.active = server
        await lamps_move(office)
        await call.check_audio()
        await call.hang_up()
        await customer_is_transferred(office)
        call = await office.talk(office.carrier, office.reception)
        assert f"c=IN IP4 {server.address}" in call.outgoing.told

    office.reception.stop_refreshing()
    office.mobile.registered.clear()
    node.kill()
    node.start()
    await until("203 has reconnected", office.mobile.registered.is_set)
    await office.talk(office.mobile, office.reception)
    assert not office.differences


day_with_outage = partial(day, fault=[pbx_dies], repair=[pbx_returns])
SCENES = {
    "asterisk-day-direct": partial(day, layout=Layout(nodes=0, servers=1)),
    "asterisk-day-one-pbx": partial(day, layout=Layout(servers=1)),
    "asterisk-day-spare": partial(day, layout=Layout()),
    "asterisk-day-node-killed": partial(day, layout=Layout(nodes=3), fault=[node_dies]),
    "asterisk-day-pbx-killed": partial(day_with_outage, layout=Layout(nodes=3)),
    "asterisk-day-trunk": partial(day_with_outage, layout=Layout(trunk_through_callring=True)),
    "asterisk-maintenance": maintenance,
}
