"""Compares the CDRs of the example site with the durations that the endpoints measured.

BILLING_CALLS (10,000) calls are made at BILLING_RATE (40) per second, half in each direction. Each
lasts 1 to 20 seconds, and either party hangs up. The holder of the virtual IP is killed
BILLING_KILLS (5) times, with and without its machine, while calls start and end.

Each endpoint measures from the 200 to the BYE, as it sends or receives them. A failover delays
such a message by seconds, and the two endpoints of that call then disagree. The CDR must be within
one second of one of them. A call whose INVITE is pending at a kill may get 500
(docs/guarantees.md), and must then not be billed.
"""

import asyncio
import contextlib
import fcntl
import math
import os
import random
import socket
import struct
import time

from carrier import TimedCall
from hosts import until
from office import Extension, Office

CALLS = int(os.environ.get("BILLING_CALLS", "10000"))
RATE = float(os.environ.get("BILLING_RATE", "40"))
KILLS = int(os.environ.get("BILLING_KILLS", "5"))
SIOCGSTAMP = 0x8906


class StampedCall(TimedCall):
    """Takes the time of a received BYE from the kernel. After a failover, this program can fall
    behind with reading its sockets."""

    largest_lag = 0

    def accept(self, request):
        own = self.agent.socket.get_extra_info("socket")
        if request.method == "BYE" and not self.ended_at:
            seconds, micros = struct.unpack("ll", fcntl.ioctl(own, SIOCGSTAMP, bytes(16)))
            lag = time.time() - seconds - micros / 1e6
            StampedCall.largest_lag = max(StampedCall.largest_lag, lag)
            self.ended_at = time.monotonic() - lag
        super().accept(request)


async def make_call(pstn, phone, index, kills):
    """Returns the caller's and the callee's side of an ended call. A lost INVITE has no callee."""
    choices, number = random.Random(index), f"+4940{1_000_000 + index}"
    if choices.random() < 0.5:
        caller, called = pstn.dial_number(number, f"+4930555{phone.user}"), phone
    else:
        caller, called = phone.dial_number(number), pstn
    sent_at = time.monotonic()
    response = await caller.ask("INVITE")
    if response.status == 500 and kills and kills[-1] > sent_at:
        return caller, None
    assert response.status == 200, response.head.splitlines()[0]
    callee = await called.call_for(number)
    await callee.hears("ACK")
    await asyncio.sleep(choices.uniform(1, 20))
    assert not caller.ended_at and not callee.ended_at, f"the call of {number} was dropped"
    first, second = choices.sample([caller, callee], 2)
    await first.does("BYE")
    await second.hears("BYE")
    return caller, callee


async def billing(site):
    office = await Office().start(site, StampedCall, edit="/^max_calls/d")
    phones = [await Extension(user).start() for user in range(200, 204)]
    for agent in (*phones, office.carrier.pstn):
        agent.new_call, own = StampedCall, agent.socket.get_extra_info("socket")
        own.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1 << 22)
        # The first request turns the timestamps on, and finds none.
        with contextlib.suppress(FileNotFoundError):
            fcntl.ioctl(own, SIOCGSTAMP, bytes(16))
    calls, kills = [], []

    async def kill_holders():
        for kill in range(1, KILLS + 1):
            due = kill * CALLS // (KILLS + 1)
            await until(
                "the next kill is due", lambda due=due: len(calls) >= due, CALLS / RATE + 60
            )
            assert len(calls) < CALLS, "the calls were over before the last kill"
            victim, power_cut = await office.holder(), kill % 2 == 1
            print(f"call {len(calls)}: killing {victim.name}", "and its machine" * power_cut)
            # The time is known only once the kill is over.
            kills.append(math.inf)
            await office.kill(victim, power_cut)
            kills[-1] = time.monotonic()
            await office.revive(victim)

    killer = asyncio.ensure_future(kill_holders())
    for index in range(CALLS):
        phone = phones[index % len(phones)]
        calls.append(asyncio.ensure_future(make_call(office.carrier.pstn, phone, index, kills)))
        await asyncio.sleep(1 / RATE)
    results = await asyncio.gather(*calls, return_exceptions=True)
    await killer
    failures = [f"call {at}: {one!r}" for at, one in enumerate(results) if type(one) is not tuple]
    assert not failures, f"{len(failures)} calls failed:\n" + "\n".join(failures[:10])
    await office.wait_idle()
    answered = [sides for sides in results if sides[1]]
    rejected = {caller.name for caller, callee in results if not callee}
    print(f"{len(rejected)} calls got 500 because their node was killed during setup")
    print(f"this program read a BYE up to {StampedCall.largest_lag:.2f} s after its arrival")
    compare(answered, await office.wait_cdrs(len(answered), rejected))
    office.assert_no_faults()


def compare(calls, cdrs):
    wrong, largest, disputed = [], 0, 0
    for sides in calls:
        durations = [side.ended_at - side.answered_at for side in sides]
        disputed += abs(durations[0] - durations[1]) > 1
        for cdr in cdrs[sides[0].name]:
            billed = cdr["billable_ms"] / 1000
            assert abs(cdr["billable_s"] - billed) <= 0.5, cdr
            error = min(abs(billed - duration) for duration in durations)
            largest = max(largest, error)
            if error > 1:
                wrong.append(f"the endpoints measured {durations}: {cdr}")
    taken_over = sum(copies[0]["takeovers"] > 0 for copies in cdrs.values())
    duplicates = sum(len(copies) - 1 for copies in cdrs.values())
    print(f"{len(calls)} calls, {taken_over} taken over, {duplicates} duplicate CDRs")
    print(f"largest error {largest:.2f} s; the endpoints differ by over 1 s in {disputed} calls")
    assert not wrong, f"{len(wrong)} CDRs are wrong:\n" + "\n".join(wrong[:10])
    assert taken_over or not KILLS


SCENES = {"full-billing": billing}
