"""The cluster, the phone settings and the steps that these scenarios share."""

import itertools
import re

from hosts import HERE, PASSWORD, spawn, until, written
from phones import TESTS, Baresip, Linphone, Pjsip

B2BUA = '[app]\nkind = "b2bua"\nopen = true\n'
ANSWER = '[app]\nkind = "answer"\n'
REGISTRAR = '[registrar]\ndomains = ["example.com"]\nusers = "users"\n'
PROXY = f"{HERE}:5070"
NUMBERS = itertools.count(1)


def route(target, user="[^@]*", keys=""):
    return f'[[route]]\nmatch = {{ uri = "^sip:({user})@" }}\nto = ["{target}"]\n{keys}\n'


def routes_to(*phones):
    return "".join(route(f"sip:{one.user}@{HERE}:{one.port}", one.user) for one in phones)


async def cluster(site, tables, count=3, membership="local", sip="", ack="one", scope="node"):
    def configuration(site, name, role, address, seeds, virtual):
        ports = dict(udp=5060, tcp=5060, tls=5061, ws=5066).items()
        listeners = ", ".join(
            f'{{ listen = "{by}://{address}:{port}", scope = "{scope}" }}' for by, port in ports
        )
        return f"""
            node = {{ name = "{name}", shards = 1 }}
            sip = {{ certificates = ["sip"], listener = [{listeners}]{sip} }}
            replication = {{ copies = 3, when = "confirmed", ack = "{ack}" }}
            [cluster]
            listen = "{address}:7060"
            seeds = {[f"{seed}:7060" for seed in seeds]}
            pki = "pki"
            membership = "{membership}"
            {tables}
        """

    site.configuration = configuration
    return await site.cluster(["alice", "bob"], ["member"] * count, virtual=False)


async def registrar(site, keys=""):
    return await cluster(site, B2BUA + REGISTRAR + keys + route("registered"))


async def kamailio(config, **defines):
    options = [word for name, value in defines.items() for word in ("-A", f"{name}={value}")]
    spawn("kamailio", "kamailio", "-DD", "-E", "-w", ".", "-Y", ".", "-f", TESTS / config, *options)
    await until("Kamailio listens", lambda: "Listening on" in written("kamailio"))


async def softphone(site, make, user=None, registers=False, password=PASSWORD, **settings):
    """Starts a phone with its own RTP ports. It uses UDP, unless it registers by DNS over TCP."""
    number = next(NUMBERS)
    phone = make(number, user or f"{make.__name__.lower()}{number}")
    phone.rtp = f"{20_000 + 100 * number}-{20_098 + 100 * number}"
    if make is Pjsip:
        await phone.run(site, *phone.rtp.split("-"), *[password] * registers)
        await phone.logs("ready\n")
    elif make is Linphone:
        phone.by, (udp, tcp) = "tcp", (0, phone.port) if registers else (phone.port, 0)
        sip = f"""sip_port={udp} sip_tcp_port={tcp} sip_tls_port=0 use_ipv6=0 use_info=1
            guess_hostname=1 contact=sip:{phone.user}@{HERE} register_only_when_network_is_up=0"""
        proxy = f"reg_expires=60 contact_uri_parameters=pn-provider=fcm;pn-prid={phone.user}"
        await phone.run(sip, f"audio_rtp_port={phone.rtp}", proxy if registers else None)
        await phone.logs("SIP network reachability state is now [UP]")
    else:
        assert not registers, "baresip reconnects too slowly to find its registrar by DNS"
        account = f"<sip:{phone.user}@{HERE}:{phone.port}>;regint=0"
        account += f";auth_pass={password}" if password else ""
        await phone.run(account, rtp_ports=phone.rtp, **settings)
    return phone


async def registered_baresip(*registrars, outbound=False):
    """Registers a phone of bob's, optionally with SIP outbound (RFC 5626)."""
    phone = Baresip(next(NUMBERS), "bob")
    account = f"<sip:bob@example.com>;regint=60;auth_pass={PASSWORD}"
    account += "".join(f';outbound{at}="sip:{one}"' for at, one in enumerate(registrars, 1))
    await phone.run(account + ";sipnat=outbound" * outbound, ["g711"] + ["uuid"] * outbound)
    await phone.says("registered")
    return phone


async def each_reports(what, *phones):
    for phone in phones:
        await phone.next(what)


async def connect(caller, callee, host, prefix=""):
    caller.order("call", f"sip:{prefix}{callee.user}@{host}")
    await callee.answer()
    await each_reports("talks", caller, callee)


async def hang_up(site, phone, *others):
    phone.order("hangup")
    await each_reports("over", phone, *others)
    await site.rest()


def assert_no_rejection(*phones):
    for phone in phones:
        assert not re.findall(r"(?m)^SIP/2.0 [3-6].*", phone.output()), phone.log


async def only_call(site):
    async def listed():
        calls = await site.living()[0].rows("calls") or []
        calls = [call for call in calls if call["state"] != "ending"]
        return len(calls) == 1 and calls[0]

    return await until("exactly one call is listed", listed)


def target_refreshes(phone):
    """Counts the calls in which it has accepted a successor's first request, which has CSeq 17."""
    heads = re.findall(r"SIP/2.0 200 (?:.+\n)+", phone.output())
    return len({re.search("Call-ID: .*", head)[0] for head in heads if "\nCSeq: 17 " in head})


async def kill(node, *phones):
    """Kills a node, and waits for the target refresh at these phones."""
    before = {phone: target_refreshes(phone) for phone in phones}
    acks = {one: one.output().count("CSeq: 17 ACK") for one in phones if type(one) is Baresip}
    node.kill()
    await until("target refreshes", lambda: all(target_refreshes(p) > before[p] for p in phones))
    for phone, count in acks.items():
        await phone.logs("CSeq: 17 ACK", count + 1)


async def kill_owner(site, *phones):
    name = (await only_call(site))["owner"]
    (owner,) = (node for node in site.nodes if node.name == name)
    await kill(owner, *phones)
    assert not phones or (await only_call(site))["owner"] != name
    return owner


async def members_of(node, user):
    """Returns the members that `node` lists for the reachable bindings of a user."""
    rows = await node.rows("registrations") or []
    rows = [row for row in rows if row["aor"] == f"sip:{user}@example.com"]
    return sorted(one["member"] for row in rows for one in row["contacts"] if one["reachable"])


async def member_of(site, user):
    async def living():
        names = await members_of(site.living()[-1], user)
        return next((node for node in site.living() if node.name in names), None)

    return await until(f"{user} has a binding", living)
