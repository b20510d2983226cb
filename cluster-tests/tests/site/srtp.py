"""An SDES endpoint that follows a change of key can decrypt its audio after an engine fails."""

import base64
import re
import subprocess

from hosts import VIRTUAL, until
from studio import Puppet, Studio, Voice, note_of

CRYPTO = "a=crypto:1 AES_CM_128_HMAC_SHA1_80 inline:MDEyMzQ1Njc4OTAxMjM0NTY3ODkwMTIzNDU2Nzg5\r\n"


def aes_ctr(key, salt, offset, data):
    iv = (int.from_bytes(salt, "big") ^ offset) << 16
    command = ["openssl", "enc", "-aes-128-ctr", "-K", key.hex(), "-iv", f"{iv:032x}"]
    return subprocess.check_output(command, input=data)


class SrtpListener(Voice):
    """Keeps the latest packet, and decrypts it with the key in the latest SDP (RFC 3711 4.1.1)."""

    latest = None

    def describe(self, direction, setup=None):
        return super().describe(direction, setup).replace("RTP/AVP", "RTP/SAVP") + CRYPTO

    def listen(self):
        self.latest = self.socket.recvfrom(2000)

    def receives(self, hz):
        if not self.latest or self.latest[1] != self.engine():
            return False
        packet = self.latest[0]
        master = base64.b64decode(
            re.search(r"AES_CM_128_HMAC_SHA1_80 inline:(.{40})", self.told)[1]
        )
        key = aes_ctr(master[:16], master[16:], 0, bytes(16))
        salt = aes_ctr(master[:16], master[16:], 2 << 48, bytes(14))
        # The sequence number starts at random, so it may have rolled over.
        for rollover in (b"\0\0\0\0", b"\0\0\0\1"):
            offset = int.from_bytes(packet[8:12] + rollover + packet[2:4], "big")
            if note_of(self.law, aes_ctr(key, salt, offset, packet[12:-10])) == hz:
                return True
        return False


async def srtp(site):
    app = Puppet()
    studio = await Studio(site).open(app.table, {})
    near, far = await studio.phone(), await studio.phone(hz=600)
    near.new_call = SrtpListener
    app.orders["srtp"] = [[{"dial": {"to": f"sip:far@{far.place}", "join": "caller"}}]]
    caller = await near.call(f"sip:srtp@{VIRTUAL}")
    await until("the audio is decrypted", lambda: caller.receives(600))
    engine = studio.busy()
    engine.kill()
    await until("the call moves", lambda: caller.engine()[0] != engine.host)
    await until("the audio is decrypted again", lambda: caller.receives(600))
    await caller.end()


SCENES = {"sound-srtp": srtp}
