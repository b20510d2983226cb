"""Runs a real Asterisk (chan_pjsip over UDP) on its own host, and controls it through AMI."""

import asyncio
import re
from pathlib import Path

from agent import Message
from hosts import PASSWORD, PATIENCE, host, spawn, until, written

TONE = 500
MODULES = """
    res_timing_timerfd res_sorcery_config res_sorcery_memory res_sorcery_astdb res_pjproject
    res_pjsip res_pjsip_session res_pjsip_pubsub res_pjsip_sdp_rtp res_pjsip_logger res_pjsip_nat
    res_pjsip_endpoint_identifier_ip res_pjsip_authenticator_digest res_pjsip_registrar
    res_pjsip_caller_id res_pjsip_dlg_options res_rtp_asterisk chan_pjsip codec_ulaw codec_alaw
    bridge_simple bridge_native_rtp pbx_config app_dial app_playtones func_channel
    func_env func_sha1 res_pjsip_header_funcs res_pjsip_refer
""".split()
DIALPLAN = f"""
[from-callring]
exten => tone,1,Answer()
same => n,Playtones({TONE})
same => n,Wait(3600)
exten => bridge,1,Dial(PJSIP/far@callring)
"""


class Asterisk:
    """Its extension `tone` plays TONE, and `bridge` calls the user `far` through the cluster."""

    def __init__(self, name="asterisk", dialplan=DIALPLAN, modules=(), files=()):
        self.name, self.dialplan = name, dialplan
        self.modules, self.files, self.starts = [*MODULES, *modules], dict(files), 0

    async def start(self, site, address, pjsip):
        home = site.libraries / "asterisk"
        assert (home / "bin/asterisk").exists(), f"run cluster-tests/fetch-asterisk.sh {home}"
        host(self.name, address)
        config = write_configuration(self, home / "root", address, pjsip)
        self.command = ["ip", "netns", "exec", self.name, home / "bin/asterisk", "-f", "-C", config]
        self.address = address
        return await self.run()

    async def run(self):
        """Starts the process, also after it has been killed."""
        self.process = spawn(self.name, *self.command, HOME=Path(self.name).absolute())
        self.starts += 1

        def is_ready():
            assert self.process.poll() is None, f"Asterisk has exited: see {self.name}.log"
            return written(self.name).count("Asterisk Ready") == self.starts

        await until("Asterisk is ready", is_ready)
        self.reader, self.writer = await asyncio.open_connection(self.address, 5038)
        await self.action("Login", Username="test", Secret=PASSWORD, Events="off")
        return self

    async def action(self, name, **fields):
        lines = (f"{key}: {value}\r\n" for key, value in {"Action": name, **fields}.items())
        self.writer.write(f"{''.join(lines)}\r\n".encode())
        response = b""
        while b"Response: " not in response:
            response = await asyncio.wait_for(self.reader.readuntil(b"\r\n\r\n"), PATIENCE)
        assert b"Response: Success" in response, response
        return response.decode()

    async def channels(self):
        """The names of all channels, oldest first."""
        listing = await self.action("Command", Command="core show channels concise")
        return sorted(re.findall(r"Output: (PJSIP/[^!]+)!", listing))

    async def wait_idle(self):
        async def is_idle():
            return not await self.channels()

        await until("Asterisk has no channels", is_idle)

    async def wait_contacts(self, status, accept):
        """Waits until `accept` accepts the set of contact addresses that have this status."""

        async def accepted():
            listing = await self.action("Command", Command="pjsip show contacts")
            found = set(re.findall(rf"sip:(?:\w+@)?([\d.]+).* {status} ", listing))
            return accept(found) and found

        return await until(f"Asterisk has the expected contacts ({status})", accepted, every=0.3)

    async def rtp_received(self, channel):
        response = await self.action("Getvar", Channel=channel, Variable="CHANNEL(rtcp,rxcount)")
        return int(re.search(r"Value: (\d+)", response)[1])

    async def originate(self, target):
        """Calls `target`, and plays the tone. Returns when the call is answered."""
        extension = dict(Context="from-callring", Exten="tone", Priority=1)
        await self.action("Originate", Channel=target, CallerID="100", Codecs="ulaw", **extension)

    async def reinvite(self, channel):
        variable = "PJSIP_SEND_SESSION_REFRESH()"
        await self.action("Setvar", Channel=channel, Variable=variable, Value="invite")

    def sent(self, method, status=None):
        return logged_messages(self.name, "Transmitting", method, status)

    def received(self, method, status=None):
        return logged_messages(self.name, "Received", method, status)


def logged_messages(name, direction, method, status):
    """The headers of matching messages, with retransmissions. `source` is the remote address."""
    pattern = rf"<--- {direction} SIP .* UDP:([\d.]+):\d+ --->\n((?:.+\n)+)\n"
    found = re.findall(pattern, written(name))
    messages = (Message(head.encode(), address) for address, head in found)
    return [one for one in messages if (one.method, one.status) == (method, status)]


def write_configuration(server, root, address, pjsip):
    """Keeps all of Asterisk's files in one directory, and returns the path of asterisk.conf."""
    directory = Path(server.name).absolute()
    directory.mkdir()
    modules = [*root.glob("usr/lib/*/asterisk/modules"), *root.glob("usr/lib*/asterisk/modules")]
    data = [*root.glob("usr/share/asterisk/documentation"), root / "var/lib/asterisk/documentation"]
    paths = dict.fromkeys("etc varlib db key agi cache spool run log".split(), directory)
    paths.update(mod=modules[0], data=data[0].parent)
    directories = "".join(f"ast{name}dir = {path}\n" for name, path in paths.items())
    files = {
        "asterisk": f"[directories]\n{directories}[options]\nverbose = 3\nnocolor = yes",
        "modules": "[modules]\n" + "".join(f"load = {name}.so\n" for name in server.modules),
        "logger": "[logfiles]\nconsole = notice,warning,error,verbose",
        "manager": f"[general]\nenabled = yes\nbindaddr = {address}\n"
        f"[test]\nsecret = {PASSWORD}\nwrite = all",
        "rtp": "[general]\nrtpstart = 20000\nrtpend = 20999",
        "indications": "[general]\ncountry = xx\n[xx]\ndescription = test\nring = 400",
        "stasis": "",
        "extensions": server.dialplan,
        "pjsip": "[global]\ntype = global\ndebug = yes\n"
        "endpoint_identifier_order = ip,username,anonymous,auth_username\n"
        f"[udp]\ntype = transport\nbind = {address}\n{pjsip}",
    }
    for name, text in {**files, **server.files}.items():
        (directory / f"{name}.conf").write_text(text + "\n")
    return directory / "asterisk.conf"
