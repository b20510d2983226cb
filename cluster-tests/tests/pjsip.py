"""A phone of PJSIP's, for the tests: orders come in as lines, what it does and says goes out, every
SIP message among it. Reliable provisionals are required (RFC 3262), and session timers (RFC 4028).

With a password it registers as NAME of example.com over TCP, with whichever member the DNS server at
127.0.0.1 names; unless PHONE_UNREGISTERED is set. PHONE_ADDRESS is its own, if not 127.0.0.1.
With PHONE_VOICEMAIL it subscribes to its mailbox, and uses example.com as its outbound proxy.
With PHONE_AUDIO=NAME it sends NAME-voice.wav in a loop, and records NAME-heard.wav.

usage: pjsip.py PORT NAME FIRST_RTP LAST_RTP [PASSWORD]        (0 0: any RTP port)
"""

import os
import select
import sys

import pjsua2 as pj

port, name = int(sys.argv[1]), sys.argv[2]
rtp, last_rtp = map(int, sys.argv[3:5])
password = sys.argv[5] if len(sys.argv) > 5 else None
address = os.environ.get("PHONE_ADDRESS", "127.0.0.1")


calls = []  # the library does not keep them


class Call(pj.Call):
    def __init__(self, *of):
        super().__init__(*of)
        calls.append(self)

    def onCallState(self, prm):
        # In one piece: the library's own thread writes to the same file.
        print(f"call: {self.getInfo().stateText}\n", end="", flush=True)

    def onCallMediaState(self, prm):
        # It sends what it hears from its microphone, which is silence.
        microphone = endpoint.audDevManager().getCaptureDevMedia()
        info = self.getInfo()  # kept: what it lists dies with it
        for at, media in enumerate(info.media):
            if media.type == pj.PJMEDIA_TYPE_AUDIO and media.status == pj.PJSUA_CALL_MEDIA_ACTIVE:
                (player or microphone).startTransmit(self.getAudioMedia(at))
                if recorder:
                    self.getAudioMedia(at).startTransmit(recorder)

    def onCallTransferRequest(self, prm):
        account.call = prm.newCall = Call(account)

    def onCallTransferStatus(self, prm):
        if prm.finalNotify and prm.statusCode // 100 == 2:
            self.hangup(pj.CallOpParam(True))

    def onCallReplaced(self, prm):
        account.call = prm.newCall = Call(account, prm.newCallId)


class Buddy(pj.Buddy):
    def onBuddyState(self):
        info = self.getInfo()  # Its fields are freed with it.
        print(f"buddy: {info.presStatus.statusText}\n", end="", flush=True)


class Account(pj.Account):
    call = None
    # The one before, which is on hold.
    first = None

    def onIncomingCall(self, prm):
        self.call = Call(self, prm.callId)
        answer(pj.PJSIP_SC_RINGING)


def answer(status):
    how = pj.CallOpParam()
    how.statusCode = status
    account.call.answer(how)


def obey(order, of):
    if order == "call":
        account.call = Call(account)
        account.call.makeCall(of, pj.CallOpParam(True))
    elif order == "consult":
        account.first = account.call
        account.first.setHold(pj.CallOpParam(True))
        account.call = Call(account)
        account.call.makeCall(of, pj.CallOpParam(True))
    elif order == "transfer":
        account.first.xferReplaces(account.call, pj.CallOpParam(True))
    elif order == "pickup":
        how, header = pj.CallOpParam(True), pj.SipHeader()
        uri, header.hValue = of.split()
        header.hName = "Replaces"
        how.txOption.headers.append(header)
        account.call = Call(account)
        account.call.makeCall(uri, how)
    elif order == "watch":
        watched = pj.BuddyConfig()
        watched.uri, watched.subscribe = of, True
        account.buddy = Buddy()
        account.buddy.create(account, watched)
    elif order == "answer":
        answer(pj.PJSIP_SC_OK)
    elif order == "hold":
        account.call.setHold(pj.CallOpParam(True))
    elif order == "resume":
        how = pj.CallOpParam(True)
        how.opt.flag |= pj.PJSUA_CALL_UNHOLD
        account.call.reinvite(how)
    elif order == "digit":
        digit = pj.CallSendDtmfParam()
        digit.digits, digit.method = of, pj.PJSUA_DTMF_METHOD_SIP_INFO
        account.call.sendDtmf(digit)
    elif order == "codec":
        for codec in endpoint.codecEnum2():
            endpoint.codecSetPriority(codec.codecId, 255 if codec.codecId == of else 0)
        account.call.reinvite(pj.CallOpParam(True))
    elif order == "refer":
        account.call.xfer(of, pj.CallOpParam(True))
    elif order == "update":
        account.call.update(pj.CallOpParam(True))
    elif order == "hangup":
        if account.call.isActive():  # after a transfer it has hung up by itself
            account.call.hangup(pj.CallOpParam(True))
    else:
        raise ValueError(order)


endpoint = pj.Endpoint()
endpoint.libCreate()
config = pj.EpConfig()
config.logConfig.level = config.logConfig.consoleLevel = 4
config.logConfig.msgLogging = 1
# Everything in this thread.
config.uaConfig.threadCnt = 0
config.uaConfig.mainThreadOnly = True
config.medConfig.noVad = True
if password:
    config.uaConfig.nameserver.append("127.0.0.1")
endpoint.libInit(config)
transport = pj.TransportConfig()
transport.boundAddress = address
transport.port = port
kind = pj.PJSIP_TRANSPORT_TCP if password else pj.PJSIP_TRANSPORT_UDP
endpoint.transportCreate(kind, transport)
endpoint.libStart()
endpoint.audDevManager().setNullDev()
player = recorder = None
if files := os.environ.get("PHONE_AUDIO"):
    player, recorder = pj.AudioMediaPlayer(), pj.AudioMediaRecorder()
    player.createPlayer(f"{files}-voice.wav")
    recorder.createRecorder(f"{files}-heard.wav")

config = pj.AccountConfig()
config.idUri = f"sip:{name}@127.0.0.1:{port}"
config.callConfig.prackUse = pj.PJSUA_100REL_MANDATORY
config.callConfig.timerUse = pj.PJSUA_SIP_TIMER_ALWAYS
# The shortest there are.
config.callConfig.timerMinSESec = config.callConfig.timerSessExpiresSec = 90
media = config.mediaConfig.transportConfig
media.boundAddress, media.port, media.portRange = address, rtp, last_rtp - rtp
if password:
    config.idUri = f"sip:{name}@example.com"
    if "PHONE_VOICEMAIL" in os.environ:
        config.mwiConfig.enabled = True
        config.sipConfig.proxies.append("sip:example.com;transport=tcp;lr")
    registration = config.regConfig
    registration.registrarUri = "sip:example.com;transport=tcp"
    registration.registerOnAdd = "PHONE_UNREGISTERED" not in os.environ
    # By default it stays away for minutes where it is refused once.
    registration.firstRetryIntervalSec = registration.retryIntervalSec = 1
    registration.randomRetryIntervalSec = 0
    config.sipConfig.authCreds.append(pj.AuthCredInfo("digest", "*", name, 0, password))
account = Account()
account.create(config)
print("ready", flush=True)

orders = b""
while True:
    endpoint.libHandleEvents(10)
    if not select.select([0], [], [], 0)[0]:
        continue
    part = os.read(0, 4096)
    if not part:
        # Without the library's farewell, which outlives the objects it speaks of.
        os._exit(0)
    orders += part
    while b"\n" in orders:
        line, orders = orders.split(b"\n", 1)
        order, _, of = line.decode().partition(" ")
        obey(order, of)
