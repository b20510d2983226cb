"""Starts Asterisk as a B2BUA between the two SIPp endpoints, or as a conference bridge."""

import subprocess

from machine import Machine, wait_for
from servers import ROOT, Server, called

HOME = ROOT / "target" / "asterisk"
MODULES = """
    res_timing_timerfd res_sorcery_config res_sorcery_memory res_sorcery_astdb res_pjproject
    res_pjsip res_pjsip_session res_pjsip_pubsub res_pjsip_sdp_rtp res_rtp_asterisk chan_pjsip
    res_pjsip_endpoint_identifier_ip codec_ulaw bridge_simple bridge_native_rtp pbx_config app_dial
"""
PJSIP = """
[udp]
type = transport
bind = {host}
[sipp]
type = endpoint
context = bench
allow = ulaw
direct_media = no
[sipp]
type = identify
endpoint = sipp
match = 127.0.0.0/8
"""


def fetch() -> bool:
    """Downloads Asterisk if necessary. Returns whether it is available."""
    script = ROOT / "cluster-tests" / "fetch-asterisk.sh"
    return subprocess.run([script, HOME], check=False).returncode == 0


def start(machine: Machine, mixes: bool = False) -> Server:
    """With `mixes`, it also has a ConfBridge for each user that begins with `room`."""
    host, root, directory = machine.host(1), HOME / "root", machine.folder / "asterisk"
    directory.mkdir()
    modules = [*root.glob("usr/lib/*/asterisk/modules"), *root.glob("usr/lib*/asterisk/modules")]
    data = [*root.glob("usr/share/asterisk/documentation"), root / "var/lib/asterisk/documentation"]
    names = ["etc", "varlib", "db", "key", "agi", "cache", "spool", "run", "log"]
    paths = dict.fromkeys(names, directory) | {"mod": modules[0], "data": data[0].parent}
    directories = "".join(f"ast{name}dir = {path}\n" for name, path in paths.items())
    files = {
        "asterisk": f"[directories]\n{directories}",
        "modules": "[modules]\n" + "".join(f"load = {name}.so\n" for name in MODULES.split()),
        "logger": "[logfiles]\nconsole = error,verbose",
        "cdr": "[general]\nenable = no",
        "stasis": "",
        "extensions": f"[bench]\nexten => bench,1,Dial(PJSIP/sipp/sip:called@{machine.host(200)})",
        "pjsip": PJSIP.format(host=host),
    }
    if mixes:
        files["modules"] += "load = bridge_softmix.so\nload = app_confbridge.so\n"
        files["extensions"] += "\nexten => _[r]oom.,1,ConfBridge(${EXTEN})"
        files["confbridge"] = "[default_user]\ntype = user\nquiet = yes"
        files["rtp"] = "[general]\nrtpstart = 20000\nrtpend = 29999\nstrictrtp = no"
    for name, text in files.items():
        (directory / f"{name}.conf").write_text(text + "\n")
    program = machine.start(
        "asterisk", HOME / "bin/asterisk", "-f", "-C", directory / "asterisk.conf"
    )
    wait_for(
        "Asterisk is ready", lambda: "Asterisk Ready" in program.log.read_text(), program=program
    )
    return Server(machine, host, [program], [] if mixes else [called(machine)])
