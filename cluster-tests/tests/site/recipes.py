"""The configurations of docs/trunks.md as they are printed, with their real names and addresses,
against stand-ins that refuse what the real ones are known to refuse. Only /etc/callring is elsewhere."""

import asyncio
import os
import re
import secrets
import ssl
import time
from pathlib import Path

from agent import ALLOW, Agent, beside, digest, inside, parameters
from hosts import FAR, HERE, PATIENCE, Node, certificate, run, secret, until

PAGE = (Path(__file__).parents[3] / "docs/trunks.md").read_text()
NODE, OFFICE, OURS, THEIRS = "203.0.113.5", "10.0.0.10", "+15550100", "+15550199"
PASSWORD = "s3cret word"


def recipe(title):
    section = PAGE.split(f"\n## {title}")[1]
    return section.split("```toml\n")[1].split("```")[0].replace("/etc/callring/", "")


async def start(site, config, user, address):
    """The node, and who is on the other side of it."""
    site.has(NODE, address)
    Node(site, "n1", config)
    await site.meet()
    return await Agent(user).listen((address, 5060))


async def both_ways(caller, dialled, callee, number):
    """Two calls: each side holds one, and hangs it up."""
    for turn in 1, -1:
        ends = [await caller.call(f"sip:{dialled}@{NODE}"), await callee.call_for(number)]
        await ends[1].hears("ACK")
        one, other = ends[::turn]
        assert "a=recvonly" in (await one.does("INVITE", "sendonly")).body
        await one.does("BYE")
        await other.hears("BYE")


async def strangers_are_refused(site):
    site.has("192.0.2.66")
    stranger = await Agent(OURS).listen(("192.0.2.66", 5060))
    assert (await stranger.dial(f"sip:{THEIRS}@{NODE}").ask("INVITE")).status == 403


async def calls_are_accepted_from(site, office, addresses):
    site.has(*addresses)
    for address in addresses:
        await both_ways(await Agent(THEIRS).listen((address, 5060)), OURS, office, OURS)


class Proxy(Agent):
    """Stays in its calls, before a server whose address nobody else reaches."""

    def about(self):
        self.route = f"<sip:{self.place};transport={self.by};lr>"
        return [f"Record-Route: {self.route}", "Contact: <sip:172.18.7.7:5060>", ALLOW]

    def objection(self, request):
        if ";tag=" in request["To"] and (request.uri, request["Route"]) != ("sip:172.18.7.7:5060", self.route):
            return (404,)


class Carrier(Proxy):
    """Wants its own domain, numbers in E.164, a caller's number that it has sold, and a password."""

    def __init__(self, domain, realm, login, by="udp"):
        super().__init__(THEIRS, by)
        self.domain, self.realm, self.login, self.nonces, self.busy = domain, realm, login, set(), False

    def objection(self, request):
        if request.method != "INVITE" or ";tag=" in request["To"]:
            return super().objection(request)
        if self.busy:
            return (503,)
        if not re.fullmatch(rf"sip:\+\d+@{re.escape(self.domain)}(;.*)?", request.uri):
            return (404,)
        said = parameters(request["Proxy-Authorization"])
        if said.get("nonce") not in self.nonces:
            self.nonces.add(nonce := secrets.token_hex(8))
            return 407, [f'Proxy-Authenticate: Digest realm="{self.realm}", nonce="{nonce}", opaque="o", qop="auth"']
        self.nonces.remove(said["nonce"])
        wanted = dict(username=self.login, realm=self.realm, uri=request.uri, opaque="o")
        wanted["response"] = digest(said, "INVITE", PASSWORD)
        if not wanted.items() <= said.items() or f"sip:{OURS}@" not in request["From"]:
            return (403,)
        if NODE not in inside(request["Contact"]):
            return (400,)


TWILIO = ("example.pstn.twilio.com", "sip.twilio.com", "user-of-the-credential-list")


async def with_twilio(site, config):
    site.has("54.172.60.1", "54.244.51.2")
    await site.dns("host-record=example.pstn.twilio.com,54.172.60.1")
    secret("twilio", PASSWORD)
    return await start(site, config, OURS, OFFICE)


async def twilio(site):
    office = await with_twilio(site, recipe("Twilio"))
    virginia, oregon = [await Carrier(*TWILIO).listen((at, 5060)) for at in ("54.172.60.1", "54.244.51.2")]
    await both_ways(office, THEIRS, virginia, THEIRS)
    await both_ways(oregon, OURS, office, OURS)
    others = "54.171.127.195 35.156.191.128 54.65.63.193 54.169.127.130 54.252.254.67 177.71.206.192"
    await calls_are_accepted_from(site, office, others.split())
    await strangers_are_refused(site)


async def twilio_secure(site):
    """With what the page says to add. Twilio has one certificate for all trunks."""
    certificate("theirs", "*.pstn.twilio.com")
    certificate("sip", "sbc.example.com")
    os.environ["SSL_CERT_FILE"] = "theirs.pem"
    config = recipe("Twilio").replace("twilio.com", "twilio.com;transport=tls")
    config += f'[[sip.listener]]\nlisten = "tls://{NODE}:5061"\n[sip]\ncertificates = ["sip"]\n'
    office = await with_twilio(site, config)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain("theirs.pem", "theirs.key")
    await both_ways(office, THEIRS, await Carrier(*TWILIO, "tls").listen(("54.172.60.1", 5061), context), THEIRS)


async def telnyx(site):
    addresses = ["192.76.120.10", "64.16.250.10"]
    site.has(*addresses)
    records = ["naptr-record=sip.telnyx.com,10,10,S,SIP+D2U,,_sip._udp.sip.telnyx.com"]
    for at, address in enumerate(addresses):
        records += [f"host-record=p{at}.telnyx.com,{address}"]
        records += [f"srv-host=_sip._udp.sip.telnyx.com,p{at}.telnyx.com,5060,{at}"]
    await site.dns(*records)
    secret("telnyx", PASSWORD)
    known = ("sip.telnyx.com", "sip.telnyx.com", "user-of-the-connection")
    first, second = [await Carrier(*known).listen((address, 5060)) for address in addresses]
    office = await start(site, recipe("Telnyx"), OURS, OFFICE)
    await both_ways(office, THEIRS, first, THEIRS)
    await both_ways(first, OURS, office, OURS)
    await both_ways(second, OURS.lstrip("+"), office, OURS)
    others = "192.76.120.31 64.16.250.13 185.246.41.140 185.246.41.141 103.115.244.145 103.115.244.146"
    await calls_are_accepted_from(site, office, others.split())
    first.busy = True
    await both_ways(office, THEIRS, second, THEIRS)
    await strangers_are_refused(site)


class Teams(Agent):
    """Requires the host name of the client certificate in Contact."""

    def objection(self, request):
        (_, name), = self.writer.get_extra_info("peercert")["subjectAltName"]
        if request.method in ("INVITE", "OPTIONS") and f"{name}:" not in request["Contact"]:
            return (403,)


async def teams(site):
    """Calls from both of Microsoft's networks are accepted, and no Allow to Teams lists REFER."""
    hub, sources = "52.114.148.0", ["52.112.0.1", "52.120.0.1", "52.123.255.254"]
    site.has(hub, *sources)
    await site.dns(f"host-record=sip.pstnhub.microsoft.com,{hub}")
    os.mkdir("tls")
    certificate("tls/sbc.example.com", "sbc.example.com")
    certificate("microsoft-ca", "sip.pstnhub.microsoft.com")
    os.environ["SSL_CERT_FILE"] = "microsoft-ca.pem"
    server, client = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    for context in server, client:
        context.load_cert_chain("microsoft-ca.pem", "microsoft-ca.key")
        context.load_verify_locations("tls/sbc.example.com.pem")
        context.verify_mode = ssl.CERT_REQUIRED
    callee = await Teams(THEIRS, "tls").listen((hub, 5061), server)
    callee.place = "sip.pstnhub.microsoft.com:5061"
    office = await start(site, recipe("Microsoft Teams"), OURS, OFFICE)
    await until("it is asked by OPTIONS", lambda: callee.said, 2 * PATIENCE)
    await (await office.call(f"sip:{THEIRS}@{NODE}")).does("BYE")
    call = await callee.call_for(THEIRS)
    await call.hears("BYE")
    assert all(response.startswith(b"SIP/2.0 200") for response in callee.said.values())
    to_teams = [call.heard[0]]
    for source in sources:
        caller = Agent(THEIRS, "tls")
        caller.place = "sip.pstnhub.microsoft.com:5061"
        options = dict(ssl=client, server_hostname="sbc.example.com", local_addr=(source, 0))
        reader, caller.writer = await asyncio.open_connection(NODE, 5061, **options)
        beside(caller.read(reader, caller.writer))
        to_teams.append(await caller.dial("sip:sbc.example.com:5061").does("OPTIONS"))
        call = caller.dial(f"sip:{OURS}@sbc.example.com:5061;user=phone")
        to_teams += [await call.does("INVITE"), await call.does("INVITE", "inactive")]
        assert "REFER" in (await office.call_for(OURS)).heard[0]["Allow"]
        await call.does("BYE")
    for message in to_teams:
        assert "NOTIFY" in message["Allow"] and "REFER" not in message["Allow"], message.head


class Exchange(Agent):
    """Knows the node by its address, and asks anybody else for a password that nobody has."""

    def objection(self, request):
        if request.source != (NODE, 5060):
            return 401, ['WWW-Authenticate: Digest realm="asterisk", nonce="n"']


async def exchange(site):
    site.has("10.0.0.8")
    pbx = await Exchange("200").listen(("10.0.0.8", 5060))
    gateway = await start(site, recipe("Asterisk"), THEIRS, "10.0.0.20")
    await pbx.dial(f"sip:{NODE}:5060").does("OPTIONS")  # `qualify`, `ping`: else it sends no calls
    await both_ways(gateway, "200", pbx, "200")
    await both_ways(pbx, THEIRS, gateway, THEIRS)
    await strangers_are_refused(site)


async def proxy(site):
    site.has("10.0.0.7", NODE)
    kamailio = await Proxy("alice", "tcp").listen(("10.0.0.7", 5060))
    Node(site, "n1", recipe("Kamailio"))
    await site.meet()
    reader, kamailio.writer = await asyncio.open_connection(NODE, 5060, local_addr=("10.0.0.7", 0))
    beside(kamailio.read(reader, kamailio.writer))
    await both_ways(kamailio, "bob", kamailio, "bob")
    await strangers_are_refused(site)


class Hub(Agent):
    """Notes the addresses whose OPTIONS name the host of their certificate."""

    def objection(self, request):
        (_, name), = self.writer.get_extra_info("peercert")["subjectAltName"]
        if not all(name in request[field] for field in ("Contact", "From")):
            return (403,)
        self.askers.append(self.writer.get_extra_info("peername")[0])


async def c16(site):
    for name in "hub", "other":
        certificate(name, f"{name}.example.net")
    run("cat hub.pem other.pem > clients.pem")
    os.environ["SSL_CERT_FILE"] = "hub.pem"
    site.records = [f"host-record=hub.example.net,{HERE}"]
    site.tls = ', advertise = "example.com:5061", clients = "clients.pem"'
    site.tables = """[[peer]]
        name = "hub"
        address = ["sip:hub.example.net:5061;transport=tls"]
        tls_names = ["hub.example.net"]
        identity = "example.com"
        options_interval_s = 5"""
    await site.cluster(["nobody"], virtual=False)

    def context(side, name):
        made = ssl.SSLContext(side)
        made.load_cert_chain(f"{name}.pem", f"{name}.key")
        made.load_verify_locations("sip.pem")
        made.verify_mode = ssl.CERT_REQUIRED
        return made

    hub = await Hub(THEIRS, "tls").listen((HERE, 5061), context(ssl.PROTOCOL_TLS_SERVER, "hub"))
    hub.askers = []
    first = (await until("it is asked", lambda: hub.askers))[0]
    next(node for node in site.nodes if node.address == first).kill()
    killed = time.monotonic()
    await until("another member asks", lambda: hub.askers[-1] != first)
    print(f"asked again after {time.monotonic() - killed:.1f} s")
    await Agent("far").listen(FAR)
    for name, status in ("hub", 200), ("other", 401):  # a stranger may still be a user here
        caller, shown = Agent(name, "tls"), context(ssl.PROTOCOL_TLS_CLIENT, name)
        ends = await asyncio.open_connection(hub.askers[-1], 5061, ssl=shown, server_hostname="example.com")
        caller.writer = ends[1]
        beside(caller.read(*ends))
        assert (await caller.dial("sip:far@example.com").ask("INVITE")).status == status


SCENES = {f"recipe-{one.__name__}": one for one in (twilio, twilio_secure, telnyx, teams, exchange, proxy)}
SCENES["c16-script"] = c16
