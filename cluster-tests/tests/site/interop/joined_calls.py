"""Attended transfer and pickup with softphones. baresip lacks Replaces, as many carriers do."""

import re

from hosts import HERE, run, until
from phones import Baresip, Linphone, Pjsip

from .browsers import RELAY, relay_cluster
from .fixture import B2BUA, cluster, connect, each_reports, hang_up, kill, route, softphone
from .pairings import AUDIO_PACKETS


def count_packets(phones):
    rules = ["add table ip rtp", "add chain ip rtp in { type filter hook input priority 0; }"]
    for phone in phones:
        rules += [f"add counter ip rtp {phone.user}"]
        rules += [f"add rule ip rtp in udp dport {phone.rtp} counter name {phone.user}"]
    run(f"nft '{'; '.join(rules)}'")


async def receive_audio(*phones):
    """Waits for RTP at the two phones that have a call, which only the other one can have sent."""

    def packets(phone):
        return int(re.search(r"packets (\d+)", run(f"nft list counter ip rtp {phone.user}"))[1])

    least = {phone: packets(phone) + AUDIO_PACKETS for phone in phones}
    await until(
        "both phones receive RTP",
        lambda: all(packets(phone) >= least[phone] for phone in phones),
        every=0.2,
    )


async def transfer(site, caller, desk, target, waits_for_answer):
    """The two calls arrive at different nodes."""
    await connect(caller, desk, site.doors[0])
    await receive_audio(caller, desk)
    ringing = desk.output().count("call: EARLY")
    desk.order("consult", f"sip:{target.user}@{site.doors[1]}")

    if waits_for_answer:
        await target.answer()
        await each_reports("talks", desk, target)
        desk.order("transfer")
        await desk.next("over")
    else:
        await desk.logs("call: EARLY", ringing + 1)
        desk.order("transfer")
        await desk.next("over")
        await target.answer()
        await target.next("talks")

    await desk.next("over")
    await receive_audio(caller, target)
    assert target.count("rings") == target.awaited["rings"], "the target was called again"


async def pick_up(site, caller, ringing, picker):
    caller.order("call", f"sip:{ringing.user}@{site.doors[0]}")
    await ringing.next("rings")
    pattern = r"SIP/2.0 180 Ringing\n(?:.+\n)+"
    response, *_ = await until("the phone rings", lambda: re.findall(pattern, ringing.output()))
    call_id = re.search(r"Call-ID: (\S+)", response)[1]
    ours, theirs = (re.search(rf"{name}: .*;tag=(\S+)", response)[1] for name in ("From", "To"))

    replaces = f"{call_id};to-tag={ours};from-tag={theirs};early-only"
    picker.order("pickup", f"sip:{ringing.user}@{site.doors[1]} {replaces}")
    await each_reports("talks", caller, picker)
    await ringing.next("over")
    await receive_audio(caller, picker)


async def office_day(site, is_relayed):
    phones = [await softphone(site, make) for make in (Baresip, Linphone, Pjsip)]
    carrier, colleague, desk = phones
    count_packets(phones)
    keys = 'transfers = "execute"\n' + RELAY * is_relayed
    routes = "".join(
        route(f"sip:{phone.user}@{HERE}:{phone.port}", phone.user, keys) for phone in phones
    )
    await (relay_cluster(site, 3, routes) if is_relayed else cluster(site, B2BUA + routes))

    await pick_up(site, carrier, colleague, desk)
    await hang_up(site, carrier, desk)

    await transfer(site, carrier, desk, colleague, waits_for_answer=False)
    await hang_up(site, colleague, carrier)

    await transfer(site, colleague, desk, carrier, waits_for_answer=True)
    await kill(site.nodes[1], carrier)
    await receive_audio(colleague, carrier)
    await hang_up(site, colleague, carrier)


SCENES = {
    "joined-calls": lambda site: office_day(site, is_relayed=False),
    "joined-calls-relayed": lambda site: office_day(site, is_relayed=True),
}
