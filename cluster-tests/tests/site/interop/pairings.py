"""Every softphone calls and transfers every other. RTP is counted between their actual ports."""

import asyncio
import re
from itertools import permutations, product

from hosts import run, until
from phones import Baresip, Linphone, Pjsip

from .fixture import (
    B2BUA,
    PROXY,
    cluster,
    connect,
    each_reports,
    hang_up,
    kamailio,
    kill_owner,
    route,
    routes_to,
    softphone,
)

MAKES = Baresip, Linphone, Pjsip
# RTP sends 50 packets per second. RTCP uses the same port range, and sends one every few seconds.
AUDIO_PACKETS = 25


async def start(site, makes=MAKES, routes=""):
    """Starts a cluster, and returns two phones of each make as two lists."""
    phones = [await softphone(site, make) for make in makes * 2]
    rules = ["add table ip rtp", "add chain ip rtp in { type filter hook input priority 0; }"]
    for a, b in permutations(phones, 2):
        name = a.user + b.user
        rules += [f"add counter ip rtp {name}"]
        rules += [f"add rule ip rtp in udp sport {a.rtp} udp dport {b.rtp} counter name {name}"]
    run(f"nft '{'; '.join(rules)}'")
    await cluster(site, B2BUA + routes_to(*phones) + routes)
    return phones[: len(makes)], phones[len(makes) :]


def packets(sender, receiver):
    counter = run(f"nft list counter ip rtp {sender.user}{receiver.user}")
    return int(re.search(r"packets (\d+)", counter)[1])


async def two_way_audio(a, b):
    least = {pair: packets(*pair) + AUDIO_PACKETS for pair in [(a, b), (b, a)]}
    what = f"RTP flows between {a.user} and {b.user}"
    await until(what, lambda: all(packets(*pair) >= least[pair] for pair in least), every=0.2)


async def hold_and_resume(holder, held):
    async def has_stopped():
        before = packets(held, holder)
        await asyncio.sleep(0.3)  # This is the time of 15 packets.
        return packets(held, holder) <= before + 1

    holder.order("hold")
    await until(f"{held.user} stops sending to {holder.user}", has_stopped)
    holder.order("resume")
    await two_way_audio(holder, held)


async def digit_and_codecs(sender, receiver):
    if type(sender) is not Baresip:  # It would send the digit in RTP instead of INFO.
        before = receiver.output().count("Signal=7")
        sender.order("digit", "7")
        await receiver.logs("Signal=7", before + 1)
    if type(sender) is Pjsip:
        for codec in "PCMA", "PCMU":
            sender.order("codec", f"{codec}/8000/1")
            await two_way_audio(sender, receiver)


async def calls(site):
    for caller, callee in product(*await start(site)):
        await connect(caller, callee, site.doors[0])
        await two_way_audio(caller, callee)
        await hold_and_resume(caller, callee)
        # The owner is killed once for each softphone in each role.
        if (caller.number + callee.number) % 3 == 1:
            (await kill_owner(site, caller, callee)).start()
            await site.meet()
        await hold_and_resume(callee, caller)
        await digit_and_codecs(caller, callee)
        await digit_and_codecs(callee, caller)
        await hang_up(site, callee, caller)


async def blind_transfer(site):
    transferors, others = await start(site)
    for transferor, at in product(transferors, range(3)):
        transferee, target = others[at - 2], others[at - 1]
        ends = (transferee, transferor) if at == 1 else (transferor, transferee)
        await connect(*ends, site.doors[0])
        await two_way_audio(*ends)
        transferor.order("refer", f"sip:{target.user}@{site.doors[1]}")
        await target.answer()
        await each_reports("talks", transferee, target)
        await two_way_audio(transferee, target)
        transferor.order("hangup")
        await transferor.next("over")
        await hang_up(site, target, transferee, transferee)


async def attended_transfer(site, makes=(Linphone, Pjsip)):
    """The two calls arrive at different nodes. baresip does not support Replaces (RFC 3891)."""
    transferors, others = await start(site, makes)
    for transferor, (transferee, target) in product(transferors, permutations(others)):
        await connect(transferor, transferee, site.doors[0])
        uri = f"sip:{target.user}@{site.doors[1]}"
        if type(transferor) is Linphone:
            paused = transferor.output().count("is now paused")
            transferor.order("hold")
            await transferor.logs("is now paused", paused + 1)
        transferor.order("call" if type(transferor) is Linphone else "consult", uri)
        await target.answer()
        await each_reports("talks", transferor, target)
        await two_way_audio(transferor, target)
        linphone_calls = re.findall(r"assigned id (\d+)", transferor.output())[-2:]
        transferor.order("transfer", " --to-call ".join(linphone_calls))
        if type(target) is Linphone:  # It logs an incoming call, and answers it automatically.
            await target.next("rings")
        await each_reports("talks", transferee, target)
        await two_way_audio(transferee, target)
        await hang_up(site, transferee, transferee, target, target, transferor, transferor)


async def early_media_and_redirect(site):
    await kamailio("exchange.cfg", EXCHANGE=PROXY)
    routes = route(f"sip:$1@{PROXY}", keys='redirects = "follow"')
    for caller, callee, mode in product(*await start(site, routes=routes), ["early", "moved"]):
        await connect(caller, callee, site.doors[0], f"{mode}.{callee.port}.")
        await two_way_audio(caller, callee)
        await hang_up(site, caller, callee)


SCENES = {
    "pairs-call": calls,
    "pairs-blind-transfer": blind_transfer,
    "pairs-attended-transfer": attended_transfer,
    "pairs-early-media": early_media_and_redirect,
    "attended-transfer-pjsip": lambda site: attended_transfer(site, (Pjsip, Pjsip)),
}
