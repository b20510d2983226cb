"""The messages of RFC 4475 and RFC 5118 at a real node, over each kind of connection."""

import asyncio
import csv
import re
from contextlib import suppress

from agent import Agent, connect, cut, text, unframe
from hosts import PATIENCE
from phones import TESTS

FILES = TESTS.parent.parent / "proto/tests/torture"
# A stream can't tell where these end, so nothing after them can be read (RFC 3261 18.3): their Content-Length is wrong,
# there twice or missing, the empty line is missing, or bytes follow that are no message.
UNFRAMED = {"clerr", "ncl", "mcl01", "inv2543", "baddn", "dblreq"}


def later(name):
    return text(["OPTIONS sip:example.com SIP/2.0", f"Via: SIP/2.0/TCP h.invalid;branch=z9hG4bKlater{name}",
                 "From: <sip:a@h>;tag=1", "To: <sip:b@h>", f"Call-ID: later-{name}", "CSeq: 1 OPTIONS"])


async def answers(door, by, row, expected):
    """The statuses that come for a message, and whether the connection then serves another one."""
    phone, statuses, serves = Agent("a", by), [], False
    reader, phone.writer = await connect(door, by)
    phone.send((FILES / row["file"]).read_bytes(), None)
    phone.send(later(row["name"]), None)
    with suppress(EOFError, ConnectionError):
        while not (statuses and row["name"] in UNFRAMED and by != "wss") and (not serves or expected and not statuses):
            said = await asyncio.wait_for(unframe(reader) if by == "wss" else cut(reader), PATIENCE)
            if b"Call-ID: later" in said:
                serves = True
            elif status := re.match(rb"SIP/2.0 (?!100)(\d+)", said):
                statuses.append(status[1].decode())
    phone.writer.close()
    return statuses, serves


async def torture(site, by):
    site.app, site.routes, site.registers = 'kind = "answer"', False, False
    (node,) = await site.cluster(["alice"], ["member"], virtual=False)
    rows, wrong = list(csv.DictReader((FILES / "index.tsv").open(), delimiter="\t", quoting=csv.QUOTE_NONE)), []
    assert len(rows) == 62

    async def check(row):
        allowed = set(row["expect_uas"].replace("normal", "180|200|481").split("|"))
        allowed |= {"405"} if row["name"] == "mpart01" else set()  # `answer` takes no MESSAGE
        unframed = row["name"] in UNFRAMED and by != "wss"
        may_be_silent = unframed or any("drop" in one for one in allowed)
        statuses, serves = await answers(node.address, by, row, not may_be_silent)
        right = statuses[0] in allowed | ({"400"} if unframed else set()) if statuses else may_be_silent
        if not right or not serves and not unframed:
            wrong.append((row["name"], statuses, serves, allowed))

    await asyncio.gather(*map(check, rows))
    assert not wrong, "\n".join(map(str, wrong))


SCENES = {f"torture-{by}": lambda site, by=by: torture(site, by) for by in ("tcp", "tls", "wss")}
