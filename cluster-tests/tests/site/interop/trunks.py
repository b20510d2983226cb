"""A node calls baresip over TLS only if it trusts a certificate for the target's host name."""

import os
from functools import partial

from hosts import HERE, certificate, run
from phones import Baresip

from .fixture import B2BUA, cluster, connect, hang_up, route, softphone

HOST = "bob.example.com"


async def tls_target(site, name=HOST, is_trusted=True):
    certificate("bob", name)
    run("cat bob.pem bob.key > both.pem")
    os.environ["SSL_CERT_FILE"] = "bob.pem" if is_trusted else "sip.pem"
    alice = await softphone(site, Baresip, "alice")
    bob = await softphone(site, Baresip, "bob", sip_certificate="both.pem")
    site.records.append(f"host-record={HOST},{HERE}")
    await cluster(site, B2BUA + route(f"sip:bob@{HOST}:{bob.port + 1};transport=tls"), count=1)
    if is_trusted and name == HOST:
        await connect(alice, bob, site.doors[0])
        # The callee hangs up over the existing connection.
        await hang_up(site, bob, alice)
    else:
        alice.order("call", f"sip:bob@{site.doors[0]}")
        await alice.next("over")
        assert not bob.count("rings")


SCENES = {
    "tls-trusted": tls_target,
    "tls-untrusted": partial(tls_target, is_trusted=False),
    "tls-other-name": partial(tls_target, name="other.example.com"),
}
